"""Chooses the next peer for a microbatch and the fragment at which this peer hands over.

The next peer is the one that is expected to finish first (join the shortest expected queue), so work is shared in
proportion to speed without any measurement beforehand. Training ends at the same loss with random and with fixed paths
(measured), so only speed counts. The estimates come from this peer's own requests: times are taken on its own clock,
and the queue length that another peer reports only adds to them.

A peer that computes nothing and fabricates its answers is the fastest of all. So speed alone does not decide:

- A peer counts as at most `FASTEST` times as fast as is usual.
- A new one gets few microbatches, and more with each answer.
- None gets more than half of them while another one can do the rest. A holder that is overloaded, or far slower than is
  usual, is not waited for: one slow peer would otherwise halt all that hold the fragments before it.
"""

import math
import random
import statistics
from collections import Counter, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from swarm.network.wire.records import PieceLimits

RECENT, RECENT_S = 0.2, 2.0
"""Weight of the newest sample in a running mean: at least the first; more where the previous sample is older than the
second
"""
FIRST_SERVICE_S = 0.1
"""The assumed computing time of a fragment before anything was measured"""
TRY_AGAIN_S = 5.0
"""A peer that was not asked for this long is asked once, however slow it was. Otherwise a peer that has become faster
would go unnoticed"""
TRY_ONE_IN = 10
"""At most one request in this many is such a trial"""
FASTEST = 4.0
"""A peer counts as at most this many times as fast as is usual, and one that would take this many times longer than is
usual is not waited for"""
LARGEST_SHARE, RECENT_REQUESTS = 0.5, 32
"""Number of recent requests, and the cap on one peer's share of them while another peer is available"""
TRUSTED_ANSWERS, ANSWER_S = 16, 0.5
"""A new peer's share grows until it has given this many answers. Answers within this time count as one"""
TRUST_S = 600.0
"""Such a peer is not new if it comes back within this time"""
FIRST_BAN_S, LONGEST_BAN_S = 1.0, 60.0
SAMPLE = 16
"""Candidates that are compared, drawn at random from larger numbers. Already two choices balance the load well"""


@dataclass(frozen=True)
class StagePeer:
    """A peer that can continue a microbatch at any fragment of [first, end)."""

    peer_id: str
    first: int
    end: int
    leaving: bool = False
    """Whether it is about to leave, and is asked only if no other peer holds the fragment"""
    pieces: PieceLimits | None = None


@dataclass
class Estimate:
    """What this peer has measured of another one."""

    service_s: float | None = None
    """The time to compute a fragment, forward and backward"""
    link_s: float = 0.0
    """The time to transfer a microbatch and its gradient"""
    queue: int = 0
    """The microbatches that wait there, by its last answer"""
    outstanding: int = 0
    """The microbatches that this peer has sent there and that are not answered"""
    asked_at: float = float("-inf")
    answered_at: float = float("-inf")
    answers: int = 0
    """The number of gradients that it has sent, up to `TRUSTED_ANSWERS`"""
    counted_at: float = float("-inf")
    """When the last of them was counted"""
    failures: int = 0
    """The failures in a row, without those during a ban"""
    banned_until: float = float("-inf")


class Router:
    """Chooses the holder of the next stage. It runs on the network's event loop, and `clock` is in seconds."""

    def __init__(self, *, clock: Callable[[], float], rng: random.Random) -> None:
        self._clock = clock
        self._rng = rng
        self._estimates: dict[str, Estimate] = {}
        self._since_trial = TRY_ONE_IN
        self._recent: deque[str] = deque(maxlen=RECENT_REQUESTS)
        """The peers that were asked last"""
        self._handed_over: deque[str] = deque(maxlen=RECENT_REQUESTS)
        """For each recent microbatch, the peer that took over fragments which this one holds as well, or an empty
        string"""
        self.own_service_s = 0.0
        """This peer's own time for a fragment, or 0 if it is not known yet"""

    def estimate_of(self, peer_id: str) -> Estimate:
        return self._estimates.setdefault(peer_id, Estimate())

    def choose(self, holders: Sequence[StagePeer], fragment: int, *, excluded: Sequence[str] = ()) -> StagePeer | None:
        """The peer that is expected to take the least time for each fragment from `fragment` on; None if there is none.
        A peer that has failed is avoided with a growing backoff, but used if there is no other."""
        able = [h for h in holders if h.first <= fragment < h.end and h.peer_id not in excluded]
        able = [h for h in able if not h.leaving] or able
        recent = Counter(peer_id for peer_id in self._recent if any(h.peer_id == peer_id for h in able))
        if len(able) > SAMPLE:
            able = self._rng.sample(able, SAMPLE)
        now = self._clock()
        free = [h for h in able if self.estimate_of(h.peer_id).banned_until <= now]
        if not free:
            return min(able, key=lambda h: self.estimate_of(h.peer_id).banned_until, default=None)
        order = self._rng.sample(free, len(free))  # so that equal peers are chosen equally often
        self._since_trial += 1
        idle = [h for h in order if not self.estimate_of(h.peer_id).outstanding]
        longest = min(idle, key=lambda h: self.estimate_of(h.peer_id).asked_at, default=None)
        if (
            longest
            and self._since_trial > TRY_ONE_IN
            and now - self.estimate_of(longest.peer_id).asked_at > TRY_AGAIN_S
        ):
            self._since_trial = 0
            return longest
        return self._share_out(order, fragment, recent)

    def _share_out(self, holders: Sequence[StagePeer], fragment: int, recent: Counter[str]) -> StagePeer:
        """The fastest of these peers that is below its share of the `recent` requests, provided that one of those is
        not too slow."""

        def cost_s(holder: StagePeer) -> float:
            return self.expected_s(holder, fragment) / (holder.end - fragment)

        def used(holder: StagePeer) -> float:
            return self._used_share(holder, recent)

        best = min(holders, key=cost_s)
        if len(holders) == 1 or used(best) < 1:
            return best
        patience_s = FASTEST * (self._usual_s() + self.estimate_of(best.peer_id).link_s / (best.end - fragment))
        quick = [holder for holder in holders if cost_s(holder) <= patience_s]
        others = [holder for holder in quick if used(holder) < 1]
        trusted = [holder for holder in holders if self.is_trusted(holder.peer_id)]
        if others or trusted:
            return min(others or trusted, key=cost_s)
        return min(quick or holders, key=lambda holder: (used(holder), cost_s(holder)))

    def _used_share(self, holder: StagePeer, recent: Counter[str]) -> float:
        """The peer's use of its share of these requests; 1 or more means that the share is exhausted."""
        share = LARGEST_SHARE * min(1.0, (2 + self.estimate_of(holder.peer_id).answers) / TRUSTED_ANSWERS)
        return recent[holder.peer_id] / max(1, recent.total()) / share

    def expected_s(self, holder: StagePeer, fragment: int) -> float:
        """How long `holder` would take for its fragments from this one on, if it got a microbatch now."""
        known = self.estimate_of(holder.peer_id)
        before = max(known.queue, known.outstanding)
        return known.link_s + (1 + before) * self._service_s(known) * (holder.end - fragment)

    def choose_end(
        self,
        holders: Sequence[StagePeer],
        *,
        start: int,
        end: int,
        queue: int,
        num_fragments: int,
        has_own_work: bool = False,
    ) -> int:
        """The fragment in (start, end] at which this peer hands over: early if it is busier than the peers after it.

        `end`: the end of its own stage; `queue`: microbatches that wait here; `has_own_work`: it trains by itself, and
        that has to wait for what it does not hand over."""
        if start + 1 >= end:
            return end
        usual_s = self._usual_s()
        recent = Counter(self._handed_over)
        is_busy = has_own_work or (1 + queue) * self.own_service_s > FASTEST * usual_s
        after = {boundary: self.choose(holders, boundary) for boundary in range(start + 1, min(end + 1, num_fragments))}

        def may_take_over(holder: StagePeer) -> bool:
            """Fragments that this peer holds as well: as many as if the two shared them, unless this one is busy."""
            is_needed = is_busy and self.is_trusted(holder.peer_id)
            return holder == after.get(end) or is_needed or self._used_share(holder, recent) < 1

        def total_s(boundary: int) -> float:
            own_s = (1 + queue) * self.own_service_s * (boundary - start)
            if boundary == num_fragments:
                return own_s
            holder = after[boundary]
            if holder is None or self.is_banned(holder.peer_id) or (boundary < end and not may_take_over(holder)):
                return float("inf")
            return own_s + self.expected_s(holder, boundary) + usual_s * (num_fragments - holder.end)

        chosen = min(range(end, start, -1), key=total_s)
        early = after[chosen] if chosen < end else None
        self._handed_over.append(early.peer_id if early is not None else "")
        return chosen

    def is_trusted(self, peer_id: str) -> bool:
        """Whether the peer has answered often enough not to count as new."""
        return self.estimate_of(peer_id).answers == TRUSTED_ANSWERS

    def is_banned(self, peer_id: str) -> bool:
        """Whether the peer has failed recently, so that others are preferred."""
        return self.estimate_of(peer_id).banned_until > self._clock()

    def asked(self, peer_id: str) -> None:
        known = self.estimate_of(peer_id)
        known.outstanding += 1
        known.asked_at = self._clock()
        self._recent.append(peer_id)

    def answered(
        self, peer_id: str, *, fragments: int, total_s: float, inside_s: float, service_s: float, queue: int
    ) -> None:
        """Update a peer's estimate from its answer. `total_s` is measured here; the other figures are those of the
        answer, and count only as far as they fit into it."""
        known = self.estimate_of(peer_id)
        known.outstanding -= 1
        known.failures, known.banned_until = 0, float("-inf")
        known.queue = queue
        inside_s = min(inside_s, total_s)
        sample_s = min(service_s, inside_s) / max(1, fragments)
        weight = max(RECENT, 1 - math.exp((known.answered_at - self._clock()) / RECENT_S))
        known.service_s = (1 - weight) * (known.service_s or 0.0) + weight * sample_s
        known.link_s = (1 - weight) * known.link_s + weight * (total_s - inside_s)
        known.answered_at = self._clock()
        if known.answered_at - known.counted_at >= ANSWER_S:
            known.answers, known.counted_at = min(TRUSTED_ANSWERS, known.answers + 1), known.answered_at

    def failed(self, peer_id: str) -> None:
        """Record that the peer is gone or silent, or broke the protocol. All its requests fail together, and that
        counts as one failure. Otherwise a peer that is back after some seconds would be avoided for longer the more
        requests it had."""
        known = self._end_unanswered(peer_id)
        if not self.is_banned(peer_id):
            known.banned_until = self._clock() + min(FIRST_BAN_S * 2**known.failures, LONGEST_BAN_S)
            known.failures += 1

    def refused(self, peer_id: str) -> None:
        """Record that the peer is alive and has refused, as when it is full. That is no failure, but others are
        preferred for a moment."""
        self._end_unanswered(peer_id).queue += 1

    def answered_inference(self, peer_id: str) -> None:
        """Record that the peer has answered an inference request, whose duration does not predict that of training."""
        known = self.estimate_of(peer_id)
        known.outstanding -= 1
        known.failures, known.banned_until = 0, float("-inf")

    def gave_up(self, peer_id: str) -> None:
        """Record that the peer has answered that a microbatch is not finite, and so it is left out. A peer that often
        reports this gets as few microbatches as a new one."""
        self.answered_inference(peer_id)
        self.estimate_of(peer_id).answers = 0

    def withdrawn(self, peer_id: str) -> None:
        """Record that the request was cancelled."""
        self._end_unanswered(peer_id)

    def _end_unanswered(self, peer_id: str) -> Estimate:
        """A request that the peer has not answered does not count toward its share."""
        if peer_id in self._recent:
            self._recent.remove(peer_id)
        known = self.estimate_of(peer_id)
        known.outstanding -= 1
        return known

    def forget(self, alive: Sequence[str]) -> None:
        """Drop the estimates of peers that are not alive and have no open request. One that has answered often is
        remembered for a while, so that it is not new after a restart."""
        now = self._clock()
        for peer_id in [p for p, known in self._estimates.items() if p not in alive and not known.outstanding]:
            known = self._estimates[peer_id]
            is_back_soon = known.answers == TRUSTED_ANSWERS and now - known.answered_at < TRUST_S
            if known.banned_until <= now and not is_back_soon:
                del self._estimates[peer_id]

    def _service_s(self, known: Estimate) -> float:
        """A peer's time per fragment. Its reports are untrusted, so it counts as at most `FASTEST` times faster."""
        usual_s = self._usual_s()
        return usual_s if known.service_s is None else max(known.service_s, usual_s / FASTEST)

    def _usual_s(self) -> float:
        """The median of all measurements, including this peer's own."""
        measured = [known.service_s for known in self._estimates.values() if known.service_s is not None]
        measured += [self.own_service_s] if self.own_service_s else []
        return statistics.median(measured) if measured else FIRST_SERVICE_S
