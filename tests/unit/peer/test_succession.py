"""Stages copy a base that only peers have, and a peer that stops says whether the others could go on."""

import asyncio
from types import SimpleNamespace

import pytest

from simulators.simulated_swarm import play
from swarm.events import Warning
from swarm.network.wire.records import BaseCopies, Spare, Status, TextStatus, Tip
from swarm.peer import leave
from swarm.peer.spare_bases import fragments_to_copy
from swarm.peer.succession import SAFE, saved_events, stranded_fragments

SIZES = [10**6] * 3
TOKENS = 8000
TEXT = TextStatus(chunks=1, readings={})


def stage(*held, copies=(), copied_tokens=TOKENS, bases=(), room=10**9, has_folder=False, **fields):
    tips = [Tip(version=1, digest="0" * 64, tokens=tokens) for tokens in (TOKENS, copied_tokens)]
    fields.setdefault("role", "trainer")
    return Status(
        run_id="test-0123456789ab",
        name="",
        tips=[tips[0] if index in held else None for index in range(len(SIZES))],
        spares=[Spare(fragment=index, tip=tips[1]) for index in copies],
        bases=None if bases is None else BaseCopies(stored=list(bases), room_bytes=room, has_folder=has_folder),
        **fields,
    )


def keepers(statuses, fragment):
    return {name for name in statuses if fragment in fragments_to_copy(statuses, name, SIZES)}


def test_base_is_copied_until_three_peers_have_it_and_a_peer_without_room_is_replaced():
    statuses = {"ada": stage(0), **{name: stage(1, 2) for name in ("bob", "cy", "eve")}}
    first, second = keepers(statuses, 0)
    [third] = statuses.keys() - {"ada", first, second}
    assert not keepers(statuses, 1)
    statuses[first] = stage(1, 2, room=SIZES[0] - 1)
    assert keepers(statuses, 0) == {second, third}
    statuses |= dict.fromkeys([second, third], stage(1, 2, bases=[0])) | {first: stage(1, 2)}
    assert not keepers(statuses, 0)
    statuses["ada"] = stage(0, leaving=True)
    assert keepers(statuses, 0) == {first}


def test_rarest_base_comes_first_and_one_that_nobody_has_is_not_asked_for():
    statuses = {"ada": stage(0, 1, leaving=True), "bob": stage(0), "eve": stage()}
    assert fragments_to_copy(statuses, "eve", SIZES) == [1, 0]


@pytest.mark.parametrize(
    ("own", "others", "stranded"),
    [
        (stage(0), [], []),
        (stage(0), [stage(1, 2, leaving=True), stage(role="rendezvous"), stage(collects=True)], []),
        (stage(0), [stage(0, 1)], []),
        (stage(0), [stage(1, 2, copies=[0])], [0]),
        (stage(0), [stage(1, 2, bases=[0])], [0]),
        (stage(0), [stage(1, copies=[0]), stage(2, bases=[0])], []),
        (stage(0), [stage(1, copies=[0]), stage(2, bases=[0], leaving=True)], [0]),
        (stage(0), [stage(1, 2, copies=[0], bases=[0], copied_tokens=TOKENS // 8)], [0]),
        (stage(0), [stage(1, 2, copies=[0], has_folder=True)], []),
        (stage(0), [stage(1, copies=[0], has_folder=True), stage(2)], [0]),
        (stage(0, bases=[0, 1]), [stage(2, copies=[0, 1], bases=[0])], [1]),
        (stage(0, bases=None), [stage(1, 2, copies=[0], bases=None)], []),
        (stage(0, text=TEXT), [stage(1, 2, copies=[0], bases=[0])], [0]),
        (stage(0, text=TEXT), [stage(1, 2, copies=[0], bases=[0], text=TEXT)], []),
    ],
    ids=[
        "alone",
        "no trainer stays",
        "another holder",
        "only the adapters",
        "only the base",
        "both, at two peers",
        "the base leaves too",
        "an outdated copy",
        "all have the folder",
        "one lacks the folder",
        "the base of a vacant fragment",
        "a base on the hub",
        "none of the shared text",
        "some of the shared text",
    ],
)
def test_it_is_safe_to_switch_off_only_if_a_successor_could_go_on(own, others, stranded):
    assert stranded_fragments(own, others) == stranded
    for has_handed_over in False, True:
        events = saved_events(stranded, [(0, 1), (1, 2), (2, 3)], has_handed_over=has_handed_over)
        assert any(SAFE in event.text for event in events) == (not stranded)
        assert isinstance(events[0], Warning) == (bool(stranded) and has_handed_over)


@pytest.mark.parametrize(
    ("room", "sending_s", "is_received", "stays_s"),
    [(0, 0, False, 0), (10**9, 0, False, leave.HAND_OVER_S), (10**9, 60, True, 60), (10**9, 30, False, 50)],
    ids=["no room", "nobody asks", "a long download", "it stops advancing"],
)
def test_peer_that_stops_serves_the_only_base_while_that_advances(room, sending_s, is_received, stays_s):
    async def scenario():
        loop = asyncio.get_running_loop()
        began = loop.time()

        def is_sending():
            return loop.time() - began < sending_s

        async def exchange_status(peer_id):
            pass

        def alive():
            return {"bob": stage(1, 2, room=room, bases=[0] if is_received and not is_sending() else [])}

        bases = SimpleNamespace(sizes=[10**8] * 3, is_sending=is_sending)
        directory = SimpleNamespace(alive=alive, exchange_status=exchange_status)
        await leave.hand_over_base(bases, lambda: stage(0), directory, lambda event: None)
        assert loop.time() - began == pytest.approx(stays_s, abs=1)

    play(scenario())
