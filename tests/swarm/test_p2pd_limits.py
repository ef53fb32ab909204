"""The limits on p2pd's connections, files and memory, lowered so that a few peers on loopback reach them."""

import contextlib
import socket
import sys

import psutil
import pytest
from hivemind.p2p import PeerID

from swarm.errors import PeerGone
from swarm.network.nat.forwarder import RENDEZVOUS_CAPACITY, RUN_PEER_CAPACITY
from swarm.network.transport import p2pd_limits
from swarm.network.transport.connection_limits import (
    MAX_CONNECTIONS,
    MAX_CONNECTIONS_OF_ONE_PEER,
    MAX_LINKS,
    MAX_STRANGERS,
    OPEN_FILES,
)
from swarm.network.transport.daemon import start_daemon
from swarm.network.transport.direct_streams import open_stream
from swarm.network.transport.p2pd_limits import peers_to_disconnect
from swarm.network.wire.maddr import host_and_port
from tests.swarm.network_support import OFTEN, call, key, key_of, p2pd_of, until

pytestmark = [
    pytest.mark.skipif(sys.platform == "win32", reason="it has no p2pd"),
    pytest.mark.usefixtures("only_p2pd"),
]
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="reads the limits of another process")
RAW = "/test/1"


@pytest.fixture(autouse=True)
def frequent_checks(monkeypatch):
    monkeypatch.setattr(p2pd_limits, "CHECK_S", 0.02)


@pytest.fixture
def public(nets):
    async def echo(link, header, body):
        return header, b""

    network = nets.start("public")
    network.endpoint.register_handler("echo", echo, rate=OFTEN)
    return network


@pytest.fixture
def connect_stranger(public, folder):
    """Connects a daemon that opens no link. Returns a stream, which ends with its connection."""
    daemons = []
    writers = []

    async def accept(info, reader, writer):
        writers.append(writer)

    async def connect(name):
        daemon = await start_daemon(key(name), folder=folder, listen=[], announce=[], share_contacts=False)
        daemons.append(daemon)
        reader, writer, _ = await open_stream(daemon.p2p, public.peer_id, public.maddrs, RAW)
        writers.append(writer)
        return reader

    public.run(public.endpoint.p2p.add_binary_stream_handler(RAW, accept))
    yield lambda name: public.run(connect(name))
    for daemon in daemons:
        public.run(daemon.stop())


def linked_friend(nets, public):
    friend = nets.start("friend")
    call(friend, public, "echo")
    return friend, friend.endpoint.direct_link(public.peer_id)


def assert_link_works(friend, link):
    answer, _ = friend.run(link.call("echo", {"n": 1}, deadline_s=30))
    assert answer["n"] == 1


def connected_peers(network):
    return {peer.peer_id.to_base58() for peer in network.run(network.endpoint.p2p._client.list_peers())}


def wait_until_counted(network, name):
    guard = network._daemon._guard
    until(lambda: key_of(name) in {str(PeerID(peer)) for peer in list(guard._connections)}, name)


@pytest.mark.parametrize(
    ("connections", "limit", "expected"),
    [
        ({b"old": 1, b"friend": 1, b"new": 1}, 3, []),
        ({b"friend": 1, b"old": 2, b"new": 1}, 2, [b"old"]),
        ({b"old": 1, b"friend": MAX_CONNECTIONS_OF_ONE_PEER, b"new": 1}, 0, [b"old", b"new"]),
        ({b"old": 1, b"friend": MAX_CONNECTIONS_OF_ONE_PEER + 1}, 2, [b"friend"]),
    ],
)
def test_who_is_disconnected(connections, limit, expected):
    assert peers_to_disconnect(connections, {b"friend"}, limit=limit) == expected


def test_the_files_suffice_for_all_connections_and_links():
    run_peer = MAX_LINKS + 2 * MAX_STRANGERS + 2 * RUN_PEER_CAPACITY  # with the endpoints for rendezvous and groups
    rendezvous_peer = 2 * MAX_STRANGERS + 2 * RENDEZVOUS_CAPACITY
    outgoing_links = MAX_LINKS
    assert MAX_CONNECTIONS + max(run_peer, rendezvous_peer) + outgoing_links < OPEN_FILES


@pytest.mark.nightly
def test_the_oldest_connection_without_a_link_makes_room(nets, public, connect_stranger, monkeypatch):
    friend, link = linked_friend(nets, public)
    streams = []
    for name in ("first", "second", "third"):
        streams.append(connect_stranger(name))
        wait_until_counted(public, name)
    monkeypatch.setattr(p2pd_limits, "MAX_CONNECTIONS", 2)
    until(lambda: streams[0].at_eof() and streams[1].at_eof(), "the end of the two oldest connections")
    assert connected_peers(public) == {friend.peer_id, key_of("third")}
    assert_link_works(friend, link)


@pytest.mark.slow
def test_high_memory_leaves_only_connections_with_links(nets, public, connect_stranger, monkeypatch):
    friend, link = linked_friend(nets, public)
    stream = connect_stranger("stranger")
    monkeypatch.setattr(p2pd_limits, "HIGH_MEMORY_BYTES", 1)
    until(stream.at_eof, "the end of the stranger's connection")
    assert_link_works(friend, link)


def test_a_daemon_beyond_the_memory_limit_is_ended(public, monkeypatch, caplog):
    monkeypatch.setattr(p2pd_limits, "MAX_MEMORY_BYTES", p2pd_limits.MIB)
    until(lambda: not public.daemon_alive(), "the daemon's end")
    assert "uses more than 1 MiB of memory" in caplog.text


@pytest.mark.slow
def test_the_daemon_gets_its_settings(public):
    p2pd = p2pd_of(public)
    assert p2pd.environ()["GOMEMLIMIT"] == str(p2pd_limits.GC_TARGET_BYTES)
    assert f"-connHi={OPEN_FILES}" in p2pd.cmdline(), "libp2p's own limit of 512 would close connections with links"


@pytest.mark.slow
@on_linux
def test_a_daemon_without_free_files_keeps_its_links_and_recovers(nets, monkeypatch, request):
    files = 64
    with monkeypatch.context() as patch:
        patch.setattr(p2pd_limits, "OPEN_FILES", files)
        public = request.getfixturevalue("public")
    friend, link = linked_friend(nets, public)
    p2pd = p2pd_of(public)
    assert p2pd.rlimit(psutil.RLIMIT_NOFILE) == (files, files)
    with contextlib.ExitStack() as sockets:
        for _ in range(2 * files):
            sockets.enter_context(socket.create_connection(host_and_port(public.maddrs[0])))
        until(lambda: p2pd.num_fds() == files, "the last free file")
        waiting = public.submit(public._daemon.addresses())  # p2pd fails to accept this call, again and again
        for _ in range(20):
            assert_link_works(friend, link)
    assert waiting.result(30)
    assert (public._daemon.folder / "daemon.log").read_text().count("too many open files") == 0
    call(nets.start("newcomer"), public, "echo")


@pytest.mark.slow
def test_the_daemon_is_no_relay(nets, public):
    other = nets.start("other")
    with pytest.raises(PeerGone, match="not supported"):
        other.run(open_stream(other.endpoint.p2p, public.peer_id, public.maddrs, "/libp2p/circuit/relay/0.2.0/hop"))
