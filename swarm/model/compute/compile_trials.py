"""Decides which work goes through `torch.compile`.

Each kind of work, such as a microbatch of one shape, begins in eager mode. Once it is expected to take long enough to
repay a compilation, it is computed both ways, and stays compiled if that gives the same result in less time. With
`--compile`, it is compiled at once, and only its result is checked.
"""

import contextlib
import math
import statistics
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import torch

from swarm.errors import one_line
from swarm.events import Check, Event, Warning
from swarm.host import operations
from swarm.host.hardware.device import release_cached_memory
from swarm.host.system import thread_seconds
from swarm.model.compute import compiled
from swarm.model.compute.comparison import mismatch

REPAYING_S = 400.0
"""For all work together. The first compilation takes about 40 seconds, and saves a tenth of the time or more"""
KIND_REPAYING_S = 100.0
"""For each kind. Further compilations are shorter, since the compiler has started and has its headers"""
MAX_TRIALS = 6
"""The step of a slow peer has ever new sizes"""
TIMED_PASSES = 5
TOLERANCE = 0.05
"""On the relative error. Fused operations round less often, which shows in 16 bits"""
SAMPLED_VALUES = 1024

Compute = Callable[[], Iterable[torch.Tensor]]
"""Does the work without a lasting effect, and returns its results"""


class CompileTrials:
    """Decides by timing which kinds of work the training thread compiles. A kind of work is identified by its
    description for the user.

    Without a `home` folder for the cache, nothing is compiled."""

    def __init__(
        self,
        device: torch.device,
        home: Path | None = None,
        *,
        remaining_tokens: Callable[[], int] = lambda: 0,
        emit: Callable[[Event], None] = lambda event: None,
        is_forced: bool = False,
    ) -> None:
        self._is_forced = is_forced
        self._kinds: list[str] = []
        self._counted_s = 0.0
        self._device = device
        self._cache = None if home is None else home / compiled.CACHE_IN_HOME
        self._remaining_tokens = remaining_tokens
        self._emit = emit
        self._clock = thread_seconds if device.type == "cpu" else time.perf_counter
        self._seconds = defaultdict[str, float](float)
        self._tokens = 0
        self._verdicts: dict[str, bool] = {}
        self._has_begun = False
        self._has_failed = False
        self._has_old_cache = self._cache is not None and self._cache.exists()

    def is_compiled(self, kind: str) -> bool:
        return self._verdicts.get(kind, False)

    @property
    def is_open(self) -> bool:
        """Whether further trials may take place."""
        return self._cache is not None and not self._has_failed and len(self._verdicts) < MAX_TRIALS

    @contextlib.contextmanager
    def timing(self, *, tokens: int = 0) -> Iterator[list[str]]:
        """Time a block of training. Yields the list of the work that is `running` in the block, which trains `tokens`.
        The block's time, without that of nested ones, is divided equally among that work."""
        outer = self._kinds
        self._kinds = []
        began = self._clock() - self._counted_s
        try:
            yield self._kinds
            seconds = self._clock() - self._counted_s - began
            self._counted_s += seconds
            self._tokens += tokens
            for kind in self._kinds:
                self._seconds[kind] += seconds / len(self._kinds)
        finally:
            self._kinds = outer

    def running(self, kind: str) -> contextlib.AbstractContextManager[None]:
        """The context for one piece of work, which is compiled if its kind has passed the trial."""
        self._kinds.append(kind)
        return compiled.enabled(self.is_compiled(kind))

    def try_if_due(self, kind: str, compute: Compute) -> None:
        if not self.is_open or kind in self._verdicts:
            return
        if not self._is_forced and not self._repays(kind):
            return
        assert self._cache is not None
        if not self._has_begun:
            self._has_begun = True
            if tool := compiled.missing_tool(self._device):
                self.give_up(RuntimeError(f"it needs {tool}"))
                return
            compiled.set_cache(self._cache)
            self._emit(Check("compile", "trying torch.compile; it can take a few minutes, and Ctrl+C waits", 0.0))
        began = time.monotonic()
        try:
            with self.timing(), operations.computing(operations.INTERLUDE):
                speedup = self._speedup(compute)
        except Exception as error:  # a compiler can fail in any way, and eager mode has worked
            if self._has_old_cache:  # a loss of power may have damaged it, so the next step tries again without it
                self._has_old_cache = False
                self._verdicts.clear()
                compiled.clear_cache(self._cache)
            else:
                self.give_up(error)
            return
        if speedup is None:
            return
        self._verdicts[kind] = speedup > 1
        verdict = f"compiled, {speedup:.2f} times as fast" if speedup > 1 else "not compiled, since that is no faster"
        if self._is_forced:
            verdict = "compiled"
        self._emit(Check("compile", f"{kind}: {verdict}", round(time.monotonic() - began, 1)))

    def give_up(self, error: Exception) -> None:
        """Do all further work in eager mode."""
        self._has_failed = True
        self._verdicts.clear()
        release_cached_memory()
        why = one_line(getattr(error, "inner_exception", error))[:200]
        if self._is_forced:
            self._emit(Warning(f"torch.compile failed, so the model is trained without it: {why}"))
        else:
            self._emit(Check("compile", f"training without torch.compile: {why}", 0.0))

    def _repays(self, kind: str) -> bool:
        """Packed text alternates between two kinds, with and without a mask, so neither has all of the time."""
        repeats = self._remaining_tokens() / self._tokens if self._tokens else 0.0
        return repeats * self._seconds[kind] >= KIND_REPAYING_S and repeats * sum(self._seconds.values()) >= REPAYING_S

    def _speedup(self, compute: Compute) -> float | None:
        """None if the trial has no verdict. Raises ArithmeticError if the compiled results are wrong."""
        _, found = self._timed(compute, is_compiled=True)
        ratios = []
        for _ in range(TIMED_PASSES):
            if self._remaining_tokens() <= 0 and not self._is_forced:  # the peer is stopping
                return None
            eager_s, expected = self._timed(compute, is_compiled=False)
            if not all(one.isfinite().all() for one in expected):  # float16 overflows until the loss scale has adapted
                return None
            if difference := mismatch(found, expected, TOLERANCE):
                raise ArithmeticError(f"its results differ from those of eager mode {difference}")
            if self._is_forced:
                return math.inf
            compiled_s, _ = self._timed(compute, is_compiled=True)
            ratios.append(eager_s / max(compiled_s, 1e-9))
        return statistics.median(ratios)  # of pairs, since the speed of a machine drifts

    def _timed(self, compute: Compute, *, is_compiled: bool) -> tuple[float, list[torch.Tensor]]:
        """The seconds, and a sample of each result, since there may be no memory for a second gradient."""
        devices = [] if self._device.type == "cpu" else [self._device]
        began = self._clock()
        with torch.random.fork_rng(devices, device_type=self._device.type), compiled.enabled(is_compiled):
            samples = [_sample_of(one) for one in compute()]
        return self._clock() - began, samples


def _sample_of(values: torch.Tensor) -> torch.Tensor:
    """The sample of a matrix is a matrix too."""
    stride = values.numel() // SAMPLED_VALUES | 1  # an odd one does not stay in one column
    sample = values.flatten()[::stride].to("cpu", torch.float32, copy=True)
    return sample[None] if values.ndim >= 2 else sample
