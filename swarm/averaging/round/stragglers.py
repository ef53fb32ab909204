"""How the rounds of a fragment treat members with a busy line (commits/line_delays.py).

A straggler is one of a minority whose delay would noticeably lengthen a round. It reduces no parts and is last in line
to open. It is still invited, so that it receives the results, but a round waits for it only if it needs its vote, its
text or its tokens. The deadlines of a round grow with the delay of the members for which it waits.
"""

import statistics
from collections import deque
from collections.abc import Collection, Iterable

from swarm.averaging.commits.apply import CommitApplier

MEASURED_ROUNDS = 5
ROUND_TRIPS = 3
"""A deadline grows by this many round trips, since a member may have to fetch a commit and its results first"""
MAX_STRANGER_DELAY_S = 3.0
"""Anybody can join an open run and answer slowly, so a peer that has not contributed gets little extra time"""
MAX_LEFT_OUT_S = 120.0
"""A line that is slow for longer may stay so. Rounds then wait for its peer, which could otherwise never contribute"""


class Stragglers:
    def __init__(self, applier: CommitApplier) -> None:
        self._applier = applier
        self._context = applier.context
        self._round_s: deque[float] = deque(maxlen=MEASURED_ROUNDS)

    def record_round(self, seconds: float) -> None:
        self._round_s.append(seconds)

    def usual_round_s(self) -> float:
        """The median duration of this peer's recent rounds, or 0 before the first one."""
        return statistics.median(self._round_s or [0.0])

    def among(self, peers: Collection[str]) -> set[str]:
        """The stragglers in a round of `peers`, which include this peer."""
        delays = self._context.delays.slow_peers()
        if not delays:
            return set()
        slow = {peer_id for peer_id in peers if peer_id in delays}
        if 2 * len(slow) >= len(peers):
            return set()
        # The median would soon include the rounds that the straggler itself has lengthened.
        fastest_s = min(self._round_s, default=0.0)
        return {peer_id for peer_id in slow if 2 * delays[peer_id] > fastest_s}

    def dispensable(self, members: Collection[str]) -> set[str]:
        """The stragglers for which a round of these members, which include this peer, does not wait."""
        context = self._context
        stragglers = self.among(members) - context.delays.slow_peers(for_s=MAX_LEFT_OUT_S).keys()
        if not stragglers or context.run.averaging.method.is_lockstep:
            return set()
        statuses = context.directory.alive()
        # A peer that leaves has no later round for its work.
        stragglers -= {peer_id for peer_id, status in statuses.items() if status.leaving}
        rest = set(members) - stragglers
        ledger = self._applier.ledger
        has_tokens = ledger.pending_tokens or any(any(statuses[peer_id].pending) for peer_id in rest & statuses.keys())
        return stragglers if has_tokens and self._can_commit(rest, without=stragglers) else set()

    def delay_every_round(self) -> bool:
        """Whether no opener could commit without a slow peer, so that none is to blame for a long round."""
        context = self._context
        slow = context.delays.slow_peers().keys()
        if not slow:
            return False
        return not self._can_commit({context.keypair.peer_id, *context.directory.alive()} - slow, without=slow)

    def extra_s(self, peers: Iterable[str]) -> float:
        """The time to add to a deadline that waits for these peers."""
        return ROUND_TRIPS * max(map(self._believed_delay_s, peers), default=0.0)

    def _can_commit(self, members: Collection[str], *, without: Collection[str]) -> bool:
        has_majority = self._applier.voters.accept(self._applier.ledger.state, members)
        return has_majority and not self._context.lacks_text(without)

    def _believed_delay_s(self, peer_id: str) -> float:
        delay_s = self._context.delays.delay_s(peer_id)
        if delay_s and peer_id not in self._applier.known and not self._context.run.trusts(peer_id):
            return min(delay_s, MAX_STRANGER_DELAY_S)
        return delay_s
