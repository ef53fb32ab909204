"""Decides which fragments a peer holds, and when it moves to others. Every peer runs this rule for itself.

There is no coordinator: each peer decides from the statuses of all. A newcomer fills gaps, or lengthens the pipeline
beside whole peers, or else takes the stage that raises the swarm's `placement_value` (throughput.py)
most. Later a peer extends its stage if it is faster than its neighbors, and moves when that lengthens the pipeline, or
when another stage would gain enough to pay for the download. One peer moves at a time:

- A move must be the best one in two decisions in a row. The figures are noisy, and needless moves cost downloads
  (Petals reloads the very same blocks, its issue 389).
- Then the peer claims the move in its status. After `CLAIM_S`, when all others have read it, it checks again and moves
  only if no other peer claims a larger gain. Otherwise all would move to the same gap (Petals waits for a random time).
- Fragments that no peer holds come first: one decision is enough, there is no cooldown after the last move, and a claim
  lasts `HEAL_S`, or `LOST_HEAL_S` if their holder is known to have ended (absences.py).

The gain of a move is compared with the speed of the peer that moves, not of the swarm. So the same share of a peer's
work pays for its download in a swarm of ten and of ten thousand peers. The old stage is served until the new one is
ready: stage_transition.py.

In a simulation of 16 peers that stay for an hour each, this rule reached an efficiency of 0.90, Petals' 0.77 and
SWARM's 0.29.

All functions are pure: a snapshot, the peer's own place and state, and the time go in, and a decision comes out.

While some fragments have no holder, peers cover the model without loading any in vain.
The ends of the model are taken first, because the embedding and the LM head make them the largest fragments, and the
remaining gap stays contiguous. A newcomer does not know who will follow, so it assumes machines like its own and takes
an equal share, which leaves it memory for a faster mode. If the others turn out to be smaller, it extends its stage.

Beside peers with the whole model, the stages form a pipeline of their own. It grows from the first fragment on, since
whole peers send no microbatches, but can compute the rest of one.
"""

import hashlib
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, replace
from enum import Enum

import numpy as np

from swarm.pipeline.placement.absences import Absences
from swarm.pipeline.placement.placement_snapshot import (
    NO_STAGE,
    Claim,
    FragmentCosts,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
    contains,
    longest_stages,
)
from swarm.pipeline.placement.throughput import Bools, Floats, Ints

DECISION_INTERVAL_S = 60.0
"""How often a peer considers moving, in swarms of up to `SMALL_SWARM_PEERS`"""
SMALL_SWARM_PEERS = 256
MAX_DECISION_INTERVAL_S = 600.0
"""The longest interval: in large swarms one peer matters less, and more peers consider a move"""
CLAIM_S = 10.0
"""After two refreshes, a claim has reached all peers"""
HEAL_S = 4.0
"""A little over two heartbeats, because nothing can be trained while a fragment has no holder"""
LOST_HEAL_S = 0.5
"""All peers notice the end of a process together, so their claims only have to cross the network"""
PATIENCE_S = 60.0
"""How long a better claim is respected, so that a peer that claims and never moves does not stop the others"""
REST_S = 300.0
"""The minimum time between two moves of a peer"""
PEERS_PER_MOVER = 64
"""One peer in this many may move at the same time"""
MIN_GAIN = 1.0
"""A move must gain the swarm at least this many times the speed of the peer that moves. That is not much: in an
unbalanced swarm one more peer at the bottleneck lets many others work. Lower limits (0.3 and 0.6) give up to twice as
many moves and no more speed"""
MAX_GAIN = 1e9
"""The most that a status can claim. A gain is infinite where the swarm cannot train at all yet"""
MIN_EXTENSION_SPEEDUP, EXTENSION_TOLERANCE = 1.25, 0.95
"""A stage is extended if that speeds up the swarm by the first factor, and only until it has this share of the best"""
LOAD_GAIN_PER_S = 0.5 / 1800
"""The additional gain that a move needs per second of loading, in the unit of `MIN_GAIN`"""


@dataclass(frozen=True)
class PlacementState:
    """What a peer remembers between two decisions."""

    moved_at_s: float = float("-inf")
    looked_at_s: float = float("-inf")
    wanted: StageSpan | None = None
    """The stage that the last decision found worth moving to"""
    claim: Claim | None = None
    claimed_at_s: float = 0.0
    ahead: tuple[tuple[str, float], ...] = ()
    """(peer that claims a larger gain, since when it does)"""


class PlacementAction(Enum):
    STAY = "stay"
    CLAIM = "claim"
    """Publish `PlacementDecision.claim`, and decide again soon"""
    GO = "go"
    """Move to the claim's stage now, and withdraw the claim"""


@dataclass(frozen=True)
class PlacementDecision:
    act: PlacementAction
    memory: PlacementState
    claim: Claim | None = None
    """The claim to publish, or None to withdraw it"""


def choose_stage(snapshot: PlacementSnapshot, me: PlacedPeer, *, previous: StageSpan = NO_STAGE) -> StageSpan:
    """The stage for a newcomer, which can hold at least one fragment. Ties are broken by the hash of its peer id.
    `previous`: its stage before a restart. It keeps that if it fills a gap, since no other peer may have its state."""
    gaps = snapshot.gaps(me)
    if previous in me.stages and gaps[slice(*previous)].any():
        return previous
    stages = _allowed(me) or longest_stages(me.stages)
    if me.has_own_text and (gaps[0] or not gaps.any()):
        stages = [stage for stage in stages if stage[0] == 0] or stages
    if gaps.any():
        options = np.array(best_covering(gaps, stages))
    else:
        options = np.array(longest_pipeline(snapshot.pipeline_gaps(me), stages))
    longest = _stage(options, _best(snapshot.placement_values(me, options), options, me.peer_id))
    return equal_share(longest, gaps, me.stages, snapshot.fragments)


def decide(
    snapshot: PlacementSnapshot,
    me: PlacedPeer,
    memory: PlacementState,
    *,
    now_s: float,
    load_s: float,
    absences: Absences | None = None,
) -> PlacementDecision:
    """Decide whether this peer moves. Call it every one or two heartbeats; most calls are quick.

    `load_s`: the time that this peer needs to load one fragment; `now_s`: a monotonic clock.
    """
    gaps = snapshot.gaps(me)
    absences = absences or Absences()
    missing = set(np.flatnonzero(gaps).tolist())
    if missing:
        claim = None if missing & absences.awaited else _healing(snapshot, me, gaps)
    elif memory.claim is not None and not memory.claim.heals:
        claim = _lengthening(snapshot, me) or _extension(snapshot, me) or _gainful(snapshot, me, load_s=load_s)
        if claim is not None and claim.stage != memory.claim.stage:
            claim = None
    else:
        if now_s - max(memory.moved_at_s, memory.looked_at_s) < decision_interval_s(len(snapshot)):
            return PlacementDecision(
                PlacementAction.STAY, memory if memory.claim is None else replace(memory, claim=None)
            )
        memory = replace(memory, looked_at_s=now_s, claim=None)
        if now_s - memory.moved_at_s < REST_S:
            return PlacementDecision(PlacementAction.STAY, memory)
        claim = _lengthening(snapshot, me) or _extension(snapshot, me) or _gainful(snapshot, me, load_s=load_s)
        wanted = claim.stage if claim is not None else None
        if wanted is None or wanted != memory.wanted:
            return PlacementDecision(PlacementAction.STAY, replace(memory, wanted=wanted))
    if claim is None:
        return PlacementDecision(PlacementAction.STAY, replace(memory, claim=None, wanted=None, ahead=()))
    claim_s = HEAL_S if claim.heals else CLAIM_S
    gives_up_text = me.text_share and claim.stage[0] > 0  # then a peer that notices the loss later should go first
    if claim.heals and missing <= absences.lost and not gives_up_text:
        claim_s = LOST_HEAL_S
    return _pursue(snapshot, me, memory, claim, now_s=now_s, claim_s=claim_s)


def _pursue(
    snapshot: PlacementSnapshot, me: PlacedPeer, memory: PlacementState, claim: Claim, *, now_s: float, claim_s: float
) -> PlacementDecision:
    """Claim the move, carry it out after `claim_s`, or yield to a peer that claims a larger gain."""
    if memory.claim is not None and (memory.claim.stage, memory.claim.heals) == (claim.stage, claim.heals):
        claim = memory.claim  # all must compare the same gains, or two peers could each find their own the larger
    seen_s = dict(memory.ahead)
    mine = _rank(me.peer_id, claim)
    ahead = tuple(
        (peer_id, seen_s.get(peer_id, now_s))
        for peer_id, other in snapshot.claims.items()
        if peer_id != me.peer_id and _rank(peer_id, other) > mine
    )
    memory = replace(memory, ahead=ahead)
    movers = 1 if claim.heals else 1 + len(snapshot) // PEERS_PER_MOVER
    if sum(now_s - since_s < PATIENCE_S for _, since_s in ahead) >= movers:
        return PlacementDecision(PlacementAction.STAY, replace(memory, claim=None))
    if claim != memory.claim:
        return PlacementDecision(PlacementAction.CLAIM, replace(memory, claim=claim, claimed_at_s=now_s), claim)
    if now_s - memory.claimed_at_s < claim_s:
        return PlacementDecision(PlacementAction.CLAIM, memory, claim)
    return PlacementDecision(PlacementAction.GO, PlacementState(moved_at_s=now_s, looked_at_s=now_s), claim)


def decision_interval_s(num_peers: int) -> float:
    """Time between two decisions whether to move."""
    return min(MAX_DECISION_INTERVAL_S, DECISION_INTERVAL_S * max(1.0, num_peers / SMALL_SWARM_PEERS))


def _healing(snapshot: PlacementSnapshot, me: PlacedPeer, gaps: Bools) -> Claim | None:
    """The stage that fills the gaps best, and keeps all fragments that only this peer holds. A peer that would
    give up its text claims a gain below 1, so that peers without a text, or with a smaller one, move instead."""
    uncovered = gaps | snapshot.gaps(replace(me, serving=NO_STAGE, target=NO_STAGE))
    only_here = uncovered & ~gaps
    keeping = [stage for stage in _allowed(me) if not gaps_after(only_here, stage).any()]
    if me.text_share:
        keeping = [stage for stage in keeping if stage[0] == 0 and not gaps_after(gaps, stage).any()] or keeping
    # a peer that cannot reach a gap still extends its stage, so that its neighbor can move toward the gap
    stages = best_covering(gaps, (stage for stage in keeping if gaps[slice(*stage)].any()))
    stages = stages or [stage for stage in keeping if contains(stage, me.target) and stage != me.target]
    if not stages:
        return None
    options, worths, before = _prospects(snapshot, me, stages)
    best = _best(worths, options, me.peer_id)
    stage = _stage(options, best)
    if only_here.any() and not gaps_after(gaps, stage).any():
        first, end = equal_share(stage, uncovered, me.stages, snapshot.fragments)
        stage = max(stage[0], min(first, me.target[0])), min(stage[1], max(end, me.target[1]))
    elif only_here.any() and _expects_more_peers(snapshot, me):
        return None
    if me.text_share and stage[0] > 0:
        return Claim(stage, (1 - me.text_share) / 2, heals=True)
    return Claim(stage, float(worths[best] / before), heals=True)


def _expects_more_peers(snapshot: PlacementSnapshot, me: PlacedPeer) -> bool:
    """Whether the swarm has fewer holders than the model would need if all were like this peer."""
    holders = {peer.peer_id for peer in snapshot.peers if peer.target != NO_STAGE} | {me.peer_id}
    return len(holders) < peers_needed(np.ones(len(snapshot.fragments), dtype=bool), me.stages) < math.inf


def _lengthening(snapshot: PlacementSnapshot, me: PlacedPeer) -> Claim | None:
    """The stage with which the pipeline beside whole peers gets longest, if it gets longer.

    The swarm's value does not show this gain, since it treats whole peers like stages and knows nothing of standby."""
    if me.has_own_text:
        return None
    gaps = snapshot.pipeline_gaps(me)
    stage = longest_pipeline(gaps, _allowed(me) or [me.target])[-1]
    added = pipeline_length(gaps, stage) - pipeline_length(gaps, me.target)
    return Claim(stage, MIN_GAIN * added) if added > 0 else None


def _extension(snapshot: PlacementSnapshot, me: PlacedPeer) -> Claim | None:
    """The shortest stage around the present one with which this peer relieves slower neighbors."""
    if me.target not in me.stages:
        return None
    first_allowed = min(me.first_allowed, me.target[0])
    stages = [stage for stage in me.stages if contains(stage, me.target) and stage[0] >= first_allowed]
    stages.sort(key=lambda stage: stage[1] - stage[0])
    speeds = np.array([me.speed * me.stages[stage] / me.stages[me.target] for stage in stages])
    rates = snapshot.throughputs(me, np.array(stages), speeds)
    if rates.max() <= MIN_EXTENSION_SPEEDUP * rates[0]:
        return None
    best = int(np.argmax(rates >= EXTENSION_TOLERANCE * rates.max()))
    return Claim(stages[best], float(rates[best] - rates[0]) * sum(snapshot.fragments.work) / me.speed)


def _gainful(snapshot: PlacementSnapshot, me: PlacedPeer, *, load_s: float) -> Claim | None:
    """The stage with the largest gain after the cost of loading it, if that is enough."""
    if me.has_own_text and me.target[0] == 0:
        return None
    if me.has_own_text and (claim := _return_to_text(snapshot, me)):
        return claim
    stages = longest_pipeline(snapshot.pipeline_gaps(me), _allowed(me) or [me.target])
    options, worths, before = _prospects(snapshot, me, stages)
    overlap = np.minimum(options[:, 1], me.target[1]) - np.maximum(options[:, 0], me.target[0])
    missing = options[:, 1] - options[:, 0] - np.maximum(overlap, 0)
    gains = (worths - before) * sum(snapshot.fragments.work) / me.speed - LOAD_GAIN_PER_S * load_s * missing
    best = _best(gains, options, me.peer_id)
    if gains[best] < MIN_GAIN or _stage(options, best) == me.target:
        return None
    return Claim(_stage(options, best), float(gains[best]))


def _return_to_text(snapshot: PlacementSnapshot, me: PlacedPeer) -> Claim | None:
    """Only a stage with fragment 0 reads text. A peer that has filled a gap elsewhere takes one once it is replaced."""
    settled = [peer.target for peer in snapshot.peers if peer.peer_id != me.peer_id and peer.serving == peer.target]
    needed = set(range(*me.target)).difference(*(range(*stage) for stage in settled))
    return next((Claim(one, MIN_GAIN) for one in _allowed(me) if one[0] == 0 and needed <= set(range(*one))), None)


def _allowed(me: PlacedPeer) -> list[StageSpan]:
    """The stages that fill the peer's memory and that it may move to."""
    return longest_stages({stage for stage in me.stages if stage[0] >= me.first_allowed})


def _prospects(snapshot: PlacementSnapshot, me: PlacedPeer, stages: list[StageSpan]) -> tuple[Ints, Floats, float]:
    """(the stages as an array, the swarm's value with each, its value now)"""
    options = np.array([*stages, me.target], dtype=np.int64)
    worths = snapshot.placement_values(me, options)
    return options[:-1], worths[:-1], float(worths[-1])


def _best(values: Floats, options: Ints, peer_id: str) -> int:
    top = float(values.max())
    equal = np.flatnonzero(values >= top - 1e-9 * abs(top)).tolist()
    return int(min(equal, key=lambda index: _hash(f"{peer_id}/{options[index, 0]}")))


def _stage(options: Ints, index: int) -> StageSpan:
    return int(options[index, 0]), int(options[index, 1])


def _rank(peer_id: str, claim: Claim) -> tuple[bool, float, bytes]:
    return claim.heals, min(claim.gain, MAX_GAIN), _hash(peer_id)


def _hash(text: str) -> bytes:
    return hashlib.sha256(text.encode()).digest()


def gaps_after(gaps: Bools, stage: StageSpan) -> Bools:
    left = gaps.copy()
    left[slice(*stage)] = False
    return left


def best_covering(gaps: Bools, stages: Iterable[StageSpan]) -> list[StageSpan]:
    """The stages that leave the gaps which are easiest for other peers to fill."""
    costs = {stage: (*_shape(left := gaps_after(gaps, stage)), int(left.sum())) for stage in stages}
    least = min(costs.values(), default=None)
    return [stage for stage, cost in costs.items() if cost == least]


def pipeline_length(gaps: Bools, stage: StageSpan) -> int:
    """The number of fragments before the first gap that `stage` leaves."""
    return int(min(np.flatnonzero(gaps_after(gaps, stage)), default=len(gaps)))


def longest_pipeline(gaps: Bools, stages: Iterable[StageSpan]) -> list[StageSpan]:
    """The stages with which a microbatch gets furthest before it meets a gap."""
    lengths = {stage: pipeline_length(gaps, stage) for stage in stages}
    longest = max(lengths.values())
    return [stage for stage, length in lengths.items() if length == longest]


def peers_needed(gaps: Bools, stages: Collection[StageSpan]) -> float:
    """The fewest peers that fill the gaps if each can hold one of `stages`; infinite if a fragment fits none."""
    count = covered = 0
    for gap in np.flatnonzero(gaps).tolist():
        if gap >= covered:
            count += 1
            covered = max((end for first, end in stages if first <= gap), default=0)
        if gap >= covered:
            return math.inf
    return count


def equal_share(longest: StageSpan, gaps: Bools, stages: Collection[StageSpan], fragments: FragmentCosts) -> StageSpan:
    """The part of `longest` that is closest to an equal share of the gaps' work, and needs no additional peer."""
    left = gaps_after(gaps, longest)
    peers = peers_needed(gaps, stages)
    if not gaps[slice(*longest)].any() or peers == math.inf:
        return longest
    work = np.array(fragments.work) * gaps
    others = peers_needed(left, stages)

    def suffices(stage: StageSpan) -> bool:
        rest = gaps_after(gaps, stage)
        return _shape(rest) == _shape(left) and peers_needed(rest, stages) == others

    parts = [stage for stage in stages if contains(longest, stage) and gaps[stage[0]] and gaps[stage[1] - 1]]
    return min(filter(suffices, parts), key=lambda stage: abs(work[slice(*stage)].sum() - work.sum() / peers))


def _shape(gaps: Bools) -> tuple[bool, bool, int]:
    """Whether the first and the last fragment are missing, and the number of separate gaps."""
    return bool(gaps[0]), bool(gaps[-1]), int(gaps[0]) + int((gaps[1:] & ~gaps[:-1]).sum())
