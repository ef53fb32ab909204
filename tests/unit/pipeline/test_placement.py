"""Where newcomers go, when peers move, and that they do it one at a time, with snapshots that differ."""

import math
from collections.abc import Iterable
from dataclasses import dataclass, replace

import numpy as np
import pytest

from simulators.placement import stages_within
from swarm.pipeline.placement.absences import Absences
from swarm.pipeline.placement.placement import (
    CLAIM_S,
    DECISION_INTERVAL_S,
    HEAL_S,
    LOST_HEAL_S,
    MAX_DECISION_INTERVAL_S,
    MAX_GAIN,
    PATIENCE_S,
    PEERS_PER_MOVER,
    REST_S,
    PlacementAction,
    PlacementDecision,
    PlacementState,
    choose_stage,
    decide,
    decision_interval_s,
)
from swarm.pipeline.placement.placement_snapshot import (
    NO_STAGE,
    Claim,
    FragmentCosts,
    PlacedPeer,
    PlacementSnapshot,
    StageSpan,
)

EIGHT = FragmentCosts((1.0,) * 8)
LATE_S = 10_000.0


def holder(name: str, stage: StageSpan, *, speed: float = 1.0) -> PlacedPeer:
    return PlacedPeer(name, stage, stage, stages_within(stage[1] - stage[0], (1,) * 8), speed)


def snapshot(*holders: PlacedPeer, fragments: FragmentCosts = EIGHT) -> PlacementSnapshot:
    return PlacementSnapshot(holders, fragments)


def joiner(name: str = "new", *, room: int, speed: float = 1.0, sizes=(1,) * 8) -> PlacedPeer:
    return PlacedPeer(name, NO_STAGE, NO_STAGE, stages_within(room, sizes), speed)


# ---- where a newcomer goes ----


@pytest.mark.parametrize("name", "abcdef")
def test_a_peer_with_its_own_text_takes_fragment_0_unless_it_has_to_fill_a_gap(name: str) -> None:
    me = replace(joiner(name, room=4), has_own_text=True)
    first, last = (replace(joiner(str(stage), room=4), target=stage) for stage in ((0, 4), (4, 8)))
    stages = [choose_stage(snapshot(*others), me) for others in ([], [first], [first, last])]
    assert stages == [(0, 4), (4, 8), (0, 4)]


def test_the_first_peer_takes_what_fits_and_the_next_ones_what_is_left() -> None:
    first = joiner("a", room=4)
    stage = choose_stage(snapshot(), first)
    assert stage[1] - stage[0] == 4
    known = [replace(first, target=stage)]
    for name in "bc":
        one = joiner(name, room=4)
        known.append(replace(one, target=choose_stage(snapshot(*known), one)))
    held = {fragment for one in known for fragment in range(*one.target)}
    assert held == set(range(8))


def test_beside_whole_peers_only_a_first_stage_has_work() -> None:
    whole, first = holder("a", (0, 8)), holder("b", (0, 4))
    assert {choose_stage(snapshot(whole), joiner(name, room=4)) for name in "cdefghij"} == {(0, 4)}
    assert choose_stage(snapshot(whole, first), joiner(room=4)) == (4, 8)


def test_peer_with_enough_memory_holds_everything() -> None:
    assert choose_stage(snapshot(), joiner(room=100)) == (0, 8)


def test_newcomer_takes_the_slowest_stage() -> None:
    known = snapshot(holder("a", (0, 4), speed=8), holder("b", (4, 8), speed=2), holder("c", (0, 8), speed=1))
    assert choose_stage(known, joiner(room=4)) == (4, 8)


def test_fragments_on_one_peer_are_worth_a_second_holder() -> None:
    """All rates are equal: two halves of 4, one by one peer, the other by two."""
    known = snapshot(holder("a", (0, 4), speed=4), holder("b", (4, 8), speed=2), holder("c", (4, 8), speed=2))
    assert choose_stage(known, joiner(room=4, speed=0.5)) == (0, 4)


def test_a_gap_comes_first_however_poor_the_rest_is() -> None:
    known = snapshot(holder("a", (0, 3), speed=0.01), holder("b", (3, 7), speed=9))
    stage = choose_stage(known, joiner(room=2, speed=0.1))
    assert stage == (7, 8)


def test_equal_choices_differ_by_peer_and_are_the_same_each_time() -> None:
    covered = snapshot(*(holder(str(index), (index, index + 1)) for index in range(8)))
    chosen = {name: choose_stage(covered, joiner(name, room=2)) for name in "abcdefghijkl"}
    assert chosen == {name: choose_stage(covered, joiner(name, room=2)) for name in "abcdefghijkl"}
    assert len(set(chosen.values())) > 2


def test_the_order_of_entries_does_not_matter() -> None:
    rng = np.random.default_rng(0)
    holders = [holder(str(i), (i % 5, i % 5 + 3), speed=float(rng.uniform(1, 9))) for i in range(9)]
    assert choose_stage(snapshot(*holders), joiner(room=2)) == choose_stage(snapshot(*holders[::-1]), joiner(room=2))


def test_fragments_of_different_sizes_fill_memory_as_they_fit() -> None:
    """The first holds the embedding, the last the head."""
    uneven = FragmentCosts((1.0, 1.0, 1.0, 1.0, 2.0))
    known = snapshot(holder("a", (0, 3)), fragments=uneven)
    assert choose_stage(known, joiner(room=40, sizes=(30, 10, 10, 10, 25))) == (3, 5)


def test_work_counts_not_the_number_of_fragments() -> None:
    heavy_end = FragmentCosts((1.0, 1.0, 1.0, 5.0))
    known = snapshot(holder("a", (0, 2), speed=2), holder("b", (2, 4), speed=2), fragments=heavy_end)
    assert choose_stage(known, joiner(room=1, sizes=(1,) * 4)) == (3, 4)


@pytest.mark.parametrize("work", [(), (1.0, 0.0)])
def test_invalid_fragment_costs_are_refused(work: tuple[float, ...]) -> None:
    with pytest.raises(ValueError, match="positive"):
        FragmentCosts(work)


# ---- whether it moves ----

CROWDED = [holder(f"crowd-{i}", (0, 4), speed=2) for i in range(5)]
LEAN = holder("lean", (4, 8), speed=1)
ME = CROWDED[0]


def asked(known: PlacementSnapshot, me: PlacedPeer, memory: PlacementState, now_s: float) -> PlacementDecision:
    return decide(known, me, memory, now_s=now_s, load_s=10.0)


def test_a_move_is_wanted_twice_then_claimed_then_done() -> None:
    known = snapshot(*CROWDED, LEAN)
    first = asked(known, ME, PlacementState(), LATE_S)
    assert first.act is PlacementAction.STAY and first.memory.wanted == (4, 8)
    soon = asked(known, ME, first.memory, LATE_S + DECISION_INTERVAL_S - 1)
    assert soon.act is PlacementAction.STAY and soon.claim is None
    second = asked(known, ME, soon.memory, LATE_S + DECISION_INTERVAL_S)
    assert second.act is PlacementAction.CLAIM and second.claim is not None and second.claim.stage == (4, 8)
    assert second.claim.gain > 1 and not second.claim.heals
    waits = asked(known, ME, second.memory, LATE_S + DECISION_INTERVAL_S + CLAIM_S - 1)
    assert waits.act is PlacementAction.CLAIM
    goes = asked(known, ME, waits.memory, LATE_S + DECISION_INTERVAL_S + CLAIM_S)
    assert goes.act is PlacementAction.GO and goes.claim == second.claim
    assert goes.memory == PlacementState(
        moved_at_s=LATE_S + DECISION_INTERVAL_S + CLAIM_S, looked_at_s=LATE_S + DECISION_INTERVAL_S + CLAIM_S
    )


def test_another_target_in_the_next_round_starts_again() -> None:
    first = asked(snapshot(*CROWDED, LEAN), ME, PlacementState(), LATE_S)
    other = snapshot(*CROWDED, holder("lean", (4, 6), speed=1), holder("rich", (6, 8), speed=50))
    second = asked(other, ME, first.memory, LATE_S + DECISION_INTERVAL_S)
    assert second.act is PlacementAction.STAY and second.memory.wanted != (4, 8)


def test_balanced_swarm_does_not_move() -> None:
    halves = [holder(f"{side}{i}", (side, side + 4), speed=2) for side in (0, 4) for i in range(3)]
    memory = PlacementState()
    for minute in range(5):
        decision = asked(snapshot(*halves), halves[0], memory, LATE_S + minute * DECISION_INTERVAL_S)
        assert decision.act is PlacementAction.STAY and decision.memory.wanted is None
        memory = decision.memory


def test_a_peer_that_has_just_moved_rests() -> None:
    memory = PlacementState(moved_at_s=LATE_S)
    decision = asked(snapshot(*CROWDED, LEAN), ME, memory, LATE_S + REST_S - 1)
    assert decision.act is PlacementAction.STAY and decision.memory.wanted is None
    assert asked(snapshot(*CROWDED, LEAN), ME, memory, LATE_S + REST_S).memory.wanted == (4, 8)


def test_a_slow_line_keeps_a_peer_where_it_is() -> None:
    known = snapshot(*CROWDED, LEAN)
    assert decide(known, ME, PlacementState(), now_s=LATE_S, load_s=10.0).memory.wanted == (4, 8)
    assert decide(known, ME, PlacementState(), now_s=LATE_S, load_s=1e5).memory.wanted is None


def test_whole_peer_never_moves() -> None:
    whole = holder("whole", (0, 8), speed=3)
    assert asked(snapshot(whole, holder("a", (0, 2))), whole, PlacementState(), LATE_S) == PlacementDecision(
        PlacementAction.STAY, PlacementState(looked_at_s=LATE_S)
    )


def test_a_better_claim_goes_first_and_an_equal_one_by_hash() -> None:
    memory = PlacementState(wanted=(4, 8))
    mine = asked(snapshot(*CROWDED, LEAN), ME, memory, LATE_S).claim
    assert mine is not None
    better = replace(CROWDED[1], claim=replace(mine, gain=mine.gain + 1))
    yields = asked(snapshot(ME, better, *CROWDED[2:], LEAN), ME, memory, LATE_S)
    assert yields.act is PlacementAction.STAY and yields.claim is None and yields.memory.ahead == (("crowd-1", LATE_S),)
    worse = replace(CROWDED[1], claim=replace(mine, gain=mine.gain / 2))
    assert asked(snapshot(ME, worse, *CROWDED[2:], LEAN), ME, memory, LATE_S).act is PlacementAction.CLAIM
    acts = set()
    for one, other in ((0, 1), (1, 0)):
        known = snapshot(replace(CROWDED[other], claim=mine), *(c for c in CROWDED if c != CROWDED[other]), LEAN)
        acts.add(asked(known, CROWDED[one], memory, LATE_S).act)
    assert acts == {PlacementAction.STAY, PlacementAction.CLAIM}


def test_a_claim_that_is_never_carried_out_does_not_hold_up_the_swarm() -> None:
    boast = replace(CROWDED[1], claim=Claim((4, 8), 1e9))
    known = snapshot(ME, boast, *CROWDED[2:], LEAN)
    memory, now_s, act = PlacementState(), LATE_S, PlacementAction.STAY
    while act is not PlacementAction.GO and now_s < LATE_S + 20 * DECISION_INTERVAL_S:
        decision = asked(known, ME, memory, now_s)
        memory, act, now_s = decision.memory, decision.act, now_s + 5
    assert act is PlacementAction.GO and now_s > LATE_S + PATIENCE_S


def test_timeout_of_one_claim_does_not_affect_another() -> None:
    memory = PlacementState(wanted=(4, 8), ahead=(("crowd-1", LATE_S - PATIENCE_S),))
    boasts = [replace(crowd, claim=Claim((4, 8), 1e9)) for crowd in CROWDED[1:3]]
    assert asked(snapshot(ME, boasts[0], *CROWDED[2:], LEAN), ME, memory, LATE_S).act is PlacementAction.CLAIM
    yields = asked(snapshot(ME, *boasts, *CROWDED[3:], LEAN), ME, memory, LATE_S)
    assert yields.act is PlacementAction.STAY and yields.memory.ahead == (
        ("crowd-1", LATE_S - PATIENCE_S),
        ("crowd-2", LATE_S),
    )


def test_a_claim_is_withdrawn_when_somebody_else_was_faster() -> None:
    claiming = PlacementState(claim=Claim((4, 8), 2.0), claimed_at_s=LATE_S)
    filled = snapshot(*CROWDED, LEAN, holder("fast", (4, 8), speed=9), holder("too", (4, 8), speed=9))
    decision = asked(filled, ME, claiming, LATE_S + CLAIM_S)
    assert decision.act is PlacementAction.STAY and decision.claim is None and decision.memory.claim is None


def test_rounds_get_longer_in_large_swarms_up_to_a_limit() -> None:
    assert [decision_interval_s(count) for count in (1, 256, 512, 10**6)] == [
        DECISION_INTERVAL_S,
        DECISION_INTERVAL_S,
        2 * DECISION_INTERVAL_S,
        MAX_DECISION_INTERVAL_S,
    ]


def test_large_swarms_have_several_movers_at_a_time() -> None:
    crowd = [holder(f"crowd-{i}", (0, 4), speed=2) for i in range(PEERS_PER_MOVER)]
    crowd[1] = replace(crowd[1], claim=Claim((4, 8), 1e9))
    known = snapshot(*crowd, LEAN)
    assert asked(known, crowd[0], PlacementState(wanted=(4, 8)), LATE_S).act is PlacementAction.CLAIM


# ---- gaps ----


def test_a_gap_needs_no_rounds_and_no_rest() -> None:
    known = snapshot(*CROWDED)  # 4 to 8 have nobody
    memory = PlacementState(moved_at_s=LATE_S - 1, looked_at_s=LATE_S - 1)
    claims = asked(known, ME, memory, LATE_S)
    assert claims.act is PlacementAction.CLAIM and claims.claim is not None
    assert claims.claim.heals and claims.claim.stage == (4, 8)
    assert asked(known, ME, claims.memory, LATE_S + HEAL_S).act is PlacementAction.GO


@pytest.mark.parametrize(
    ("lost", "text_share", "goes"), [({4, 5, 6, 7}, 0.0, True), ({4, 5}, 0.0, False), ({4, 5, 6, 7}, 0.5, False)]
)
def test_a_claim_is_short_if_the_holder_has_ended_and_the_move_costs_no_text(lost, text_share, goes):
    me, absences, memory = replace(ME, text_share=text_share), Absences(), PlacementState()
    absences.lost = lost
    for now_s in 0.0, LOST_HEAL_S:
        decision = decide(snapshot(*CROWDED), me, memory, now_s=now_s, load_s=10.0, absences=absences)
        memory = decision.memory
    assert decision.act is (PlacementAction.GO if goes else PlacementAction.CLAIM)


@pytest.mark.parametrize("gain", [1e-3, 1.0, math.inf])
def test_of_two_peers_that_have_claimed_a_gap_one_goes_although_their_gains_have_changed(gain):
    """Each has announced `gain`, which a status limits, and computes another one from newer speeds."""
    claim = Claim((4, 8), gain, heals=True)
    peers = [replace(peer, claim=replace(claim, gain=min(gain, MAX_GAIN))) for peer in CROWDED[:2]]
    memory = PlacementState(claim=claim, claimed_at_s=LATE_S)
    acts = {asked(snapshot(*peers), peer, memory, LATE_S + HEAL_S).act for peer in peers}
    assert acts == {PlacementAction.GO, PlacementAction.STAY}


def test_a_gap_is_more_than_any_gain() -> None:
    boast = replace(CROWDED[1], claim=Claim((0, 4), 1e9))
    assert asked(snapshot(ME, boast, *CROWDED[2:]), ME, PlacementState(), LATE_S).act is PlacementAction.CLAIM


def test_gap_that_is_being_loaded_causes_no_move() -> None:
    loading = PlacedPeer("loads", (0, 4), (4, 8), {}, 1.0)
    decision = asked(snapshot(*CROWDED, loading), ME, PlacementState(looked_at_s=LATE_S), LATE_S)
    assert decision.act is PlacementAction.STAY and decision.claim is None


def test_sole_holder_does_not_leave_to_fill_a_gap() -> None:
    alone = holder("alone", (0, 4))
    assert asked(snapshot(alone), alone, PlacementState(), LATE_S).act is PlacementAction.STAY


def test_part_of_a_gap_is_better_than_none() -> None:
    small = holder("small", (0, 2))
    claim = asked(snapshot(*CROWDED, small), small, PlacementState(), LATE_S).claim
    assert claim is not None and claim.heals and claim.stage[0] >= 4 and claim.stage[1] - claim.stage[0] == 2


# ---- all together, each with its own late view ----


@dataclass
class Simulated:
    """A few peers who see each other's entries `late_s` late, each asked every second."""

    holders: dict[str, PlacedPeer]
    late_s: int = 3

    def run(self, seconds: int) -> list[tuple[int, str, Claim]]:
        memories = {name: PlacementState(looked_at_s=0.0) for name in self.holders}
        history = [dict(self.holders)]
        moves = []
        for second in range(seconds):
            seen = history[max(0, len(history) - 1 - self.late_s)]
            known = PlacementSnapshot(seen.values(), EIGHT)
            for name, me in list(self.holders.items()):
                decision = decide(known, me, memories[name], now_s=float(second), load_s=5.0)
                memories[name] = decision.memory
                if decision.act is PlacementAction.GO:
                    assert decision.claim is not None
                    moves.append((second, name, decision.claim))
                    stage = decision.claim.stage
                    self.holders[name] = replace(me, target=stage, serving=stage, claim=None)
                else:
                    self.holders[name] = replace(me, claim=decision.claim)
            history.append(dict(self.holders))
        return moves


def named(holders: Iterable[PlacedPeer]) -> dict[str, PlacedPeer]:
    return {one.peer_id: one for one in holders}


def test_of_all_who_see_a_gap_exactly_one_goes_and_within_seconds() -> None:
    moves = Simulated(named(CROWDED)).run(40)
    assert len(moves) == 1
    second, _, claim = moves[0]
    assert claim.heals and claim.stage == (4, 8) and second <= 3 * HEAL_S


@pytest.mark.slow
def test_peers_with_their_own_text_move_to_fragment_0_except_the_last_holder_of_a_stage() -> None:
    stages = {"a": (0, 4), "b": (4, 8), "c": (4, 8), "d": (4, 8)}
    swarm = Simulated(named(replace(holder(name, stage), has_own_text=True) for name, stage in stages.items()))
    assert len(swarm.run(1800)) == 2
    assert sorted(targets(swarm)) == [(0, 4)] * 3 + [(4, 8)]


@pytest.mark.parametrize("shares", [(0.0, 0.5, 0.5), (0.5, 0.0, 0.5), (0.5, 0.3, 0.2)])
def test_the_peer_with_the_least_text_to_lose_heals_a_gap(shares) -> None:
    peers = [replace(holder(name, (0, 4)), text_share=share) for name, share in zip("abc", shares, strict=True)]
    [(_, mover, _)] = Simulated(named(peers)).run(40)
    assert mover == "abc"[shares.index(min(shares))]


def test_two_gaps_are_healed_by_two() -> None:
    small = [holder(f"small-{i}", (0, 2), speed=2) for i in range(4)] + [holder("mid", (2, 6))]
    swarm = Simulated(named([*small, replace(small[0], peer_id="late")][:5] + [holder("x", (2, 5))]))
    moves = swarm.run(60)
    held = {fragment for one in swarm.holders.values() for fragment in range(*one.target)}
    assert held == set(range(8)) and 1 <= len(moves) <= 3


@pytest.mark.nightly
def test_a_crowd_spreads_one_after_the_other_and_then_rests() -> None:
    crowd = [holder(f"crowd-{i}", (0, 4), speed=2) for i in range(6)] + [holder("lean", (4, 8), speed=1)]
    swarm = Simulated(named(crowd))
    moves = swarm.run(1500)
    seconds = [second for second, _, _ in moves]
    assert 2 <= len(moves) <= 3
    assert all(later - earlier >= CLAIM_S for earlier, later in zip(seconds, seconds[1:], strict=False))
    last = [one for one in swarm.holders.values() if one.target == (4, 8)]
    assert 3 <= len(last) <= 4


def test_a_peer_keeps_away_from_fragments_that_it_may_not_hold() -> None:
    known, me = snapshot(holder("a", (4, 8)), holder("b", (4, 8))), holder("a", (4, 8))
    free = asked(known, me, PlacementState(), LATE_S).claim
    assert free is not None and free.stage == (0, 4)
    bound = asked(known, replace(me, first_allowed=1), PlacementState(), LATE_S).claim
    assert bound is not None and bound.stage == (1, 5)


# ---- covering the model ----

HEAVY_ENDS = (2, 1, 1, 1, 1, 1, 1, 2)


def joined(rooms, speeds=None, sizes=HEAVY_ENDS) -> Simulated:
    """The swarm after these peers have arrived one after the other."""
    peers = []
    for number, room in enumerate(rooms):
        peer = joiner(str(number), room=room, speed=speeds[number] if speeds else 1.0, sizes=sizes)
        stage = choose_stage(snapshot(*peers), peer)
        peers.append(replace(peer, serving=stage, target=stage))
    return Simulated(named(peers))


def targets(swarm: Simulated) -> list[StageSpan]:
    return [peer.target for peer in swarm.holders.values()]


@pytest.mark.parametrize(
    "rooms, stages",
    [
        ([7], [(0, 4)]),
        ([5, 5], [(0, 4), (4, 8)]),
        ([9, 9], [(0, 4), (4, 8)]),
        ([4, 4], [(0, 3), (5, 8)]),
        ([3, 3, 3, 3], [(0, 2), (6, 8), (2, 4), (4, 6)]),
    ],
)
def test_equal_peers_take_equal_shares_from_the_ends_and_stay(rooms, stages):
    swarm = joined(rooms)
    assert sorted(targets(swarm)) == sorted(stages) and targets(swarm)[0][0] == 0
    assert not swarm.run(130)


@pytest.mark.parametrize("rooms", [[8, 2], [2, 8], [7, 3], [3, 5, 2], [2, 2, 6], [6, 2, 2]])
def test_unequal_peers_cover_the_model(rooms):
    swarm = joined(rooms)
    before = targets(swarm)
    swarm.run(50)
    assert {index for stage in targets(swarm) for index in range(*stage)} == set(range(8))
    assert all(new[0] <= old[0] and old[1] <= new[1] for old, new in zip(before[:2], targets(swarm), strict=False))


@pytest.mark.parametrize("speeds, stages", [((3, 1), [(0, 6), (4, 8)]), ((1, 3), [(0, 4), (2, 8)])])
def test_faster_peer_extends_its_stage_in_proportion_to_its_speed(speeds, stages):
    swarm = joined([9, 9], speeds)
    assert len(swarm.run(600)) == 1 and targets(swarm) == stages


def test_stage_is_not_extended_into_a_mode_that_costs_more_than_it_gains():
    me = replace(holder("me", (0, 4), speed=2), stages={(0, 4): 1.0, (0, 5): 0.6, (0, 6): 0.6})
    assert asked(snapshot(holder("slow", (4, 8))), me, PlacementState(), LATE_S).memory.wanted is None


@pytest.mark.parametrize("whole_speed", [0.2, 1.0, 30.0])
@pytest.mark.parametrize(
    "rooms, stages",
    [
        ([4, 4], [(0, 4), (4, 8)]),
        ([3, 3, 3], [(0, 3), (3, 6), (5, 8)]),
        ([2, 2, 2, 2], [(0, 2), (2, 4), (4, 6), (6, 8)]),
        ([2, 5, 1], [(0, 2), (2, 7), (7, 8)]),
    ],
)
def test_newcomers_form_a_pipeline_beside_a_whole_peer_and_stay(rooms, stages, whole_speed):
    peers = [holder("whole", (0, 8), speed=whole_speed)]
    for number, room in enumerate(rooms):
        peer = joiner(str(number), room=room)
        stage = choose_stage(snapshot(*peers), peer)
        peers.append(replace(peer, serving=stage, target=stage))
    swarm = Simulated(named(peers))
    assert targets(swarm)[1:] == stages
    assert not swarm.run(140)


def beside_a_whole_peer(*stages: StageSpan) -> Simulated:
    return Simulated(named(holder(str(number), stage) for number, stage in enumerate([(0, 8), *stages])))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "before, after",
    [
        ([(0, 4), (0, 4)], [(0, 4), (4, 8)]),
        ([(4, 8), (4, 8)], [(0, 4), (4, 8)]),
        ([(0, 4), (0, 4), (0, 4)], [(0, 4), (0, 4), (4, 8)]),
        ([(0, 3), (0, 3), (5, 8)], [(0, 3), (3, 6), (5, 8)]),
        ([(4, 8)], [(0, 4)]),
    ],
)
def test_one_stage_moves_if_that_lengthens_the_pipeline_beside_a_whole_peer(before, after):
    swarm = beside_a_whole_peer(*before)
    assert len(swarm.run(700)) == 1
    assert sorted(targets(swarm)[1:]) == after


@pytest.mark.parametrize("stages", [[(0, 4)], [(0, 4), (4, 8), (0, 4)], [(0, 4), (4, 8), (4, 8)]])
def test_a_stage_that_is_left_over_stays(stages):
    assert not beside_a_whole_peer(*stages).run(140)


def test_the_only_first_stage_does_not_leave_to_relieve_a_whole_peer():
    me = holder("me", (0, 5))
    known = snapshot(me, holder("whole", (0, 8)), holder("a", (1, 6)), holder("b", (1, 5), speed=4))
    assert asked(known, me, PlacementState(), LATE_S).memory.wanted is None


def test_peers_with_their_own_text_keep_fragment_0_beside_a_whole_peer():
    me = replace(holder("me", (0, 4)), has_own_text=True)
    known = snapshot(holder("whole", (0, 8)), holder("first", (0, 4)))
    assert choose_stage(known, replace(me, serving=NO_STAGE, target=NO_STAGE)) == (0, 4)
    assert asked(known, me, PlacementState(), LATE_S).memory.wanted is None


def test_restarted_peer_keeps_the_stage_that_only_it_has():
    assert choose_stage(snapshot(), joiner(room=4), previous=(4, 8)) == (4, 8)
    assert choose_stage(snapshot(holder("a", (4, 8))), joiner(room=4), previous=(4, 8)) == (0, 4)
