"""What a peer knows of the others' stages, and how valuable each stage would be for itself.

A snapshot is made of the statuses of all peers, so it is slightly old and differs a little between peers, which
placement.py tolerates. It is used for placement only. Impossible entries are left out and speeds are capped, so a peer
that lies can make the swarm slower, but not train it wrongly.
"""

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass

import numpy as np

from swarm.pipeline.placement.throughput import Bools, Floats, Ints, fair_rates, masks_of, placement_value, stages_of

SWEEPS = 8
"""Iterations of `fair_rates` for each candidate, which start with the prices of the swarm as it is. The lowest rate is
then within a tenth of the optimum, and more iterations seldom change which candidate is best"""
FIRST_SWEEPS = 30
SPEED_CAP = 4.0
"""A peer's speed counts as at most this many times the median, so that a single false figure cannot make all others
leave its stage"""

StageSpan = tuple[int, int]
"""(first fragment, one past the last)"""
NO_STAGE: StageSpan = (0, 0)


@dataclass(frozen=True)
class FragmentCosts:
    """The compute cost of each fragment, which all peers of a run know."""

    work: tuple[float, ...]
    """The computing work of a microbatch in each fragment, in any unit that peers' speeds share"""

    def __post_init__(self) -> None:
        if min(self.work, default=0) <= 0:
            raise ValueError("the work of each fragment must be positive")

    def __len__(self) -> int:
        return len(self.work)


@dataclass(frozen=True)
class Claim:
    """A peer's announcement that it is about to move to a stage. The largest claim goes first."""

    stage: StageSpan
    gain: float
    """What the swarm gains, in multiples of the peer's speed; if it fills a gap, the factor by which the swarm's value
    rises"""
    heals: bool = False
    """Whether the move gives a holder to fragments that have none"""


@dataclass(frozen=True)
class PlacedPeer:
    """A peer as the others see it."""

    peer_id: str
    serving: StageSpan
    """The fragments that microbatches can use now; `NO_STAGE` while it joins"""
    target: StageSpan
    """The stage that it serves or is loading"""
    stages: Mapping[StageSpan, float]
    """Every stage that fits its memory, with its relative speed there. Only the peer itself knows them"""
    speed: float
    """The measured speed, in work per second"""
    claim: Claim | None = None
    first_allowed: int = 0
    """The lowest fragment that it may move to"""
    has_own_text: bool = False
    """Whether no other peer can read its text, for which it needs fragment 0"""
    text_share: float = 0.0
    """The share of the run that would become unreadable if it gave up fragment 0"""


class PlacementSnapshot:
    """All holders at one moment. Construction takes O(holders), and each method at most a few milliseconds.

    `like`: an earlier snapshot, whose results are reused if only claims have changed."""

    def __init__(
        self, holders: Iterable[PlacedPeer], fragments: FragmentCosts, *, like: PlacementSnapshot | None = None
    ) -> None:
        self.fragments = fragments
        sound = [holder for holder in holders if _is_sound(holder, len(fragments))]
        self.peers = sorted(sound, key=lambda holder: holder.peer_id)
        self.claims = {holder.peer_id: holder.claim for holder in self.peers if holder.claim is not None}
        key = [(holder.peer_id, holder.serving, holder.target, holder.speed) for holder in self.peers]
        known = like._places if like is not None and like.fragments == fragments else None
        self._places: _Places = known if known is not None and known.key == key else _Places(key, fragments)

    def __len__(self) -> int:
        return len(self.peers)

    def placement_values(self, me: PlacedPeer, options: Ints, *, serving: bool = False) -> Floats:
        """(K,) value of the swarm with this peer at each of `options` (K, 2), and the others at their targets or, with
        `serving`, at the stages that they serve now. An option may be empty."""
        return self._places.worths(me, options, serving=serving)

    def throughputs(self, me: PlacedPeer, options: Ints, speeds: Floats) -> Floats:
        """(K,) rate of the slowest fragment with this peer at each of `options` (K, 2), where it has `speeds` (K,)."""
        slowest: Floats = self._places.rates(me, options, speeds[:, None], sweeps=FIRST_SWEEPS)[0].min(axis=1)
        return slowest

    def gaps(self, me: PlacedPeer) -> Bools:
        """(F,) which fragments no peer, `me` included, serves or is loading."""
        places = self._places
        if places.least_count > 0:  # the usual case, which needs no comparison
            return places.no_gaps
        others = places.others(me)
        count = _count(places.serving[others], len(self.fragments)) + _count(places.target[others], len(self.fragments))
        gaps: Bools = count == 0
        for first, end in (me.serving, me.target):
            gaps[first:end] = False
        return gaps

    def pipeline_gaps(self, me: PlacedPeer) -> Bools:
        """(F,) which fragments no other peer serves or is loading, apart from peers with the whole model."""
        places = self._places
        num_fragments = len(self.fragments)
        stages = places.others(me) & (places.target[:, 1] - places.target[:, 0] < num_fragments)
        gaps: Bools = _count(places.serving[stages], num_fragments) + _count(places.target[stages], num_fragments) == 0
        return gaps

    def served_rates(self, me: PlacedPeer) -> Floats:
        """(F,) microbatches per second that the other peers can compute for each fragment now, if each divides its time
        equally over its stage."""
        places = self._places
        others = places.others(me)
        first, end = places.serving[others].T
        own = np.zeros((1, len(self.fragments)))
        stages = stages_of(first, end, places.speed[others], num_fragments=len(self.fragments))
        rates: Floats = fair_rates(stages, places.work, own=own, own_speed=0.0, prices=places.work, sweeps=0)[0][0]
        return rates


class _Places:
    """The stages of all peers as arrays, and a cache of the results."""

    def __init__(self, key: list[tuple[str, StageSpan, StageSpan, float]], fragments: FragmentCosts) -> None:
        self.key = key
        self.work = np.array(fragments.work)
        self.serving = np.array([row[1] for row in key], dtype=np.int64).reshape(-1, 2)
        self.target = np.array([row[2] for row in key], dtype=np.int64).reshape(-1, 2)
        self.speed = np.array([row[3] for row in key], dtype=np.float64)
        self.least_count = int((_count(self.serving, len(self.work)) + _count(self.target, len(self.work))).min())
        if key:
            self.speed = np.minimum(self.speed, SPEED_CAP * np.median(self.speed))
        self.no_gaps: Bools = np.zeros(len(self.work), dtype=np.bool_)
        self._row = {row[0]: index for index, row in enumerate(key)}
        self._prices: dict[bool, Floats] = {}
        self._known: dict[tuple[object, ...], Floats] = {}

    def others(self, me: PlacedPeer) -> Bools:
        kept = np.ones(len(self.key), dtype=bool)
        if me.peer_id in self._row:
            kept[self._row[me.peer_id]] = False
        return kept

    def worths(self, me: PlacedPeer, options: Ints, *, serving: bool) -> Floats:
        asked = (me.peer_id, me.speed, serving, options.tobytes())
        if asked not in self._known:
            rates, largest, _ = self.rates(me, options, me.speed, sweeps=SWEEPS, serving=serving)
            first, end = (self.serving if serving else self.target).T
            scale = (self.speed[self.others(me) & (end > first)].sum() + me.speed) / self.work.sum()
            self._known[asked] = placement_value(rates, largest, self.work, scale=float(scale))
        return self._known[asked]

    def rates(
        self, me: PlacedPeer, options: Ints, speed: float | Floats, *, sweeps: int, serving: bool = False
    ) -> tuple[Floats, Floats, Floats]:
        """`fair_rates` with this peer at each of the options."""
        others = self.others(me)
        num_fragments = len(self.work)
        first, end = (self.serving if serving else self.target)[others].T
        stages = stages_of(first, end, self.speed[others], num_fragments=num_fragments)
        own = masks_of(options[:, 0], options[:, 1], num_fragments)
        return fair_rates(stages, self.work, own=own, own_speed=speed, prices=self._prices_of(serving), sweeps=sweeps)

    def _prices_of(self, serving: bool) -> Floats:
        if serving not in self._prices:
            first, end = (self.serving if serving else self.target).T
            stages = stages_of(first, end, self.speed, num_fragments=len(self.work))
            nobody = np.zeros((1, len(self.work)))
            _, _, prices = fair_rates(
                stages, self.work, own=nobody, own_speed=0.0, prices=self.work, sweeps=FIRST_SWEEPS
            )
            self._prices[serving] = prices[0]
        return self._prices[serving]


def longest_stages(stages: Collection[StageSpan]) -> list[StageSpan]:
    """The stages that cannot be extended by a fragment at either end, in order."""
    return sorted((a, b) for a, b in stages if (a - 1, b) not in stages and (a, b + 1) not in stages)


def contains(outer: StageSpan, inner: StageSpan) -> bool:
    return outer[0] <= inner[0] and inner[1] <= outer[1]


def _is_sound(holder: PlacedPeer, num_fragments: int) -> bool:
    stages = [holder.serving, holder.target, *([holder.claim.stage] if holder.claim is not None else [])]
    return 0 < holder.speed < math.inf and all(0 <= first <= end <= num_fragments for first, end in stages)


def _count(stages: Ints, num_fragments: int) -> Ints:
    """(F,) how many of these stages (n, 2) contain each fragment."""
    change = np.zeros(num_fragments + 1, dtype=np.int64)
    filled = stages[stages[:, 1] > stages[:, 0]]
    np.add.at(change, filled[:, 0], 1)
    np.add.at(change, filled[:, 1], -1)
    count: Ints = np.cumsum(change)[:-1]
    return count
