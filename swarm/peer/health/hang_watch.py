"""Notices a pass that never returns, as after a fault of a GPU's driver, and tells it from a slow one.

Passes count their progress as operations (host/operations.py). One stands still if that count stays the same for far
longer than it ever has before. The peer then serves no layers, so that others take them over, and later exits.
"""

from dataclasses import dataclass

from swarm.averaging.gate import Gate, Reason
from swarm.errors import SwarmError
from swarm.events import Bus, Warning
from swarm.host import operations
from swarm.units import format_seconds

STUCK_S = 90.0
STUCK_RATIO = 5.0
"""A pass is stuck after `STUCK_S`, and after this many times the longest earlier one"""
BUSY_CORES = 0.1
BUSY_WEIGHT = 0.1
"""On a CPU, a process that uses `BUSY_CORES` is most likely computing, so such time counts only in part. A process that
waits for a GPU uses a whole core"""
LONGEST_POLL_S = 3.0
"""After a longer gap between two polls, the whole process was asleep"""
HANG_TOPIC = "hang"


@dataclass(frozen=True)
class Computing:
    """What the training thread is doing at one moment."""

    count: int
    is_running: bool
    is_usual: bool
    """Whether it is work of a kind that this peer has completed before, so that it is known how long it takes"""
    cpu_s: float = 0.0
    """The CPU time of the process, if the model is computed on the CPU"""

    @classmethod
    def now(cls, *, has_stepped: bool, cpu_s: float) -> Computing:
        count = operations.count(operations.PASS) + operations.count(operations.INTERLUDE)
        is_interlude = operations.is_running(operations.INTERLUDE)
        is_running = is_interlude or operations.is_running(operations.PASS)
        return cls(count, is_running, has_stepped and not is_interlude, cpu_s)


class HangWatch:
    def __init__(self, gate: Gate, bus: Bus) -> None:
        self._gate = gate
        self._bus = bus
        self.error: SwarmError | None = None
        """Set once the peer should exit"""
        self._last: tuple[float, Computing] | None = None
        self._standing_s = 0.0
        self._counted_s = 0.0
        self._longest_s = 0.0

    def poll(self, now: float, computing: Computing) -> None:
        """Check whether the current pass stands still. Call it at least once a second."""
        polled_at, before = self._last or (now, computing)
        self._last = now, computing
        if computing.count != before.count or not computing.is_running:
            self._longest_s = max(self._longest_s, self._counted_s)
            self._standing_s = self._counted_s = 0.0
        else:
            seconds = min(now - polled_at, LONGEST_POLL_S)
            is_busy = computing.cpu_s - before.cpu_s > BUSY_CORES * seconds
            self._standing_s += seconds
            self._counted_s += BUSY_WEIGHT * seconds if is_busy else seconds
        limit_s = max(STUCK_S if computing.is_usual else operations.STALL_S, STUCK_RATIO * self._longest_s)
        self._report(is_stuck=self._counted_s >= limit_s)
        if self._counted_s >= max(operations.STALL_S, 2 * limit_s):
            self.error = SwarmError(
                "this peer's training hangs, so it exits",
                why=f"a pass has stood still for {format_seconds(self._standing_s)}, as after a fault of a driver",
                do="start again: the same command resumes. If it hangs again, restart the computer",
            )

    def _report(self, *, is_stuck: bool) -> None:
        if is_stuck == self._gate.is_held_for(Reason.HUNG_PASS):
            return
        self._gate.hold_if(is_stuck, Reason.HUNG_PASS, "for a pass that stands still")
        text = (
            f"a pass has stood still for {format_seconds(self._standing_s)}, far longer than any before it. This peer"
            " gives up its layers, and exits unless the pass ends soon"
        )
        self._bus.emit(Warning(text if is_stuck else "the pass has ended", HANG_TOPIC, is_over=not is_stuck))
