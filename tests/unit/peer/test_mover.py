"""When a stage considers a move, and what it tells other peers and its user."""

import asyncio
from collections.abc import Collection
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from simulators.placement import stages_within
from swarm.averaging.averager import Averager
from swarm.peer.mover import Mover, describe_origin
from swarm.pipeline.placement.placement_snapshot import FragmentCosts, PlacedPeer, PlacementSnapshot
from swarm.train.memory.text_needs import TextNeeds

THREE = FragmentCosts((1.0,) * 3)


def averager(*, roster: Any = None, stands_by: bool = False, is_complete: bool = False) -> Any:
    return SimpleNamespace(
        gate=SimpleNamespace(may_serve=lambda: not stands_by),
        is_complete=lambda: is_complete,
        standby=SimpleNamespace(surplus=SimpleNamespace(stands_by=stands_by)),
        context=SimpleNamespace(rosters={1: roster}),
    )


def deciding_context(
    events: list[Any], *, held_by_strangers: Collection[int] = (), awaited: Collection[int] = ()
) -> Any:
    sources = SimpleNamespace(has_only_unknown_holders=lambda index: index in held_by_strangers)
    averager = SimpleNamespace(
        synchronizer=SimpleNamespace(sources=sources),
        last_holders=SimpleNamespace(awaited=awaited),
        context=SimpleNamespace(spawn=asyncio.create_task),
        _tips_elsewhere=lambda index: index in held_by_strangers,
    )
    averager.can_add = partial(Averager.can_add, averager)
    return SimpleNamespace(
        emit=events.append,
        run=SimpleNamespace(fragments=3),
        planner=SimpleNamespace(fragments=lambda: THREE),
        directory=SimpleNamespace(alive=dict),
        averager=averager,
    )


@pytest.mark.parametrize("cause", ["held_by_strangers", "awaited"])
@pytest.mark.parametrize(("fragments", "claimed"), [((), (1, 3)), ((1,), (2, 3)), ((1, 2), None)])
def test_a_peer_claims_no_stage_that_it_would_take_from_nobody(cause, fragments, claimed) -> None:
    context = deciding_context([], **{cause: fragments})
    mover = Mover("me", context, [], serving=(0, 1), target=(0, 1), may_move=True)
    me = PlacedPeer("me", (0, 1), (0, 1), stages_within(2, (1,) * 3), 1.0)

    async def decide() -> None:
        await mover._decide(PlacementSnapshot([me, PlacedPeer("other", (0, 2), (0, 2), {}, 1.0)], THREE), me)

    asyncio.run(decide())
    assert (mover.claim and mover.claim.stage) == claimed


@pytest.mark.parametrize(
    ("text", "option"),
    [
        (TextNeeds(), ""),
        (TextNeeds(is_unshared=True, has_consent=True), ""),
        (TextNeeds(missing_option="--data FOLDER"), "--data FOLDER"),
        (TextNeeds(is_unshared=True), "--text-through-stages"),
    ],
)
def test_a_gap_where_text_is_read_is_left_and_said_once(text: TextNeeds, option: str) -> None:
    events: list[Any] = []
    context = deciding_context(events)
    mover = Mover("me", context, [], serving=(1, 2), target=(1, 2), may_move=True, text=text)
    me = PlacedPeer(
        "me", (1, 2), (1, 2), stages_within(1, (1,) * 3), 1.0, first_allowed=int(bool(text.option_for_first_stage))
    )
    other = PlacedPeer("other", (1, 3), (1, 3), {}, 1.0)

    async def decide(*others: PlacedPeer) -> None:
        await mover._decide(PlacementSnapshot([me, *others], THREE), me)

    for _ in range(3):
        asyncio.run(decide(other))
    warnings = [event.text for event in events if event.kind == "warning"]
    if not option:
        assert mover.claim is not None and mover.claim.stage == (0, 1) and not warnings
    else:
        assert mover.claim is None and len(warnings) == 1 and option in warnings[0]
        asyncio.run(decide(PlacedPeer("first", (0, 2), (0, 2), {}, 1.0)))
        assert mover.claim is not None and mover.claim.stage == (2, 3), "it still moves to others"


@pytest.mark.parametrize(("roster", "tokens_per_s", "decides"), [(None, 9, True), ("one", 9, False), ("one", 0, True)])
def test_a_seated_peer_looks_for_gaps_only_when_training_stops(roster: Any, tokens_per_s: int, decides: bool) -> None:
    context: Any = SimpleNamespace(
        planner=SimpleNamespace(fragments=lambda: THREE),
        trainer=SimpleNamespace(tokens_per_s=tokens_per_s),
        averager=averager(roster=roster),
    )
    assert Mover("me", context, [], serving=(1, 2), target=(1, 2), may_move=True)._should_decide() is decides


def first_stage(**facts: bool) -> Mover:
    context: Any = SimpleNamespace(planner=SimpleNamespace(fragments=lambda: THREE), averager=averager(**facts))
    return Mover("me", context, [], serving=(0, 2), target=(0, 2), may_move=True)


def test_a_stage_that_stands_by_names_its_place() -> None:
    assert first_stage(stands_by=True).status_target() == [0, 2]
    assert first_stage().status_target() is None


def test_a_stage_that_stands_by_may_move_until_the_run_is_complete() -> None:
    assert first_stage(stands_by=True)._should_decide()
    assert not first_stage(stands_by=True, is_complete=True)._should_decide()


@pytest.mark.parametrize(
    ("version", "holder_version", "facts", "text"),
    [
        (7, 8, ["has_holder", "is_downloaded"], "downloaded from another peer"),
        (7, 7, [], "restored from a spare copy; no known round lost"),
        (5, 7, ["is_downloaded"], "restored from a spare copy; 2 rounds lost"),
        (5, None, [], "restored from a spare copy"),
        (0, 1, [], "the initial weights; 1 round lost"),
        (0, 7, ["is_rebuilt"], "the trained weights were lost, and have been rebuilt"),
    ],
)
def test_loaded_fragment_says_whether_training_was_lost(version, holder_version, facts, text):
    flags = {name: name in facts for name in ("is_rebuilt", "has_holder", "is_downloaded")}
    assert describe_origin(version, holder_version, **flags) == text
