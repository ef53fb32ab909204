"""Who is in the swarm: heartbeats, gossip, the dead and the made up."""

import asyncio
import contextlib
import random
import socket

import pytest

from swarm.errors import PeerGone, PeerRefused
from swarm.network.discovery import peer_directory as directories
from swarm.network.discovery import peer_table, record_tree
from swarm.network.wire.records import Contact, Tip
from tests.swarm.network_support import (
    OTHER_RUN,
    RUN,
    alive,
    call,
    key_of,
    kill_daemon,
    meet,
    start_directory,
    status,
    until,
)  # fmt: skip


@pytest.mark.slow
def test_peers_learn_of_each_other_through_those_between_them(nets):
    """C has met B only, and B tells it of A (the DHT is not asked)."""
    a, b, c = nets.start("a"), nets.start("b"), nets.start("c")
    heard = []
    for network, name in ((a, "a"), (b, "b"), (c, "c")):
        start_directory(network, name=name)
    c.directory.subscribe(on_new_address=heard.append)
    meet(b, a)
    until(lambda: a.peer_id in alive(b))
    meet(c, b)
    until(lambda: set(alive(c)) == {a.peer_id, b.peer_id}, "gossip")
    until(lambda: set(alive(a)) == {b.peer_id, c.peer_id}, "gossip")
    assert alive(c)[a.peer_id].name == "a"
    assert a.maddrs in heard and b.maddrs in heard
    assert c.run(_maddrs(c, a.peer_id)) == a.maddrs and c.run(_maddrs(c, "nobody")) == []


@pytest.mark.slow
def test_separate_dhts_merge_when_their_peers_meet(nets):
    """Each of two that come back alone has a DHT of its own; once they have met, records are found from both."""
    a, b = nets.start("a"), nets.start("b")
    for network, name in ((a, "a"), (b, "b")):
        start_directory(network, name=name)
        assert network.run(network.dht.publish(name, "here", ttl_s=60))
    assert not a.dht.knows(b.peer_id) and a.run(a.dht.entries("b")) == {}
    meet(a, b)
    until(lambda: a.dht.knows(b.peer_id) and b.dht.knows(a.peer_id), "one DHT")
    for network, name, other in ((a, "b", b), (b, "a", a)):
        until(lambda network=network, name=name: network.run(network.dht.entries(name)), "the other's record")
        assert network.run(network.dht.entries(name)) == {other.peer_id: "here"}


@pytest.mark.nightly
def test_a_dht_whose_calls_have_all_timed_out_gives_no_count_and_recovers(nets, monkeypatch):
    monkeypatch.setattr(directories, "DHT_TTL_S", 2.0)
    a, b = nets.start("a"), nets.start("b")
    for network, name in ((a, "a"), (b, "b")):
        start_directory(network, name=name)
    meet(a, b)

    def counted():
        return getattr(a.run(a.dht.count_peers(RUN.run_id)), "peers", None)

    until(lambda: counted() == 2, "both records")
    with monkeypatch.context() as overload:
        for network in (a, b):
            overload.setattr(network.dht._node.protocol, "wait_timeout", 1e-6)
            overload.setattr(network.dht._node.blacklist, "base_time", 3600.0)
        until(lambda: not a.dht.knows(b.peer_id) and not b.dht.knows(a.peer_id), "empty routing tables")
        assert counted() is None and b.peer_id in alive(a)
    until(lambda: counted() == 2, "one DHT again")


@pytest.mark.slow
def test_a_look_up_that_asked_nobody_has_no_answer_although_a_neighbor_appears(nets, monkeypatch):
    a = nets.start("a")
    get = a.dht._node.get

    async def get_and_meet(*arguments, **options):
        found = await get(*arguments, **options)
        await asyncio.to_thread(nets.start, "b", initial_peers=a.maddrs)
        await asyncio.to_thread(until, a.dht._has_neighbors, "a neighbour")
        return found

    with monkeypatch.context() as patch:
        patch.setattr(a.dht._node, "get", get_and_meet)
        assert a.run(a.dht._entries_or_none("key")) is None
    assert a.run(a.dht._entries_or_none("key")) == {}


async def _maddrs(network, peer_id):
    return network.directory.maddrs(peer_id)


@pytest.mark.slow
def test_isolated_peer_reads_the_dht_more_often(nets, monkeypatch):
    monkeypatch.setattr(directories, "DHT_TTL_S", 0.4)
    a, b = nets.start("a"), nets.start("b")
    calls = []

    def told(directory, name):
        real = getattr(directory, name)

        async def counted():
            calls.append((name, bool(directory.alive())))
            await real()

        setattr(directory, name, counted)

    def count(name, heard):
        return calls.count((name, heard))

    start_directory(b, name="b")
    start_directory(a, name="a")
    for name in ("_publish", "refresh"):
        told(a.directory, name)
    until(lambda: count("_publish", False) >= 5, "some rounds alone")
    assert count("refresh", False) >= 4
    meet(a, b)
    until(lambda: b.peer_id in alive(a))
    calls.clear()
    until(lambda: count("_publish", True) >= 3 * directories.READ_EVERY, "some rounds in company")
    assert 2 <= count("refresh", True) <= 4 and not calls.count(("refresh", False))


@pytest.mark.slow
def test_heartbeat_state_of_an_unknown_peer_is_dropped(nets):
    """An observer is told everything each time, and any number of strangers may say something."""
    a, b = nets.swarm("a", "b")
    watcher = nets.start("watcher", initial_peers=a.maddrs, observe=True)
    start_directory(watcher, role="observer", name="watcher")
    meet(watcher, a)
    until(lambda: b.peer_id in alive(watcher))
    beats = a.directory._beats
    watcher.run(watcher.directory.stop())
    until(lambda: watcher.peer_id not in {**beats._sent, **beats._received, **beats._have}, "the next beat")
    assert b.peer_id in beats._sent and b.peer_id in beats._received


@pytest.mark.slow
def test_observers_see_everybody_and_are_never_counted(nets):
    a, b = nets.swarm("a", "b")
    watcher = nets.start("watcher", initial_peers=a.maddrs, observe=True)
    start_directory(watcher, role="observer", name="watcher")
    meet(watcher, a)
    until(lambda: set(alive(watcher)) == {a.peer_id, b.peer_id}, "the observer's view")
    until(lambda: a.endpoint.is_linked(watcher.peer_id))
    watcher.run(watcher.directory.exchange_all_statuses())
    for network in (a, b):
        assert watcher.peer_id not in alive(network)
        assert watcher.peer_id not in network.directory._known
    assert watcher.peer_id not in a.run(a.dht.statuses(RUN.run_id))


@pytest.mark.slow
def test_a_dead_peer_is_not_counted_from_the_moment_its_link_ends(nets, monkeypatch):
    monkeypatch.setattr(peer_table, "ALIVE_S", 3600.0)  # silence alone would not do it
    a, b = nets.swarm("a", "b")
    until(lambda: b.peer_id in alive(a) and a.peer_id in alive(b))
    kill_daemon(b)
    until(lambda: alive(a) == {}, "the news of a death")
    assert b.peer_id in a.directory._known  # and it is tried again


@pytest.mark.slow
def test_a_peer_that_comes_back_is_counted_again(nets):
    a, b = nets.swarm("a", "b")
    until(lambda: b.peer_id in alive(a))
    b.stop()
    until(lambda: alive(a) == {})
    again = nets.start("b", initial_peers=a.maddrs)
    start_directory(again, name="back")
    meet(again, a)
    until(lambda: alive(a).get(b.peer_id) is not None and alive(a)[b.peer_id].name == "back")
    assert a.run(_maddrs(a, b.peer_id)) == again.maddrs


@pytest.mark.slow
def test_peers_of_another_run_are_not_counted(nets):
    a, b = nets.start("a"), nets.start("b")
    start_directory(a)
    start_directory(b, run=OTHER_RUN)
    meet(b, a)
    header = {"status": status("b", run=OTHER_RUN).model_dump(exclude_defaults=True)}
    with pytest.raises(PeerRefused, match=f"this peer trains {RUN.run_id}"):
        call(b, a, "status", header)
    assert alive(a) == alive(b) == {} and b.peer_id not in a.directory._known


@pytest.mark.slow
def test_a_malformed_status_is_refused_and_changes_nothing(nets):
    a, b = nets.start("a"), nets.start("b")
    start_directory(a)
    for header in ({}, {"status": 1}, {"status": {"run_id": RUN.run_id}}):
        with pytest.raises(PeerRefused, match=r"malformed (Heartbeat|Status)"):
            call(b, a, "status", header)
    assert a.directory._known == {}


def heartbeat(**more):
    return directories.Heartbeat(status=status(**more).model_dump())


def contacts(prefix, count):
    return [{"peer_id": key_of(f"{prefix} {n}"), "maddrs": ["/ip4/127.0.0.1/tcp/1"]} for n in range(count)]


@pytest.mark.slow
def test_one_stranger_cannot_flood_the_directory(nets, monkeypatch):
    monkeypatch.setattr(peer_table, "MAX_HEARSAY", 20)
    a, b, c = nets.start("a"), nets.start("b"), nets.start("c")
    start_directory(a)
    saved = []
    a.directory.subscribe(on_new_address=saved.append)
    for n in range(6):
        beat = {"status": status("b").model_dump(exclude_defaults=True), "contacts": contacts(n, 8)}
        call(b, a, "status", beat)
    known = a.directory._known
    assert len(known) == 21 and saved == []  # 20 that nobody has heard, and the flooder; none of them is remembered
    start_directory(c)
    meet(c, a)
    until(lambda: c.peer_id in alive(a), "an honest newcomer")
    monkeypatch.setattr(peer_table, "MAX_PEERS", len(known))
    d = nets.start("d")
    start_directory(d)
    meet(d, a)
    until(lambda: d.peer_id in alive(a), "who speaks takes the place of hearsay")


@pytest.mark.slow
def test_gossiped_address_is_dialed_only_once(nets):
    """Six messages made a peer knock hundreds of times, at any address."""
    a, b = nets.start("a"), nets.start("b")
    start_directory(a)
    doors = [socket.create_server(("127.0.0.1", 0), backlog=64) for _ in range(4)]
    maddrs = [f"/ip4/127.0.0.1/tcp/{door.getsockname()[1]}" for door in doors]
    names = [{"peer_id": key_of(f"made up {n}"), "maddrs": maddrs} for n in range(3)]
    knocks = []

    def knocked():
        for door in doors:
            door.setblocking(False)
            with contextlib.suppress(BlockingIOError):
                while True:
                    knocks.append(door.accept()[0].close())
        return len(knocks)

    try:
        call(b, a, "status", {"status": status("b").model_dump(exclude_defaults=True), "contacts": names})
        until(lambda: knocked() >= 6 and not a.endpoint._dialing, "the knocks")
        for name in names:
            with pytest.raises(PeerGone, match="did not answer"):
                a.run(a.endpoint.link_to(name["peer_id"], maddrs=maddrs))
            assert name["peer_id"] not in a.run(_due(a))
        assert knocked() == 6, "two addresses each"
    finally:
        for door in doors:
            door.close()


async def _due(network):
    return network.directory._due()


def directory_alone():
    """A directory whose network is never asked: for its own arithmetic. On a running loop."""

    class NoEndpoint:
        peer_id = key_of("me")

        def register_handler(self, *_, **__):
            pass

        def subscribe(self, **_):
            pass

        def observed_maddr(self, _):
            return "/ip4/127.0.0.1/tcp/1"

        def is_guest(self, _):
            return False

        def last_heard(self, _):
            return float("-inf")  # there are no links

    class NoDht:
        def knows(self, _):
            return True

    return directories.PeerDirectory(
        NoEndpoint(), NoDht(), run_id=RUN.run_id, my_status=lambda: status("me"), rng=random.Random(0)
    )


def test_silent_peers_are_retried_with_backoff_and_then_forgotten():
    async def test():
        loop = asyncio.get_running_loop()
        now = [loop.time()]
        loop.time = lambda: now[0]  # no timer is set in here
        directory = directory_alone()
        for n in range(50):
            directory._hear(key_of(f"heard {n}"), heartbeat(maddrs=["/ip4/127.0.0.1/tcp/1"]))
        directory.add_contact(key_of("hearsay"), ["/ip4/127.0.0.1/tcp/1"])
        directory.add_contact(key_of("me"), ["/ip4/127.0.0.1/tcp/1"])
        assert len(directory.alive()) == 50 and len(directory._known) == 51
        assert directory._due() == [key_of("hearsay")]
        directory._on_link_closed(key_of("heard 7"))
        assert len(directory.alive()) == 49
        now[0] += peer_table.ALIVE_S * peer_table.MAX_SLOWNESS + 1  # they are many
        assert directory.alive() == {}
        now[0] += peer_table.FORGET_PEER_S
        directory._hear(key_of("heard 3"), heartbeat())
        directory._forget()
        assert len(directory._known) == peer_table.REMEMBERED
        assert key_of("heard 3") in directory._known and key_of("hearsay") not in directory._known
        for known in directory._known.values():
            known.tried_at = now[0]
        for waited_s in (5, 29, 31):
            now[0] += waited_s - (now[0] - known.tried_at)
            assert (key_of("heard 9") in directory._due()) == (waited_s >= directories.SILENT_RETRY_S)
        del loop.time

    asyncio.run(test())


def test_hearsay_does_not_move_a_live_peer():
    async def test():
        directory, peer = directory_alone(), key_of("a")
        mine, told = ["/ip4/127.0.0.1/tcp/1"], ["/ip4/127.0.0.1/tcp/2"]
        contacts = [Contact(peer_id=peer, maddrs=told)]
        directory._hear(peer, heartbeat(maddrs=mine))
        directory.add_gossip(contacts, source=key_of("b"))
        assert await directory.addresses_to_dial(peer, []) == mine
        directory._on_link_closed(peer)
        directory.add_gossip(contacts, source=key_of("b"))
        assert await directory.addresses_to_dial(peer, []) == told + mine, "it may have moved"
        assert await directory.addresses_to_dial(peer, []) == mine

    asyncio.run(test())


@pytest.mark.parametrize("has_sent_status", [True, False])
def test_address_from_the_user_is_dialed_repeatedly(has_sent_status):
    """As from the address book, where a peer that is alone looks for the others."""

    async def test():
        directory, peer, given = directory_alone(), key_of("a"), ["/ip4/127.0.0.1/tcp/1", "/dns4/a.example/tcp/2"]
        if has_sent_status:
            directory._hear(peer, heartbeat(maddrs=["/ip4/127.0.0.1/tcp/3"]))
            directory._on_link_closed(peer)
        directory.add_contact(peer, given)
        assert [await directory.addresses_to_dial(peer, []) for _ in range(2)] == [given, given]

    asyncio.run(test())


@pytest.mark.slow
def test_in_a_crowd_those_who_hold_a_fragment_find_each_other_by_it(nets, monkeypatch):
    """Each is in a neighborhood of its own, so they do not find each other's status."""
    monkeypatch.setattr(record_tree, "MIN_NEIGHBORS", 0)
    names = {record_tree.hash_bits(key_of(f"peer {n}"))[0]: f"peer {n}" for n in range(20)}
    a = nets.start(names["0"])
    b = nets.start(names["1"], initial_peers=a.maddrs)
    tips = {a: [Tip(version=1, digest="0" * 64, tokens=1), None, None], b: [None, None, None]}
    tips[b][1] = tips[a][0]  # the one after those of a

    async def start(network):
        network.dht.peer_records(RUN.run_id).depth = 1
        network.start_directory(
            run_id=RUN.run_id, my_status=lambda: status(maddrs=network.maddrs[:8], tips=tips[network])
        )

    for network in (a, b):
        network.run(start(network))
        for _ in range(12):
            network.run(network.directory._publish())
    assert b.peer_id not in a.run(a.dht.statuses(RUN.run_id)) and a.directory.is_crowded()
    for _ in range(2):
        a.run(a.directory.refresh())
    assert b.peer_id in a.directory.known()
    until(lambda: b.peer_id in alive(a) and a.peer_id in alive(b))


def test_heartbeats_and_timeouts_slow_down_in_a_large_swarm():
    async def test():
        loop = asyncio.get_running_loop()
        now = [loop.time()]
        loop.time = lambda: now[0]  # no timer is set in here
        directory = directory_alone()
        few, many = peer_table.FEW, 3 * peer_table.FEW
        for count, heartbeat_s, alive_s in ((few, 1.5, 4.5), (many, 8.3, 13.5), (20 * few, 12.0, 18.0)):
            for n in range(count):
                directory._hear(key_of(f"heard {n}"), heartbeat(maddrs=["/ip4/127.0.0.1/tcp/1"]))
            heard_at = now[0]
            for seconds, due in ((heartbeat_s, True), (alive_s, False)):
                now[0] = heard_at + seconds - 0.1
                assert len(directory.alive()) == count
                assert not due or directory._due() == []
                now[0] = heard_at + seconds + 0.1
                assert len(directory._due() if due else directory.alive()) == (count if due else 0)
        del loop.time

    asyncio.run(test())
