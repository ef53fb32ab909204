"""Divides the time of a stage's training thread by cause, from its first microbatch to its last.

A wait is attributed to whatever ends it. The event loop and the daemon run beside that thread, so their CPU time is
listed apart.
"""

import json
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any

from benches.worth.causes import SAMPLE_S, Causes
from swarm.data.base.batch import Batch
from swarm.model.chunked_loss import predicting_rows
from swarm.model.compute.segment_attention import targets_of
from swarm.model.compute.token_tree import build_token_tree
from swarm.pipeline import microbatch_codec, origin, work_queue
from swarm.pipeline.compute import StageCompute
from swarm.train.boundary import Boundary
from swarm.train.stage_steps import StageSteps

TIMED = {
    "passes": [(StageCompute, "forward"), (StageCompute, "backward"), (StageCompute, "loss")],
    "probes": [(StageCompute, "probe_forward"), (StageCompute, "probe_backward")],
    "codec": [(microbatch_codec, "encode_values"), (microbatch_codec, "decode_values")],
    "optimizer": [(StageSteps, "step_due")],
    "rounds": [(Boundary, "run_pending")],
}
WAITS = {
    work_queue.BACKWARD: "waits for the next stage",
    work_queue.FORWARD: "waits for the previous stage",
    work_queue.OWN: "waits for the next stage",
}


class StageCauses:
    def __init__(self) -> None:
        self._seconds = Counter[str]()
        self._reported: dict[str, float] = {}
        self._nodes = Counter[str]()
        self._began: float | None = None
        self._threads = Causes()
        self._cpu: dict[str, float] = {}
        self._sampled_at = 0.0
        self._is_validating = False

    def install(self) -> None:
        for cause, functions in TIMED.items():
            for owner, name in functions:
                setattr(owner, name, self._timed(cause, getattr(owner, name)))
        run = self._timed("other", work_queue.WorkQueue._run)
        cut = origin.cut

        def run_after_wait(queue: Any, item: Any, *, busy: bool) -> None:
            self._end_wait(item.urgency)
            self._is_validating = item.urgency == work_queue.INFERENCE
            run(queue, item, busy=busy)
            self._is_validating = False
            if item.urgency in WAITS:
                self._reported = dict(self._seconds)

        def counted_cut(batch: Batch, *args: Any) -> Any:
            pieces = cut(batch, *args)
            self._nodes.update(whole=_nodes([batch]), pieces=_nodes(piece.batch for piece in pieces))
            return pieces

        work_queue.WorkQueue._run = run_after_wait
        origin.cut = counted_cut

    def report(self) -> None:
        """Write one line to standard error, if this peer has been a stage."""
        if self._reported:
            beside = {"event loop": self._cpu.get("network", 0.0), "daemon": self._cpu["daemon"]}
            repeated = 1 - self._nodes["whole"] / self._nodes["pieces"] if self._nodes["pieces"] else 0.0
            causes = {"seconds": self._reported, "cpu": beside, "repeated": repeated}
            print("causes:", json.dumps(causes), file=sys.stderr)

    def _timed(self, cause: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            if self._began is None or threading.current_thread().name != "training":
                return function(*args, **kwargs)
            began = time.monotonic() - self._seconds.total()
            try:
                return function(*args, **kwargs)
            finally:
                own_s = time.monotonic() - self._seconds.total() - began
                self._seconds["validation" if self._is_validating else cause] += own_s

        return call

    def _end_wait(self, urgency: int) -> None:
        if urgency not in WAITS:
            return
        if self._began is None:
            self._began = time.monotonic()
            self._threads = Causes()
        self._seconds[WAITS[urgency]] += time.monotonic() - self._began - self._seconds.total()
        if time.monotonic() > self._sampled_at + SAMPLE_S:
            self._sampled_at = time.monotonic()
            self._cpu = self._threads.seconds()


def _nodes(batches: Iterable[Batch]) -> int:
    """Return the tokens that a CPU computes for these batches."""
    count = 0
    for row in (row for batch in batches for row in batch.split(1)):
        if row.segments is None:
            count += row.numel()
        elif positions := predicting_rows(targets_of(row.tokens, row.segments))[0].tolist():
            count += len(build_token_tree(row.tokens[0].tolist(), row.segments[0], positions).ids)
    return count
