"""Bodies of requests that never end: who pays for them, and that others' contributions arrive all the same."""

import asyncio
import contextlib
from types import SimpleNamespace

from swarm.network.transport.body_budget import BodyBudget
from swarm.network.transport.incoming_requests import BODY_PAUSE_S
from swarm.network.wire import frames
from tests.unit.network.link_support import MB, PATIENCE_S, one_link, read_frame, request, run, soon


def begin(writer, size, *, call=1, body_bytes=MB):
    """Announce a body, and send its first `size` bytes."""
    writer.write(request(call, "echo", body_bytes))
    more(writer, size, call=call)


def more(writer, size, *, call=1):
    part = frames.MAX_FRAME_BYTES
    for at in range(0, size, part):
        writer.write(frames.pack(frames.REQUEST_BODY, call, bytes(min(part, size - at))))


async def answer(reader):
    """(number of the call, bytes of the answer's body) of the next answer."""
    kind = None
    while kind != frames.ANSWER:
        kind, call, payload = await read_frame(reader)
    return call, frames.parse_json(payload)["n"]


async def links_of(stack, budget, *peer_ids):
    return [await stack.enter_async_context(one_link(peer_id=peer_id, budget=budget)) for peer_id in peer_ids]


def test_a_contribution_survives_somebody_who_begins_much_and_ends_nothing():
    async def test():
        budget = BodyBudget(limit=4 * MB)
        async with contextlib.AsyncExitStack() as stack:
            honest, greedy, other = await links_of(stack, budget, "honest", "greedy", "other")
            begin(honest[2], MB // 2)
            begin(greedy[2], 2 * MB - 1, body_bytes=2 * MB)
            begin(other[2], 3 * MB // 2, body_bytes=2 * MB)
            await soon(lambda: budget.used == 4 * MB - 1)
            more(honest[2], MB // 2)
            assert await answer(honest[1]) == (1, MB)
            assert [link.closed.is_set() for link, _, _ in (honest, greedy, other)] == [False, True, False]

    run(test)


def test_all_links_of_the_greediest_peer_are_closed_and_strangers_come_first():
    async def test():
        budget = BodyBudget(limit=4 * MB, peers=SimpleNamespace(takes_part=lambda peer_id: peer_id != "stranger"))
        async with contextlib.AsyncExitStack() as stack:
            friend, one, two, other = await links_of(stack, budget, "friend", "stranger", "stranger", "other")
            begin(friend[2], 2 * MB, body_bytes=3 * MB)
            for _, _, writer in (one, two):
                begin(writer, MB // 2)
            begin(other[2], MB - 1)
            await soon(lambda: budget.used == 4 * MB - 1)
            more(friend[2], MB // 2)
            await soon(lambda: one[0].closed.is_set() and two[0].closed.is_set())
            assert not friend[0].closed.is_set() and not other[0].closed.is_set()

    run(test)


def test_one_peer_gets_no_more_for_its_unfinished_bodies_with_more_links():
    async def test():
        budget = BodyBudget(limit=8 * MB)
        async with contextlib.AsyncExitStack() as stack:
            one, two, three = await links_of(stack, budget, "greedy", "greedy", "other")
            begin(one[2], MB, body_bytes=2 * MB)
            begin(two[2], MB, body_bytes=2 * MB)
            begin(three[2], MB, body_bytes=2 * MB)
            await soon(lambda: budget.used == 3 * MB)
            more(two[2], 1)
            await asyncio.wait_for(two[0].closed.wait(), PATIENCE_S)
            assert budget.used == 2 * MB and not one[0].closed.is_set() and not three[0].closed.is_set()

    run(test)


def test_a_body_that_stops_arriving_is_given_up_but_not_one_that_waits_for_others():
    async def test():
        budget = BodyBudget()
        async with one_link(budget=budget) as (ours, _, writer):
            begin(writer, MB - 1)
            await soon(lambda: budget.used == MB - 1)
            long_ago = ours.last_heard - BODY_PAUSE_S
            ours._inbox._requests[1].began_at = long_ago
            ours._inbox._watch(1)
            assert not ours.closed.is_set(), "other bodies have come over this link a moment ago"
            ours.last_body_at = long_ago
            ours._inbox._watch(1)
            assert ours.closed.is_set() and budget.used == 0

    run(test)
