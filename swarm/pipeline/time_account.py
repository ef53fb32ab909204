"""Accounts for the time of a stage by sampling what it does, as a profiler would."""

import asyncio
import logging
import math

from swarm.averaging.gate import Gate
from swarm.network.wire.records import TimeShares
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.work_queue import INFERENCE, WorkQueue

SAMPLE_S = 0.05
INACTIVE_SAMPLE_S = 1.0
MEMORY_S = 300.0
"""The time constant of the reported shares. It spans several steps of a large model"""
MIN_REPORTED_S = 10.0

log = logging.getLogger(__name__)


class TimeAccount:
    """Measures on what a stage spends its time. It runs on the network's event loop, but any thread may call
    `shares`."""

    def __init__(self, handler: MicrobatchHandler, work: WorkQueue, gate: Gate) -> None:
        self._handler = handler
        self._work = work
        self._gate = gate
        self._total_s = dict.fromkeys(TimeShares.model_fields, 0.0)
        self._recent_s = dict(self._total_s)

    async def run(self) -> None:
        """Take samples until cancelled, and then log the totals."""
        clock = asyncio.get_running_loop().time
        try:
            while True:
                began = clock()
                await asyncio.sleep(SAMPLE_S if self._is_active() else INACTIVE_SAMPLE_S)
                if self._is_active():
                    # A longer gap means that the machine was suspended.
                    self._add(self._activity(), min(clock() - began, INACTIVE_SAMPLE_S))
        finally:
            if any(self._total_s.values()):
                log.info("time of this stage: %s", ", ".join(f"{key} {s:.0f} s" for key, s in self._total_s.items()))

    def shares(self) -> TimeShares | None:
        recent_s = self._recent_s
        total_s = sum(recent_s.values())
        if total_s < MIN_REPORTED_S or not self._is_active():
            return None
        return TimeShares(**{activity: round(100 * seconds / total_s) for activity, seconds in recent_s.items()})

    def _is_active(self) -> bool:
        """Whether this peer trains a part of the model, and has finished a microbatch."""
        handler = self._handler
        is_stage = 0 < handler.end - handler.first < handler.shape.num_fragments
        return is_stage and handler.stage_runner.service_s > 0 and self._gate.may_serve()

    def _activity(self) -> str:
        urgency = self._work.running_urgency
        if urgency is not None:
            return "validation" if urgency == INFERENCE else "computing"
        if self._work.num_waiting:  # the training thread leaves its queue only to change or copy weights
            return "rounds"
        if self._handler.downstream.is_transferring():
            return "line"
        if self._handler.first == 0 and not self._handler.count_using([0]):  # the origin is held back
            return "rounds"
        return "neighbor"

    def _add(self, activity: str, seconds: float) -> None:
        self._total_s[activity] += seconds
        decay = math.exp(-seconds / MEMORY_S)
        recent_s = {other: decay * value for other, value in self._recent_s.items()}
        recent_s[activity] += seconds
        self._recent_s = recent_s
