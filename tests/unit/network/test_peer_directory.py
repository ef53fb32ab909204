"""Who is alive: a directory's patience in a crowd and among a few, and what it makes of silence."""

import asyncio
import itertools
import random
from types import SimpleNamespace
from typing import Any

import pytest

from simulators.faults.loop import play
from swarm.errors import PeerGone
from swarm.network.discovery import peer_directory, peer_table
from swarm.network.discovery.heartbeats import Heartbeat
from swarm.network.discovery.peer_directory import MAX_CHOSEN, PeerDirectory
from swarm.network.discovery.peer_table import FEW, MAX_SLOWNESS
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import through
from swarm.network.wire.records import Status, Tip

RUN = "run-0123456789ab"


class Endpoint:
    peer_id = "me"

    def __init__(self) -> None:
        self.heard: dict[str, float] = {}
        """those linked -> when anything came from them"""
        self.silent: list[str] = []

    def register_handler(self, method: str, answer: Any, **_: Any) -> None:
        pass

    def subscribe(self, **_: Any) -> None:
        pass

    def is_guest(self, peer_id: str) -> bool:
        return False

    def last_heard(self, peer_id: str) -> float:
        return self.heard.get(peer_id, float("-inf"))

    def observed_maddr(self, peer_id: str) -> str:
        return "/ip4/10.0.0.9/tcp/1"

    def linked_peers(self) -> list[str]:
        return list(self.heard)

    def knows(self, peer_id: str) -> bool:
        """as the DHT that it also stands for"""
        return True

    def mark_silent(self, peer_id: str) -> None:
        self.silent.append(peer_id)

    async def call(self, peer_id: str, *_: Any, **__: Any) -> Any:
        raise PeerGone("nobody there")


def status(**more: Any) -> Status:
    return Status(**{"run_id": RUN, "name": "quick otter", "role": "trainer", "maddrs": [], **more})


def test_timeouts_scale_with_the_number_of_live_peers() -> None:
    async def scenario() -> None:
        endpoint: Any = Endpoint()
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        crowd = [f"{number:040}" for number in range(2 * FEW)]
        for peer_id in crowd:
            directory.add_contact(peer_id, ["/ip4/10.0.0.1/tcp/1"])
        assert directory._slowness() == 1.0 and not directory.alive(), "others' words are no word of theirs"
        for peer_id in crowd:
            directory._hear(peer_id, Heartbeat(status=status().model_dump()))
        assert directory._slowness() == 2.0 and set(directory.alive()) == set(crowd)
        for known in directory._known.values():
            known.heard_at -= 1.5 * peer_table.ALIVE_S
        assert set(directory.alive()) == set(crowd), "silent for longer than among a few, and alive"
        for peer_id in crowd[:FEW]:
            directory._hear(peer_id, Heartbeat(status=status(role="observer").model_dump()))
        assert directory._slowness() == 1.0 and not directory.alive()
        for number in range(10 * FEW):
            directory._hear(f"{number:040}", Heartbeat(status=status().model_dump()))
        assert directory._slowness() == MAX_SLOWNESS

    asyncio.run(scenario())


def test_the_silent_are_not_counted_on_nor_waited_for_until_they_speak() -> None:
    async def scenario() -> None:
        endpoint: Any = Endpoint()
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        now = asyncio.get_running_loop().time()
        one, other, stranger = "1" * 40, "2" * 40, "3" * 40
        for peer_id in (one, other):
            directory._hear(peer_id, Heartbeat(status=status().model_dump()))
            directory._known[peer_id].heard_at = now - 2 * peer_table.ALIVE_S
        endpoint.heard = {one: now - 2 * peer_table.ALIVE_S, other: now, stranger: now - 100}
        assert set(directory.alive()) == {other}, "a body on its way is a sign of life as well"
        assert set(directory.silent()) == {one}
        directory._notice_silence()
        assert endpoint.silent == [one], "of a stranger we do not know that it should speak"
        endpoint.heard[one] = now
        assert set(directory.alive()) == {one, other} and not directory.silent()

    asyncio.run(scenario())


def test_after_the_end_of_a_link_only_a_status_is_a_sign_of_life() -> None:
    """A new process with that identity greets us, and what the old one said of itself holds no more."""

    async def scenario() -> None:
        endpoint: Any = Endpoint()
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        peer_id = "1" * 40
        directory._hear(peer_id, Heartbeat(status=status().model_dump()))
        directory._on_link_closed(peer_id)
        endpoint.heard = {peer_id: asyncio.get_running_loop().time()}
        assert not directory.alive() and set(directory.silent()) == {peer_id}
        directory._notice_silence()
        assert not endpoint.silent, "it can be asked"
        directory._hear(peer_id, Heartbeat(status=status().model_dump()))
        assert set(directory.alive()) == {peer_id}

    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("silent_s", "is_linked_again", "has_ended"), [(0, False, True), (0, True, False), (30, False, False)]
)
def test_a_peer_has_ended_if_its_link_closes_while_it_is_alive_and_no_other_opens(silent_s, is_linked_again, has_ended):
    async def scenario():
        endpoint, peer_id, ended = Endpoint(), "1" * 40, []
        endpoint.is_linked = lambda peer_id: is_linked_again
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        directory.subscribe(on_ended=ended.append)
        directory._hear(peer_id, Heartbeat(status=status().model_dump()))
        directory._known[peer_id].heard_at -= silent_s
        directory._on_link_closed(peer_id)
        await asyncio.sleep(0)
        assert ended == [peer_id] * has_ended

    asyncio.run(scenario())


def test_a_peer_that_others_name_is_out_of_reach_where_neither_can_dial_the_other() -> None:
    async def scenario() -> None:
        endpoint: Any = Endpoint()
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        one, public, unknown = "1" * 40, "2" * 40, "3" * 40
        directory.add_hearsay(one, [], "outbound", source=public, seen=None)
        directory.add_hearsay(public, ["/ip4/10.0.0.1/tcp/1"], "public", source=public, seen=None)
        for reach, expected in [("public", False), ("punched", True), ("outbound", True)]:
            directory.reach = reach
            assert directory.is_out_of_reach(one) == expected, reach
            assert not directory.is_out_of_reach(public) and not directory.is_out_of_reach(unknown)
        directory._known[one].last_news_at -= 2 * peer_table.FORGET_PEER_S
        directory._forget()
        assert directory.is_out_of_reach(one), "others go on naming it"
        directory._hear(one, Heartbeat(status=status().model_dump()))
        assert not directory.is_out_of_reach(one), "they have found a way"

    asyncio.run(scenario())


@pytest.mark.parametrize(("look_up_s", "crowd"), [(0.0, 0), (15.0, 0), (1.0, 8 * FEW)])
def test_the_dht_record_is_renewed_in_time_when_look_ups_are_slow_and_while_the_swarm_grows(look_up_s, crowd) -> None:
    async def scenario(loop) -> None:
        endpoint: Any = Endpoint()
        stores = []

        async def publish(text, *, ttl_s):
            began = loop.time()
            await asyncio.sleep(look_up_s)
            stores.append((loop.time(), began + ttl_s))

        async def refresh():
            await asyncio.sleep(look_up_s)
            for number in range(crowd):
                directory._hear(f"{number:040}", Heartbeat(status=status().model_dump()))

        endpoint.peer_records = lambda run_id: SimpleNamespace(publish=publish, depth=0)
        directory = PeerDirectory(endpoint, endpoint, run_id=RUN, my_status=status, rng=random.Random(0))
        directory.refresh = refresh
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(directory._refresh_forever(), 1000)
        assert len(stores) > 5 and all(stored < expires for (_, expires), (stored, _) in itertools.pairwise(stores))

    play(scenario, random.Random(0))


def test_with_kept_peers_heartbeats_go_to_those_and_a_few_others() -> None:
    async def scenario() -> None:
        endpoint: Any = Endpoint()
        tips, closed = [Tip(version=1, digest="0" * 64, tokens=1)], list[str]()
        endpoint.is_linked, endpoint.close_unused = lambda peer_id: False, lambda peer_id, since: closed.append(peer_id)
        endpoint.link_maddrs = list
        directory = PeerDirectory(
            endpoint, endpoint, run_id=RUN, my_status=lambda: status(tips=tips), rng=random.Random(0)
        )
        crowd = [f"{number:040}" for number in range(100)]
        holders, kept = crowd[:5], crowd[90:]
        for peer_id in crowd:
            beat = Heartbeat(status=status(tips=tips if peer_id in holders else []).model_dump())
            directory._hear(peer_id, beat)
            directory._known[peer_id].heard_at -= 1000
        endpoint.heard = dict.fromkeys(crowd, float("-inf"))
        assert len(directory._due()) == 100

        def due() -> set[str]:
            directory._choose_peers()
            return set(directory._due())

        directory.keep_linked(kept)
        first = due()
        assert len(first) == len(kept) + MAX_CHOSEN and first >= {*kept, *holders} and set(closed) == {*crowd} - first
        directory._notice_silence()
        assert set(endpoint.silent) == first == due()
        dead = min(first - {*kept, *holders})
        directory._known[dead].has_failed = True
        assert first - due() == {dead} and len(due()) == len(first)
        directory._on_link_closed(dead)
        assert not directory.is_confirming_loss() and not len(directory._background), "it is not dialled again"
        unused = min({*crowd} - due() - {dead})
        forwarder = Keypair(bytes(32)).peer_id
        directory._known[forwarder] = directory._known.pop(unused)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(peer_directory, "MAX_CHOSEN", 0)
            assert due() == {*kept}
            patch.setattr(endpoint, "link_maddrs", lambda: [through(forwarder, kept[0])])
            assert due() == {*kept, forwarder}

        for number in range(2 * peer_table.MAX_HEARSAY):
            directory.add_hearsay(f"named {number}", ["/ip4/8.8.8.8/tcp/1"], "", source=str(number), seen=None)
        directory.keep_linked(["seat"])
        directory.add_hearsay("seat", ["/ip4/8.8.8.8/tcp/1"], "", source="0", seen=None)
        assert "seat" in due() and len(due()) == 1 + MAX_CHOSEN

    asyncio.run(scenario())


@pytest.mark.parametrize(("duty", "are_preferred"), [("training", False), ("waiting", True)])
def test_only_a_peer_that_stands_by_prefers_waiting_holders_of_its_fragments(duty: str, are_preferred: bool) -> None:
    async def scenario() -> None:
        endpoint: Any = Endpoint()
        endpoint.link_maddrs = list
        tips = [{"version": 1, "digest": "1" * 64, "tokens": 1}]
        directory = PeerDirectory(
            endpoint, endpoint, run_id=RUN, my_status=lambda: status(tips=tips, duty=duty), rng=random.Random(0)
        )
        crowd = [f"{number:040}" for number in range(100)]
        for peer_id in crowd:
            theirs = status(tips=tips if peer_id in crowd[:5] else [], duty="waiting")
            directory._hear(peer_id, Heartbeat(status=theirs.model_dump()))
        directory.keep_linked([])
        directory._choose_peers()
        assert (directory._chosen >= set(crowd[:5])) is are_preferred

    asyncio.run(scenario())
