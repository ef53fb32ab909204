"""The compiled kernels give the bits of the reference, and a peer uses them only then."""

import subprocess
import sys

import pytest
import torch

from swarm.codec import compiled, quantise, reference
from tests.unit.averaging.methods import test_recorded_methods as recorded_methods
from tests.unit.codec.support import round_trip

pytestmark = pytest.mark.slow  # the first import compiles them


@pytest.fixture
def kernels(monkeypatch):
    monkeypatch.setattr(compiled, "_on_cpu", reference)
    compiled._verified_kernels.cache_clear()
    assert compiled.use_kernels()
    yield compiled._on_cpu
    compiled._verified_kernels.cache_clear()


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8])
def test_every_width_is_encoded_and_decoded_alike(kernels, monkeypatch, bits):
    def results(arithmetic, values):
        monkeypatch.setattr(compiled, "_on_cpu", arithmetic)
        error = values.clone()
        data = quantise.quantise_and_subtract(error, num_fine, bits)
        decoded = quantise.dequantise_values(data, count, num_fine, bits)
        assert quantise.encoded_peaks(data, count, num_fine, bits).equal(decoded.view(-1, 256).abs().amax(1))
        return data, decoded.numpy().tobytes(), error.add_(0.0).numpy().tobytes()

    for seed, count in enumerate([1, 2, 3, 17, 255, 2049]):
        num_fine = count // 3
        wild = compiled.trial_blocks(seed, count).flatten()
        for values in (wild, wild.sign() * torch.rand(len(wild)), wild * 0, wild.sign() * 9e29):
            assert results(kernels, values) == results(reference, values)
        assert compiled.have_equal_results(kernels, wild.view(-1, 256))


@pytest.mark.parametrize("value", [torch.nan, -torch.nan, torch.inf, -torch.inf, 1e35])
def test_values_that_are_not_finite_are_refused(kernels, value):
    for place in (0, 131, 511):
        values = torch.ones(512)
        values[place] = value
        with pytest.raises(quantise.NotFinite):
            quantise.quantise_values(values, 1, 1)


def test_the_kernels_give_the_recorded_states(kernels):
    for case, recorded in recorded_methods.RECORDED.items():
        if case.startswith(("long_run", "lookahead", "fine_tune-lora")):
            assert recorded_methods.results_of(recorded_methods.run_of(case)) == recorded


def test_a_kernel_that_differs_in_one_bit_is_not_used(kernels, monkeypatch, caplog):
    def unpack(packed, scales, width, out):
        reference.unpack(packed, scales, width, out)
        out.view(torch.int32)[-1, -1] ^= 1

    monkeypatch.setattr(kernels, "unpack", unpack)
    compiled._verified_kernels.cache_clear()
    assert not compiled.use_kernels() and compiled.arithmetic_for(torch.ones(1)) is reference
    assert "differ" in caplog.text


def test_rounds_work_without_numba(kernels, monkeypatch, caplog):
    monkeypatch.setitem(sys.modules, "swarm.codec.kernels", None)
    compiled._verified_kernels.cache_clear()
    assert not compiled.use_kernels() and "cannot be loaded" in caplog.text
    assert round_trip(torch.ones(256), 0, 8)[1].equal(torch.ones(256))


def test_a_small_round_does_not_import_numba():
    program = (
        "import sys, torch, swarm.participant.participant; from swarm.codec import compress;"
        "compress.compress_values(torch.ones(256), 0, 1); assert 'numba' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
