"""Chooses between the arithmetic in torch (reference.py) and the compiled one (kernels.py).

Loading numba takes a second and `KERNEL_BYTES`, so only a peer with large rounds does it. The peer first compares the
two on its own CPU, because a single different bit in an outer step would give it another digest (I1).
"""

import hashlib
import importlib
import logging
import os
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType

import torch
from torch import Tensor

from swarm.codec import reference
from swarm.codec.packing import EIGHT, FOUR, TWO
from swarm.errors import one_line
from swarm.host.hardware.averaging_memory import FEWEST_KERNEL_VALUES

KERNELS = "swarm.codec.kernels"
DIGEST_FILE = "digest"
TRIAL_BLOCKS = 67
FEWEST_RUN_VALUES = 150_000_000
"""The kernels save about 35 ns for each value of a round, and compiling them takes at least 5 s"""

log = logging.getLogger(__name__)
_on_cpu: ModuleType = reference


def arithmetic_for(values: Tensor) -> ModuleType:
    """The fastest module with the functions of reference.py for these values."""
    return _on_cpu if values.is_cpu else reference


def repays_kernels(values: int, rounds: float) -> bool:
    """Whether a peer gains from the kernels, if its run has this many rounds of this many values."""
    return values >= FEWEST_KERNEL_VALUES and values * rounds >= FEWEST_RUN_VALUES


def use_kernels(cache: Path | None = None) -> str:
    """Use the compiled functions from now on, if they work on this machine. Returns a warning if they do not, or "".

    Compiling takes some seconds, so the code is kept in the folder `cache`, or in NUMBA_CACHE_DIR if that is set."""
    global _on_cpu
    if _on_cpu is not reference:
        return ""
    if named := os.environ.get("NUMBA_CACHE_DIR"):
        cache = Path(named, "swarm")
    try:
        _on_cpu = _cached_kernels(cache) if cache else _import_kernels("")
    except Exception as error:  # numba has no wheel for this platform, or cannot compile here
        return f"rounds take longer, since their compiled kernels cannot be used: {one_line(error)}"
    return ""


def _cached_kernels(cache: Path) -> ModuleType:
    """Load the kernels with their cache. numba neither syncs nor checks its files, and damaged machine code crashes the
    process. So it only gets a folder that has the digest which it had when its kernels last gave the right results."""
    stored = cache / DIGEST_FILE
    try:
        if not stored.exists() or stored.read_bytes() != _digest_of_code(cache):
            shutil.rmtree(cache, ignore_errors=True)
        cache.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=cache).close()  # if numba cannot write there, it writes into the package
        kernels = _import_kernels(str(cache))
        stored.write_bytes(_digest_of_code(cache))
    except Exception as error:  # such as a full disk, or code with the constants of another release
        log.info("compiling the kernels without their cache: %s", error)
        shutil.rmtree(cache, ignore_errors=True)
        return _import_kernels("")
    return kernels


def _digest_of_code(cache: Path) -> bytes:
    return hashlib.sha256(b"".join(path.read_bytes() for path in sorted(cache.rglob("*.nb[ic]")))).digest()


def _import_kernels(cache: str) -> ModuleType:
    """Compile the kernels, or load them from the folder `cache` unless that is empty, and compare them with torch."""
    config = importlib.import_module("numba.core.config")
    config.reload_config()  # it would otherwise reset our setting if the environment has changed
    before = config.CACHE_DIR  # a training script may use numba too
    vars(config)["CACHE_DIR"] = cache
    try:
        sys.modules.pop(KERNELS, None)
        kernels = importlib.import_module(KERNELS)
    finally:
        vars(config)["CACHE_DIR"] = before
    if not have_equal_results(kernels, trial_blocks(0)):
        raise ArithmeticError("their results differ from those of torch on this CPU")
    return kernels


def trial_blocks(seed: int, count: int = TRIAL_BLOCKS) -> Tensor:
    """Blocks of all magnitudes from denormal to huge, with zeros of both signs and with ties for the rounding."""
    rng = torch.Generator().manual_seed(seed)
    blocks = torch.randn(count, 256, generator=rng)
    blocks[::3] = blocks[::3].mul(2).round().div(2)
    blocks[::5] *= torch.rand(256, generator=rng) < 0.05
    blocks[1::11] *= 0
    return blocks * 2.0 ** torch.randint(-140, 40, (count, 1), generator=rng)


def have_equal_results(kernels: ModuleType, blocks: Tensor) -> bool:
    both = zip(_results(reference, blocks), _results(kernels, blocks), strict=True)
    return all(one.numpy().tobytes() == other.numpy().tobytes() for one, other in both)


def _results(arithmetic: ModuleType, blocks: Tensor) -> Iterator[Tensor]:
    largest = arithmetic.largest_values(blocks)
    yield largest
    yield arithmetic.magnitude_sums(blocks)
    for width, dead_zone in ((TWO, 0.1), (TWO, 0.0), (FOUR, 0.0), (EIGHT, 0.0)):
        scales = largest / (width.highest + 0.5)
        errors = blocks.clone()
        packed = torch.empty(len(blocks), blocks.shape[1] // width.per_byte, dtype=torch.uint8)
        arithmetic.pack(errors, scales, width, dead_zone, packed, subtracts=True)
        decoded = torch.empty_like(blocks)
        data = memoryview(packed.numpy().tobytes())
        arithmetic.unpack(data, scales, width, decoded)
        yield from (packed, errors.add_(0.0), decoded, arithmetic.largest_codes(data, len(blocks), width))
    weights = blocks.flatten()[3:]  # a tensor may begin and end anywhere
    for share in (1.0, 0.25, 0.0):
        average = weights.roll(1000)
        momentum = torch.empty_like(weights)
        arithmetic.nesterov_step(weights, weights.roll(7), average, 0.7, share, momentum)
        yield from (average, momentum)
