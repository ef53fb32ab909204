"""bitsandbytes decodes the codes of a run. Its CPU backend has the layout of its CUDA kernels."""

import sys

import pytest
import torch
from torch.nn import functional

from swarm.model.base import frozen_matrix, nf4_kernel
from swarm.model.base.frozen_matrix import NF4, freeze_matrix, kernel_problem, values_of

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def unchecked():
    kernel_problem.cache_clear()
    yield
    kernel_problem.cache_clear()


def normal(*shape):
    return torch.randn(shape, generator=torch.Generator().manual_seed(shape[0]))


def test_the_real_library_passes_the_check():
    assert kernel_problem(CPU) == ""


@pytest.mark.parametrize("shape", [(8, 128), (6, 96)])
def test_products_through_the_kernel_are_those_of_our_values(shape, monkeypatch):
    matrix, bias = freeze_matrix(normal(*shape), "nf4"), normal(shape[0])
    inputs, gradient = normal(2, 5, shape[1]).requires_grad_(), normal(2, 5, shape[0])
    wanted = functional.linear(inputs, values_of(matrix, torch.float32), bias)
    monkeypatch.setattr(frozen_matrix, "_uses_kernel", lambda matrix: True)
    monkeypatch.delattr(frozen_matrix, "values_of")
    found = frozen_matrix.linear(inputs, matrix, bias)
    torch.testing.assert_close(found, wanted)
    torch.testing.assert_close(*(torch.autograd.grad(one, inputs, gradient) for one in (found, wanted)))


def test_a_library_with_another_layout_is_refused(monkeypatch):
    library = nf4_kernel._library()
    decode = library.dequantize_4bit
    monkeypatch.setattr(library, "dequantize_4bit", lambda codes, state: decode(codes << 4 | codes >> 4, state))
    assert kernel_problem(CPU) == "bitsandbytes decodes wrong values on cpu"


def test_a_broken_or_missing_library_is_named(monkeypatch):
    def fail(*arguments):
        raise RuntimeError("libcudart.so.13: cannot open shared object file")

    monkeypatch.setattr(nf4_kernel._library(), "dequantize_4bit", fail)
    assert "libcudart" in kernel_problem(CPU)
    kernel_problem.cache_clear()
    nf4_kernel.import_bitsandbytes.cache_clear()
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    assert kernel_problem(CPU) == "bitsandbytes is not installed"


@pytest.mark.filterwarnings("error")
def test_codes_are_those_of_the_reference_encoder_also_at_the_borders():
    levels = torch.tensor(NF4)
    middles = (levels[1:] + levels[:-1]) / 2
    borders = torch.cat([torch.ones(1), middles, middles.nextafter(levels[1:]), middles.nextafter(levels[:-1])])
    weight = torch.cat([functional.pad(borders, (0, 18))[None], normal(99, 64), torch.zeros(3, 64)])
    weight[-1, 0], weight[-2, 0] = torch.nan, torch.inf
    scales = weight.abs().amax(dim=1, keepdim=True).bfloat16().float()
    codes = torch.bucketize(weight / scales.masked_fill(scales == 0, 1.0), middles).view(-1).to(torch.uint8)
    assert torch.equal(freeze_matrix(weight, "nf4").values, codes[0::2] | (codes[1::2] << 4))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
@pytest.mark.parametrize("kind", ["nf4", "bf16", "fp32"])
def test_weights_in_16_bits_give_the_matrix_of_their_fp32_copy(dtype, kind):
    weight = normal(7, 50).to(dtype)
    found, wanted = (values_of(freeze_matrix(one, kind), torch.float32) for one in (weight, weight.float()))
    assert torch.equal(found, wanted)
