"""Tells the user whose connection delays the rounds, and why training has paused."""

import math
from collections.abc import Collection, Mapping

from swarm.averaging.averager import Averager
from swarm.averaging.gate import Reason
from swarm.events import Warning
from swarm.network.wire.records import Status
from swarm.units import printable

LATE_TOPIC = "late members"
WARN_AFTER_S = 10.0
"""Shorter delays and pauses pass before the user could act on them"""
MAX_LATE_NAMES = 3
BUSY_LINE_ADVICE = "An upload, such as a backup, may be filling the line"


class LateMemberWarning:
    """Tells the user whose connection delays the rounds. Use it on the network's event loop."""

    def __init__(self) -> None:
        self._shown = ""
        self._paused_at = math.inf

    def poll(self, averager: Averager, others: Mapping[str, Status], now: float) -> Warning | None:
        """A warning if the situation has changed. `others` are the statuses of the other live peers."""
        awaits_round = averager.gate.is_held_for(Reason.OVERDUE_ROUND, Reason.STALLED_STAGE)
        is_waiting = awaits_round and not averager.gate.is_held_for(Reason.FULL_DISK)
        self._paused_at = min(self._paused_at, now) if is_waiting else math.inf
        text = _describe(averager, others, is_paused=now - self._paused_at >= WARN_AFTER_S)
        if text == self._shown:
            return None
        self._shown = text
        return Warning(text or "rounds are on time again", LATE_TOPIC, is_over=not text)


def _describe(averager: Averager, others: Mapping[str, Status], *, is_paused: bool) -> str:
    delays = averager.context.delays
    pause = "training pauses until a round takes this peer's work"
    slow = _names(delays.slow_peers(for_s=WARN_AFTER_S), others)
    if slow:
        holders = [peer_id for peer_id, status in others.items() if status.held().keys() & averager.held()]
        if delays.is_own_line_busy(holders):
            cause = f"this computer's connection delays messages by seconds. {BUSY_LINE_ADVICE}"
        else:
            cause = f"the connection to {slow} delays messages by seconds. {BUSY_LINE_ADVICE}"
        return f"{pause}: {cause}" if is_paused else cause
    if not is_paused:
        return ""
    awaited = _names(averager.awaited_peers(), others)
    return f"{pause}: rounds are waiting for {awaited}" if awaited else pause


def _names(peers: Collection[str], statuses: Mapping[str, Status]) -> str:
    names = sorted(printable(statuses[peer_id].name) for peer_id in peers if peer_id in statuses)
    shown = ", ".join(names[:MAX_LATE_NAMES])
    return f"{shown} and others" if len(names) > MAX_LATE_NAMES else shown
