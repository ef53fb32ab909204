"""Placement rules behind one interface: ours (swarm/placement), Petals', SWARM's, and never moving.

The others are reimplemented from their descriptions and code. Petals' `block_selection` takes the lexicographically
poorest window, and moves every 0 to 240 s if rebalancing would raise the lowest throughput by more than a third. SWARM
(arXiv 2301.11913) has equal stages, and moves a peer from the richest to the poorest every 300 s; the paper does not
say which, so here it is the slowest. With both, a moving peer stops serving until it has loaded its new stage.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np

from swarm.placement import placement
from swarm.placement.placement import PlacementAction, PlacementState
from swarm.placement.placement_snapshot import (
    NO_STAGE,
    Claim,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
)

HEARTBEAT_S = 5.0
PETALS_QUALITY = 0.75
PETALS_CHECK_S = 240.0
PETALS_SETTLES = 50
"""Cap on the sweeps of Petals' simulation, which may not converge"""
SWARM_STAGES = 8
SWARM_CHECK_S = 300.0


@dataclass(frozen=True)
class Step:
    """What a rule answers."""

    state: Any
    again_s: float
    """when to ask again"""
    target: StageSpan | None = None
    """go there now"""
    claim: Claim | None = None
    heals: bool = False


class Rule(Protocol):
    name: str
    breaks: bool
    """stops serving while it loads, and serves a stage only when all of it is there"""

    def join(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> StageSpan: ...

    def step(
        self,
        snapshot: PlacementSnapshot,
        me: PlacedPeer,
        state: Any,
        *,
        now_s: float,
        load_s: float,
        rng: np.random.Generator,
    ) -> Step: ...


class Ours:
    name = "ours"
    breaks = False

    def join(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> StageSpan:
        return placement.choose_stage(snapshot, me)

    def step(
        self,
        snapshot: PlacementSnapshot,
        me: PlacedPeer,
        state: Any,
        *,
        now_s: float,
        load_s: float,
        rng: np.random.Generator,
    ) -> Step:
        memory = state or PlacementState(moved_at_s=now_s)
        decision = placement.decide(snapshot, me, memory, now_s=now_s, load_s=load_s)
        if decision.act is PlacementAction.GO:
            assert decision.claim is not None
            return Step(decision.memory, HEARTBEAT_S, decision.claim.stage, heals=decision.claim.heals)
        return Step(decision.memory, HEARTBEAT_S, claim=decision.claim)


class Never(Ours):
    """Newcomers are placed and grow as in our rule, but no peer moves."""

    name = "never move"

    def step(
        self,
        snapshot: PlacementSnapshot,
        me: PlacedPeer,
        state: Any,
        *,
        now_s: float,
        load_s: float,
        rng: np.random.Generator,
    ) -> Step:
        return Step(state, float("inf"))


class NeverGrow(Never):
    """Like `Never`, and a newcomer serves only once it has all of its stage."""

    name = "never move, serve when complete"
    breaks = True


class Petals:
    name = "Petals' rule"
    breaks = True

    def join(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> StageSpan:
        totals = _totals(snapshot.peers, len(snapshot.fragments))
        return _poorest(totals, _longest(me))

    def step(
        self,
        snapshot: PlacementSnapshot,
        me: PlacedPeer,
        state: Any,
        *,
        now_s: float,
        load_s: float,
        rng: np.random.Generator,
    ) -> Step:
        again_s = float(rng.uniform(0, PETALS_CHECK_S))
        if state is None or me.serving == NO_STAGE:  # it looks again only when it serves
            return Step(True, again_s)
        target = self.elsewhere(snapshot, me, rng)
        return Step(True, again_s, target)

    def elsewhere(self, snapshot: PlacementSnapshot, me: PlacedPeer, rng: np.random.Generator) -> StageSpan | None:
        others = [holder for holder in snapshot.peers if holder.peer_id != me.peer_id]
        totals = _totals([*others, me], len(snapshot.fragments))
        least = totals.min()
        totals[slice(*me.target)] -= _petals_speed(me)
        if least > 1e-3 and totals.min() <= 1e-9:
            return None  # nobody else serves some of it
        mine = _poorest(totals, me.target[1] - me.target[0])
        if mine == me.target:
            return None
        totals[slice(*mine)] += _petals_speed(me)
        reached = _settled(totals, [*others, replace(me, target=mine)], rng)
        return mine if reached > 1e-3 and least / reached < PETALS_QUALITY - 1e-3 else None


class FixedStages:
    name = "SWARM's rule"
    breaks = True

    def join(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> StageSpan:
        length = len(snapshot.fragments) // SWARM_STAGES
        if (0, length) not in me.stages:
            return NO_STAGE  # a stage does not fit: shut out
        poorest = int(self._totals(snapshot, length).argmin())
        return poorest * length, (poorest + 1) * length

    def step(
        self,
        snapshot: PlacementSnapshot,
        me: PlacedPeer,
        state: Any,
        *,
        now_s: float,
        load_s: float,
        rng: np.random.Generator,
    ) -> Step:
        again_s = SWARM_CHECK_S - now_s % SWARM_CHECK_S  # everybody at the same time
        if state is None or me.serving == NO_STAGE:
            return Step(True, again_s)
        length = len(snapshot.fragments) // SWARM_STAGES
        totals = self._totals(snapshot, length)
        richest, poorest = int(totals.argmax()), int(totals.argmin())
        there = [h for h in snapshot.peers if h.target[0] == richest * length and h.serving == h.target]
        slowest = min(there, key=lambda holder: (holder.speed, holder.peer_id), default=None)
        if slowest is None or slowest.peer_id != me.peer_id or len(there) < 2 or richest == poorest:
            return Step(True, again_s)
        return Step(True, again_s, (poorest * length, (poorest + 1) * length))

    def _totals(self, snapshot: PlacementSnapshot, length: int) -> np.ndarray:
        totals = np.zeros(SWARM_STAGES)
        for holder in snapshot.peers:
            if holder.target != NO_STAGE:
                totals[holder.target[0] // length] += holder.speed
        return totals


RULES: dict[str, Rule] = {
    "ours": Ours(),
    "never": Never(),
    "never-grow": NeverGrow(),
    "petals": Petals(),
    "swarm": FixedStages(),
}


def _longest(me: PlacedPeer) -> int:
    """Petals' number of blocks: as many as fit; its blocks are equal."""
    return max(end - first for first, end in me.stages)


def _petals_speed(holder: PlacedPeer) -> float:
    """Requests/s through a stage: on average they use half of it."""
    return holder.speed / ((holder.target[1] - holder.target[0] + 1) / 2)


def _totals(holders: list[PlacedPeer], num_fragments: int) -> np.ndarray:
    totals = np.zeros(num_fragments)
    for holder in holders:
        if holder.target != NO_STAGE:
            totals[slice(*holder.target)] += _petals_speed(holder)
    return totals


def _poorest(totals: np.ndarray, length: int) -> StageSpan:
    """The window whose sorted throughputs are lexicographically smallest."""
    sorted_windows = np.sort(np.lib.stride_tricks.sliding_window_view(totals, length), axis=1)
    first = int(np.lexsort(sorted_windows.T[::-1])[0])
    return first, first + length


def _settled(totals: np.ndarray, holders: list[PlacedPeer], rng: np.random.Generator) -> float:
    """The lowest throughput after all peers have repeatedly moved to their preferred window."""
    places = [(holder.target, _petals_speed(holder)) for holder in holders if holder.target != NO_STAGE]
    for _ in range(PETALS_SETTLES):
        moved = False
        for index in rng.permutation(len(places)):
            place, speed = places[index]
            totals[slice(*place)] -= speed * 1.001
            best = _poorest(totals, place[1] - place[0])
            totals[slice(*place)] += speed * 0.001
            totals[slice(*best)] += speed
            moved |= best != place
            places[index] = best, speed
        if not moved:
            break
    return float(totals.min())
