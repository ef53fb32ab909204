"""Limits how far a peer trains beyond the last commit of its work.

Peers whose rounds fail drift apart, and use up text for work that will be stale. But on a slow line a healthy round
covers many times `tokens_per_round`, and pausing there would waste the machine. So training pauses only once the lead
exceeds `MAX_LEAD_ROUNDS` both in tokens and in the time that this peer's recent commits have taken.
"""

from collections import deque
from collections.abc import Collection, Mapping

from swarm.network.wire.records import Status

MAX_LEAD_ROUNDS = 3
MIN_LEAD_S = 8.0
"""Long enough to notice a dead opener and to repeat its round"""
MEASURED_INTERVALS = 3
OVERDUE_TEXT = "for an overdue round"


class LeadLimit:
    """Limits how far training runs ahead of the commits of one fragment. Times are seconds on the caller's clock.

    `first_interval_s` is the assumed time between two commits until rounds with other peers are measured."""

    def __init__(self, first_interval_s: float, now: float) -> None:
        self._first_interval_s = first_interval_s
        self._intervals_s = deque([first_interval_s], maxlen=MEASURED_INTERVALS)
        self._began_at = now

    def restart(self, now: float) -> None:
        """Record that this peer has no uncommitted work."""
        self._began_at = now

    def record_interval(self, now: float, *, was_alone: bool) -> None:
        """Record the time up to a commit of this peer's work. A round alone says nothing about the line."""
        interval_s = now - self._began_at
        if was_alone:
            interval_s += self._first_interval_s
        self._intervals_s.append(interval_s)
        self._began_at = now

    def is_exceeded(self, pending_rounds: float, now: float) -> bool:
        """Whether training should pause until the next commit. `pending_rounds` is the uncommitted work, in rounds of
        the configured length."""
        limit_s = max(MIN_LEAD_S, MAX_LEAD_ROUNDS * max(self._intervals_s))
        return pending_rounds >= MAX_LEAD_ROUNDS and now - self._began_at > limit_s


def stalled_stages(statuses: Mapping[str, Status], held: Collection[int]) -> set[str]:
    """The holders of the fragments outside `held` whose holders have all reached their limit. A later stage computes
    whatever it is sent, so the peers that read text must pause for it."""
    stalled = {peer_id for peer_id, status in statuses.items() if status.stalled}
    if not stalled:
        return set()
    advancing = set(held).union(*(status.held() for status in statuses.values() if not status.stalled))
    return {peer_id for peer_id in stalled if statuses[peer_id].held().keys() - advancing}
