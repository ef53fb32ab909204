"""The compiled kernels give the bits of the reference, and a peer uses them only then."""

import subprocess
import sys
from pathlib import Path
from types import ModuleType

import pytest
import torch

from swarm.codec import compiled, quantise, reference
from tests.unit.averaging.methods import test_recorded_methods as recorded_methods
from tests.unit.codec.support import round_trip

pytestmark = pytest.mark.slow  # the first import compiles them


def load(monkeypatch, cache):
    """As a new process does. Returns the warning."""
    monkeypatch.delenv("NUMBA_CACHE_DIR", raising=False)
    monkeypatch.setattr(compiled, "_on_cpu", reference)
    return compiled.use_kernels(cache)


@pytest.fixture(scope="module")
def filled_cache(tmp_path_factory):
    cache = tmp_path_factory.mktemp("cache") / "kernels"
    with pytest.MonkeyPatch.context() as monkeypatch:
        assert not load(monkeypatch, cache)
    return cache


@pytest.fixture
def cache(filled_cache, tmp_path):
    return filled_cache.copy(tmp_path / "kernels")


@pytest.fixture
def kernels(monkeypatch, cache):
    assert not load(monkeypatch, cache)
    return compiled._on_cpu


@pytest.fixture
def imports(monkeypatch):
    """Replaces the compiler. Lists the folder that it is given each time, with the number of files in it."""
    seen = []

    def import_kernels(folder):
        seen.append((folder, len(list(Path(folder).rglob("*.nb[ic]"))) if folder else 0))
        return ModuleType("kernels")

    monkeypatch.setattr(compiled, "_import_kernels", import_kernels)
    return seen


@pytest.mark.nightly
@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8])
def test_every_width_is_encoded_and_decoded_alike(kernels, monkeypatch, bits):
    def results(arithmetic, values):
        monkeypatch.setattr(compiled, "_on_cpu", arithmetic)
        error = values.clone()
        data = quantise.quantize_and_subtract(error, num_fine, bits)
        decoded = quantise.dequantize_values(data, count, num_fine, bits)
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
        with pytest.raises(quantise.ValuesNotFinite):
            quantise.quantize_values(values, 1, 1)


def test_the_kernels_give_the_recorded_states(kernels):
    for case, recorded in recorded_methods.RECORDED.items():
        if case.startswith(("long_run", "lookahead", "fine_tune-lora")):
            assert recorded_methods.results_of(recorded_methods.run_of(case)) == recorded


@pytest.mark.nightly
def test_a_kernel_that_differs_in_one_bit_is_not_used(monkeypatch, cache):
    def unpack(packed, scales, width, out, right=reference.unpack):
        right(packed, scales, width, out)
        out.view(torch.int32)[-1, -1] ^= 1

    monkeypatch.setattr(reference, "unpack", unpack)
    assert "differ" in load(monkeypatch, cache)
    assert compiled.arithmetic_for(torch.ones(1)) is reference
    assert not list(cache.rglob("*.nbc")), "the next start compiles them again"


def test_rounds_work_without_numba(monkeypatch, tmp_path):
    monkeypatch.setitem(sys.modules, "numba.core.config", None)
    assert "rounds take longer" in load(monkeypatch, tmp_path / "kernels")
    assert round_trip(torch.ones(256), 0, 8)[1].equal(torch.ones(256))


def test_an_intact_cache_is_loaded(kernels, cache):
    assert kernels._pack.stats.cache_hits and Path(kernels._pack.stats.cache_path).is_relative_to(cache)
    assert not sys.modules["numba"].config.CACHE_DIR, "other users of numba keep their setting"


@pytest.mark.parametrize(
    ("pattern", "damage"),
    [
        ("*.nbi", lambda content: b""),
        ("*.nbc", lambda content: content[:4096] + bytes(4096) + content[8192:]),
        ("*.nbc", lambda content: content[:-1]),
        (compiled.DIGEST_FILE, lambda content: b""),
    ],
)
def test_numba_never_sees_a_damaged_cache(monkeypatch, cache, imports, pattern, damage):
    path = next(cache.rglob(pattern))
    path.write_bytes(damage(path.read_bytes()))
    assert not load(monkeypatch, cache)
    assert imports == [(str(cache), 0)]


@pytest.mark.nightly
def test_kernels_are_compiled_without_a_cache_that_cannot_be_written(monkeypatch, tmp_path):
    (tmp_path / "file").touch()
    assert not load(monkeypatch, tmp_path / "file" / "kernels")
    assert compiled._on_cpu._pack.stats.cache_path is None


def test_only_our_part_of_the_users_cache_is_emptied(monkeypatch, cache, imports, tmp_path):
    monkeypatch.setattr(compiled, "_on_cpu", reference)
    monkeypatch.setenv("NUMBA_CACHE_DIR", str(cache))
    files = set(cache.rglob("*"))
    assert not compiled.use_kernels(tmp_path / "unused")
    assert imports == [(str(cache / "swarm"), 0)] and files <= set(cache.rglob("*"))


@pytest.mark.nightly
def test_a_small_round_does_not_import_numba():
    """test_peer_options.py checks that the participant does not import it either."""
    program = (
        "import sys, torch; from swarm.codec import compress;"
        "compress.compress_values(torch.ones(256), 0, 1); assert 'numba' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_neither_a_small_model_nor_a_run_of_few_rounds_waits_for_the_compiler():
    cases = (14_000_000, 200), (14_000_000, 3), (1_000_000, 10_000), (1_000_000_000, 1)
    assert [compiled.repays_kernels(*case) for case in cases] == [True, False, False, True]
