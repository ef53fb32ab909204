"""Introductions between real peers on loopback, where there is no router to open: who is asked what, and what is
refused. The routers are in tests/lab/test_nat.py."""

import asyncio
import socket
from types import SimpleNamespace

import pytest

from swarm.errors import NetworkError, PeerGone, PeerRefused
from swarm.network.nat import hole_punching
from swarm.network.transport.dial_guard import reaches_as_far
from swarm.network.wire.maddr import host_and_port
from tests.swarm.network_support import PATIENCE_S, call, soon

pytestmark = pytest.mark.usefixtures("only_p2pd")


def three(nets, **more):
    third = nets.start("third", **more)
    one = nets.start("one", initial_peers=third.maddrs)
    two = nets.start("two", initial_peers=third.maddrs)
    return third, one, two


@pytest.mark.slow
def test_two_that_are_linked_to_a_third_are_introduced_and_linked(nets):
    third, one, two = three(nets)
    maddr = one.run(one.hole_puncher.request_introduction(two.peer_id))
    seen = third.endpoint.observed_maddr(two.peer_id)
    assert maddr is not None and host_and_port(maddr) == host_and_port(seen)

    async def nobody_knows(peer_id, maddrs):
        assert await one.hole_puncher.request_introduction(peer_id)
        return [f"/ip4/127.0.0.1/tcp/{host_and_port(two.maddrs[0])[1]}"]

    one.peers.find_maddrs = nobody_knows
    link = one.run(one.endpoint.link_to(two.peer_id))
    assert link.peer_id == two.peer_id and two.endpoint.is_linked(one.peer_id)


@pytest.mark.parametrize("introduced", [True, False])
def test_a_peer_that_was_dialed_in_vain_can_still_be_introduced(nets, introduced):
    """What others name is dialed once. Where a third peer is linked to it, it is there."""
    one, place = nets.make("one"), "/ip4/8.8.8.8/tcp/5000"

    async def dialed(peer_id, maddrs):
        raise PeerGone("it did not answer")

    async def introduce(peer_id):
        return place if introduced else None

    directory = SimpleNamespace(reach="punched", reach_of=lambda peer_id: "punched", addresses_to_dial=dialed)
    one.peers.use_directory(directory, [SimpleNamespace(request_introduction=introduce)])
    if introduced:
        assert one.run(one.peers.find_maddrs("x", [])) == [place]
    else:
        with pytest.raises(PeerGone):
            one.run(one.peers.find_maddrs("x", []))


@pytest.mark.slow
def test_hole_punched_connection_is_passed_to_the_daemon(nets):
    """The knocking end dials, and yet behaves as if it had listened: libp2p's greeting comes from it."""
    third, one, _ = three(nets)
    with socket.create_server(("127.0.0.1", 0)) as outside:
        call(third, one, "knock", {"host": "127.0.0.1", "port": outside.getsockname()[1]})
        outside.settimeout(PATIENCE_S)
        connection, (_, port) = outside.accept()
        with connection:
            assert port == host_and_port(one.maddrs[0])[1], "from the port that it listens on"
            connection.settimeout(PATIENCE_S)
            assert b"/multistream/1.0.0" in connection.recv(64)
        one.run(soon(lambda: not one.hole_puncher._forwarding))


@pytest.mark.slow
def test_a_knock_that_nobody_answers_ends_by_itself(nets, monkeypatch):
    monkeypatch.setattr(hole_punching, "KNOCK_S", 0.2)
    third, one, _ = three(nets)
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    call(third, one, "knock", {"host": "127.0.0.1", "port": port})
    one.run(soon(lambda: not one.hole_puncher._forwarding))


PLACES = [
    {},
    {"host": "127.0.0.1"},
    {"host": "evil.example", "port": 5000},
    {"host": "127.0.0.1", "port": 22},
    {"host": "127.0.0.1", "port": 65536},
    {"host": "127.0.0.1", "port": True},
    {"host": "224.0.0.1", "port": 5000},
    {"host": "0.0.0.0", "port": 5000},
    {"host": ["127.0.0.1"], "port": 5000},
]


@pytest.mark.slow
def test_hole_punching_refuses_invalid_addresses(nets):
    third, one, _ = three(nets)
    for place in PLACES:
        with pytest.raises(PeerRefused, match=r"not an IP address|must not be dialled"):
            call(third, one, "knock", place)
        assert not one.hole_puncher._forwarding, place


@pytest.mark.parametrize(
    ("host", "seen", "allowed"),
    [
        ("198.41.0.4", "8.8.8.8", True),
        ("192.168.1.1", "8.8.8.8", False),
        ("127.0.0.1", "8.8.8.8", False),
        ("100.64.0.1", "8.8.8.8", False),
        ("192.168.1.7", "192.168.1.5", True),
        ("fe80::1", "2001:4860:4860::8888", False),
        ("127.0.0.1", "192.168.1.5", False),
        ("::ffff:127.0.0.1", "192.168.1.5", False),
        ("127.0.0.1", "127.0.0.1", True),
        ("169.254.169.254", "192.168.1.5", False),
    ],
)
def test_stranger_cannot_direct_dials_into_the_local_network(host, seen, allowed):
    assert reaches_as_far(host, seen=seen) is allowed
    assert reaches_as_far(host, seen=None) is (host == "198.41.0.4")


@pytest.mark.slow
def test_the_number_of_knocks_is_bounded(nets, monkeypatch):
    monkeypatch.setattr(hole_punching, "MAX_FORWARDED", 2)
    third, one, _ = three(nets)
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    try:
        places = [{"host": "127.0.0.1", "port": server.getsockname()[1]} for server in servers]
        for place in places[:2]:
            call(third, one, "knock", place)
        held = [server.accept() for server in servers[:2]]
        with pytest.raises(PeerRefused, match="too many"):
            call(third, one, "knock", places[2])
        assert len(held) == 2
    finally:
        for server in servers:
            server.close()


@pytest.mark.nightly
def test_unlinked_or_unwilling_peer_makes_no_introduction(nets):
    third, one, two = three(nets, introduce=False)
    with pytest.raises(PeerRefused, match="no such method"):
        call(one, third, "introduce", {"to": two.peer_id})
    assert one.run(one.hole_puncher.request_introduction(two.peer_id)) is None
    with pytest.raises(NetworkError):
        call(two, one, "introduce", {"to": "nonsense"}, maddrs=one.maddrs)


@pytest.mark.slow
def test_stopping_ends_what_is_under_way(nets):
    third, one, _ = three(nets)
    with socket.create_server(("127.0.0.1", 0)) as outside:
        call(third, one, "knock", {"host": "127.0.0.1", "port": outside.getsockname()[1]})
        connection, _ = outside.accept()
        with connection:
            assert one.hole_puncher._forwarding
            one.run(asyncio.wait_for(one.hole_puncher.stop(), PATIENCE_S))
            assert not one.hole_puncher._forwarding
