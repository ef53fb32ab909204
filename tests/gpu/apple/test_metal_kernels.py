"""The Metal kernels of bitsandbytes exist only on macOS. Here its CPU kernels take their place."""

import pytest
import torch

from swarm.model.base import frozen_matrix, nf4_kernel
from swarm.model.base.frozen_matrix import Matrix, freeze_matrix
from swarm.train.held_model import slow_base_note
from tests.gpu.support import tiny_run


@pytest.fixture(autouse=True)
def unchecked():
    frozen_matrix.kernel_problem.cache_clear()
    yield
    frozen_matrix.kernel_problem.cache_clear()
    frozen_matrix.has_fused_product.cache_clear()


@pytest.mark.parametrize("kernels, problem", [("missing", "macOS 26"), ("wrong", "wrong values"), ("right", "")])
def test_they_are_used_only_if_they_are_correct(monkeypatch, kernels, problem):
    calls = []

    def on_cpu(name):
        def kernel(*arguments, **options):
            calls.append(name)
            moved = [one.cpu() if torch.is_tensor(one) else one for one in arguments]
            return getattr(nf4_kernel, name)(*moved, **options).to("mps") + (kernels == "wrong")

        monkeypatch.setattr(frozen_matrix, name, kernel)

    if kernels != "missing":
        monkeypatch.setattr(frozen_matrix, "has_metal_kernels", lambda: True)
        on_cpu("dequantize"), on_cpu("fused_product")
    matrix, inputs = freeze_matrix(torch.randn(96, 128), "nf4"), torch.randn(1, 128)
    on_gpu = Matrix(matrix.values.to("mps"), matrix.scales.to("mps"), matrix.shape)
    for _ in range(2):  # the first call checks the kernels
        calls.clear()
        found = frozen_matrix.product(inputs.to("mps"), on_gpu)
    torch.testing.assert_close(found.cpu(), frozen_matrix.product(inputs, matrix), rtol=1e-4, atol=1e-4)
    assert problem in frozen_matrix.kernel_problem(found.device) and calls == ([] if problem else ["fused_product"])


def test_a_mac_without_them_is_told_that_nf4_is_slow():
    assert "macOS 26" in slow_base_note(tiny_run(lora=True), torch.device("mps"))
