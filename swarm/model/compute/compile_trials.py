"""Decides which work takes a fast path: `torch.compile` (compiled.py), CUDA graphs (cuda_graphs.py), or both.

Each kind of work, such as a microbatch of one shape, begins in eager mode. Once it is expected to take long enough to
repay a fast path, it is computed with and without it, and keeps it if that gives the same result in less time. With
`--compile`, it is compiled at once, and only its result is checked.
"""

import contextlib
import enum
import math
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

import torch

from swarm.errors import one_line
from swarm.events import Check, Event, Warning
from swarm.host import operations
from swarm.host.hardware.device import release_cached_memory
from swarm.host.system import thread_seconds
from swarm.model.compute import compiled, cuda_graphs
from swarm.model.compute.comparison import mismatch

REPAYING_S = 400.0
"""For all work together. The first compilation takes about 40 seconds, and saves a tenth of the time or more"""
KIND_REPAYING_S = 100.0
"""For each kind. Further compilations are shorter, since the compiler has started and has its headers"""
GPU_MEASURED_S = 5.0
"""A GPU loads its kernels in the first steps, so these say little about the time that remains"""
REPAYING_REPLAYS = 100
"""The trial of a graph takes about as long as ten passes"""
REPLAY_SPEEDUP = 1.05
"""A smaller gain is not worth the memory that graphs keep"""
MAX_TRIALS = 6
"""For each fast path. The step of a slow peer has ever new sizes"""
TIMED_PASSES = 5
TOLERANCE = 0.05
"""On the relative error. Fused operations round less often, which shows in 16 bits"""
GPU_TOLERANCE = 0.14
"""That is a cosine of 0.99. In bfloat16, two right gradients of a pretrained model differ by about 5 %"""
SAMPLED_VALUES = 1024

Compute = Callable[[], Iterable[torch.Tensor]]
"""Does the work without a lasting effect, and returns its results"""


class FastPath(enum.Flag):
    NONE = 0
    REPLAY = enum.auto()
    COMPILE = enum.auto()


class CompileTrials:
    """Decides by timing which kinds of work the training thread compiles or replays. A kind of work is identified by
    its description for the user.

    Without a `home` folder for the cache, nothing is compiled. Without `spare_bytes`, the GPU memory that the plan
    leaves beside the graphs, nothing is replayed."""

    def __init__(
        self,
        device: torch.device,
        home: Path | None = None,
        *,
        remaining_tokens: Callable[[], int] = lambda: 0,
        emit: Callable[[Event], None] = lambda event: None,
        is_forced: bool = False,
        spare_bytes: int | None = None,
    ) -> None:
        self.graphs = cuda_graphs.Graphs(device, spare_bytes or 0)
        self.may_replay = spare_bytes is not None
        self._replay_verdicts: dict[str, bool] = {}
        self._runs = Counter[str]()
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
    def is_replaying(self) -> bool:
        return any(self._replay_verdicts.values())

    @property
    def is_open(self) -> bool:
        """Whether further trials may take place."""
        return self.may_compile or self.may_replay

    @property
    def may_compile(self) -> bool:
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
                self._runs[kind] += 1
        finally:
            self._kinds = outer

    def running(self, kind: str, *, can_replay: bool = False) -> contextlib.AbstractContextManager[None]:
        """The context for one piece of work, which takes the fast paths that have passed the trials of its kind."""
        self._kinds.append(kind)
        return self._taking(self._paths_of(kind, can_replay))

    def try_if_due(self, kind: str, compute: Compute, *, can_replay: bool = False) -> None:
        if can_replay and self._is_replay_due(kind):
            self._try_replaying(kind, compute)
        if self.may_compile and kind not in self._verdicts and (self._is_forced or self._repays(kind)):
            self._try_compiling(kind, compute, self._paths_of(kind, can_replay))

    def _paths_of(self, kind: str, can_replay: bool) -> FastPath:
        paths = FastPath.COMPILE if self.is_compiled(kind) else FastPath.NONE
        return paths | FastPath.REPLAY if can_replay and self._replay_verdicts.get(kind) else paths

    @contextlib.contextmanager
    def _taking(self, paths: FastPath) -> Iterator[None]:
        graphs = self.graphs if FastPath.REPLAY in paths else None
        with compiled.enabled(FastPath.COMPILE in paths), cuda_graphs.enabled(graphs):
            yield

    # -- CUDA graphs ------------------------------------------------------------------------------------------------

    def _is_replay_due(self, kind: str) -> bool:
        is_untried = kind not in self._replay_verdicts and len(self._replay_verdicts) < MAX_TRIALS
        # With --compile, a later trial would compile the pass a second time, in the form that a graph needs.
        repays = self._is_forced or self._repeats() * self._runs[kind] >= REPAYING_REPLAYS
        return self.may_replay and is_untried and repays

    def _try_replaying(self, kind: str, compute: Compute) -> None:
        began = time.monotonic()
        usual = self._paths_of(kind, can_replay=False)
        try:
            with self.timing(), operations.computing(operations.INTERLUDE):
                # The two do not alternate, since there may be no memory for an eager pass beside a graph.
                usual_s, expected = self._fastest(compute, usual)
                replayed_s, found = self._fastest(compute, usual | FastPath.REPLAY)
            if not all(one.isfinite().all() for one in expected):
                return
            self._check(found, expected)
        except Exception as error:  # a model can do anything that a capture refuses, and eager mode has worked
            self.stop_replaying(error)
            return
        speedup = usual_s / max(replayed_s, 1e-9)
        self._replay_verdicts[kind] = speedup > REPLAY_SPEEDUP
        if speedup > REPLAY_SPEEDUP:
            verdict = f"replayed, {speedup:.2f} times as fast"
            self._seconds[kind] /= speedup
        else:
            verdict = "not replayed, since that is no faster"
            self.graphs.forget()
        self._emit(Check("graphs", f"{kind}: {verdict}", round(time.monotonic() - began, 1)))

    def _fastest(self, compute: Compute, paths: FastPath) -> tuple[float, list[torch.Tensor]]:
        """The shortest time, and the last results. The first two passes of a graph prepare and capture it."""
        passes = [self._timed(compute, paths) for _ in range(TIMED_PASSES)]
        return min(seconds for seconds, _ in passes), passes[-1][1]

    def stop_replaying(self, error: Exception) -> None:
        """Do all further work without CUDA graphs."""
        self.may_replay = False
        self._replay_verdicts.clear()
        self.graphs.forget()
        release_cached_memory()
        self._emit(Check("graphs", f"training without CUDA graphs: {one_line(error)[:200]}", 0.0))

    # -- torch.compile ----------------------------------------------------------------------------------------------

    def _try_compiling(self, kind: str, compute: Compute, usual: FastPath) -> None:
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
                speedup = self._speedup(compute, usual)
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
        """Do all further work without the compiler."""
        self._has_failed = True
        self._verdicts.clear()
        self.graphs.forget()
        release_cached_memory()
        why = one_line(getattr(error, "inner_exception", error))[:200]
        if self._is_forced:
            self._emit(Warning(f"torch.compile failed, so the model is trained without it: {why}"))
        else:
            self._emit(Check("compile", f"training without torch.compile: {why}", 0.0))

    def _repays(self, kind: str) -> bool:
        """Packed text alternates between two kinds, with and without a mask, so neither has all of the time."""
        total_s = sum(self._seconds.values())
        if self._device.type != "cpu" and total_s < GPU_MEASURED_S:
            return False
        return self._repeats() * self._seconds[kind] >= KIND_REPAYING_S and self._repeats() * total_s >= REPAYING_S

    def _speedup(self, compute: Compute, usual: FastPath) -> float | None:
        """None if the trial has no verdict. Raises ArithmeticError if the compiled results are wrong."""
        if FastPath.REPLAY in usual:
            self._timed(compute, usual | FastPath.COMPILE)  # the first pass of a graph is not replayed
        _, found = self._timed(compute, usual | FastPath.COMPILE)
        ratios = []
        for _ in range(TIMED_PASSES):
            if self._remaining_tokens() <= 0 and not self._is_forced:  # the peer is stopping
                return None
            eager_s, expected = self._timed(compute, usual)
            if not all(one.isfinite().all() for one in expected):  # float16 overflows until the loss scale has adapted
                return None
            self._check(found, expected)
            if self._is_forced:
                return math.inf
            compiled_s, _ = self._timed(compute, usual | FastPath.COMPILE)
            ratios.append(eager_s / max(compiled_s, 1e-9))
        return statistics.median(ratios)  # of pairs, since the speed of a machine drifts

    # -- both -------------------------------------------------------------------------------------------------------

    def _repeats(self) -> float:
        """How many times the work so far remains to be done."""
        return self._remaining_tokens() / self._tokens if self._tokens else 0.0

    def _check(self, found: list[torch.Tensor], expected: list[torch.Tensor]) -> None:
        if difference := mismatch(found, expected, TOLERANCE if self._device.type == "cpu" else GPU_TOLERANCE):
            raise ArithmeticError(f"its results differ from those of eager mode {difference}")

    def _timed(self, compute: Compute, paths: FastPath) -> tuple[float, list[torch.Tensor]]:
        """The seconds, and a sample of each result, since there may be no memory for a second gradient."""
        devices = [] if self._device.type == "cpu" else [self._device]
        began = self._clock()
        with torch.random.fork_rng(devices, device_type=self._device.type), self._taking(paths):
            results = list(compute())
        for device in devices:
            torch.get_device_module(device).synchronize()
        seconds = self._clock() - began
        return seconds, [_sample_of(one) for one in results]


def _sample_of(values: torch.Tensor) -> torch.Tensor:
    """The sample of a matrix is a matrix too."""
    stride = values.numel() // SAMPLED_VALUES | 1  # an odd one does not stay in one column
    sample = values.flatten()[::stride].to("cpu", torch.float32, copy=True)
    return sample[None] if values.ndim >= 2 else sample
