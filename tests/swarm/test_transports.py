"""py-libp2p beside p2pd: the same wire, the same DHT, and the limits. scripts/test installs py-libp2p.

`SWARM_TRANSPORT=py-libp2p` runs any other test with it.
"""

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from hivemind.p2p import P2PHandlerError, PeerID
from hivemind.proto import crypto_pb2, dht_pb2

from swarm.errors import ConfigError, NetworkError, NobodyAnswers, PeerGone
from swarm.network.discovery import join
from swarm.network.transport.daemon import P2PD, PY_LIBP2P, TRANSPORT_VARIABLE
from swarm.network.transport.direct_streams import WRONG_PROTOCOL, open_stream
from swarm.network.wire.maddr import host_and_port, without_peer_id
from swarm.observer import Observer, SwarmSize
from tests.swarm.network_support import (
    DEAD,
    KEY,
    OFTEN,
    PATIENCE_S,
    RUN,
    call,
    key_of,
    kill_daemon,
    meet,
    soon,
    start_directory,
    until,
)

pytestmark = pytest.mark.slow
PAIRS = [(P2PD, PY_LIBP2P), (PY_LIBP2P, P2PD), (PY_LIBP2P, PY_LIBP2P)]
PACKAGE = "swarm.network.transport.py_libp2p"
RAW = "/test/1"


@pytest.fixture
def start(nets, monkeypatch):
    def start_with(transport=PY_LIBP2P, **options):
        monkeypatch.setenv(TRANSPORT_VARIABLE, transport)
        return nets.start(**options)

    return start_with


def raw_stream(dialer, listener):
    """Both ends of a stream without a link on it, each as (reader, writer)."""
    accepted = []

    async def accept(info, reader, writer):
        accepted.append((reader, writer))

    listener.run(listener.endpoint.p2p.add_binary_stream_handler(RAW, accept))
    reader, writer, _ = dialer.run(open_stream(dialer.endpoint.p2p, listener.peer_id, listener.maddrs, RAW))
    until(lambda: accepted, "the stream")
    return (reader, writer), accepted[0]


def connections(network):
    return list(network.endpoint.p2p.host.connections)


def in_trio(network, function, *arguments):
    return network.run(network._daemon._thread.run_in_trio(function, *arguments), timeout_s=PATIENCE_S)


def connect(network, other):
    """A connection of py-libp2p without a link, on which both sides have finished identifying each other."""
    connection = in_trio(network, network.endpoint.p2p.host.connect, other.peer_id, [without_id(other)])
    until(lambda: network.peer_id in other.endpoint.p2p.routing._contacts and not connection.streams, "identify")
    return connection


def without_id(network):
    return str(without_peer_id(network.maddrs[0], network.peer_id))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("first", "second"), PAIRS)
def test_links_and_the_dht_work_across_transports(start, first, second):
    one = start(first)
    two = start(second, initial_peers=one.maddrs)

    async def echo(link, header, body):
        return {"from": link.peer_id}, body

    large = os.urandom(5 * 10**6)  # more than a window
    one.endpoint.register_handler("echo", echo, rate=OFTEN, max_body=len(large))
    assert call(two, one, "echo", body=large, max_answer=len(large)) == ({"from": two.peer_id}, large)
    for network in (one, two):
        assert network.run(network.dht.publish(KEY, network.peer_id, ttl_s=60))
    reader = start(second, initial_peers=one.maddrs, observe=True)
    assert reader.run(reader.dht.entries(KEY)) == {one.peer_id: one.peer_id, two.peer_id: two.peer_id}

    async def fail(request, context):
        raise ValueError("no such thing")

    one.run(one.endpoint.p2p.add_protobuf_handler("fail", fail, dht_pb2.PingRequest))
    with pytest.raises(P2PHandlerError, match="no such thing"):
        target = PeerID.from_base58(one.peer_id)
        two.run(two.endpoint.p2p.call_protobuf_handler(target, "fail", dht_pb2.PingRequest(), dht_pb2.PingResponse))
    with pytest.raises(PeerGone, match=WRONG_PROTOCOL):
        two.run(open_stream(two.endpoint.p2p, one.peer_id, [], "/unknown/1"))
    kill_daemon(one)
    until(lambda: not two.endpoint.is_linked(one.peer_id), "the end of the link")


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("seeker", "middle"), PAIRS)
@pytest.mark.parametrize("sought", [P2PD, PY_LIBP2P])
def test_a_peer_is_found_by_its_id(start, seeker, middle, sought):
    known, wanted = start(middle), start(sought)
    wanted.run(wanted.endpoint.link_to(known.peer_id, maddrs=known.maddrs))
    searching = start(seeker, observe=True)  # it does not listen, so the other one cannot have dialed it
    searching.run(searching.endpoint.link_to(known.peer_id, maddrs=known.maddrs))

    def is_found():  # identify runs in the background
        return searching.submit(searching.endpoint.link_to(wanted.peer_id)).exception(PATIENCE_S) is None

    until(is_found, "the look-up")


def test_a_look_up_passes_through_several_peers(start, monkeypatch):
    async def stay_apart(routing):
        pass

    monkeypatch.setattr(f"{PACKAGE}.routing.Routing._meet_neighbors", stay_apart)
    chain = [start() for _ in range(5)]
    for one, other in zip(chain, chain[1:], strict=False):
        connect(one, other)
    assert [one.peer_id for one in connections(chain[0])] == [chain[1].peer_id]
    assert chain[0].run(chain[0].endpoint.link_to(chain[-1].peer_id)).greeted
    with pytest.raises(PeerGone, match="not found"):
        chain[0].run(chain[0].endpoint.link_to(key_of("nobody")))


@pytest.mark.nightly
@pytest.mark.alone
def test_the_monitor_counts_all_of_20_mixed_nodes(start, monkeypatch, folder):
    networks = []
    for number in range(20):
        network = start([P2PD, PY_LIBP2P][number % 2], initial_peers=networks[-1].maddrs if networks else [])
        start_directory(network, name=f"peer-{number}")
        join.serve_run(network.endpoint, RUN)
        if networks:
            meet(network, networks[-1])
        networks.append(network)
    everybody = {network.peer_id for network in networks}
    for transport, entry in ((P2PD, networks[1]), (PY_LIBP2P, networks[0])):
        monkeypatch.setenv(TRANSPORT_VARIABLE, transport)
        with Observer(entry.maddrs, home=folder) as observer:

            def recorded(network=observer.network):
                return getattr(network.run(network.dht.count_peers(RUN.run_id)), "peer_ids", None)

            until(lambda: recorded() == everybody, "all records")
            assert observer.size() == SwarmSize(20)


def test_hole_punching_is_off_but_others_are_introduced(start):
    third = start()
    asker, punching, other = (start(transport, initial_peers=third.maddrs) for transport in (P2PD, P2PD, PY_LIBP2P))
    assert asker.run(asker.hole_puncher.request_introduction(punching.peer_id)) is not None
    assert asker.run(asker.hole_puncher.request_introduction(other.peer_id)) is None
    listening = host_and_port(other.maddrs[0])
    assert host_and_port(third.endpoint.observed_maddr(other.peer_id)) != listening  # so it never reports "punched"


def test_dial_errors_name_each_address(start):
    one, two = start(), start()
    with pytest.raises(PeerGone, match=r"\[/ip4/127.0.0.1/tcp/1\] connection refused"):
        one.run(one.endpoint.link_to(key_of("dead"), maddrs=[DEAD]))
    with pytest.raises(PeerGone, match="peer id mismatch"):
        one.run(one.endpoint.link_to(key_of("other"), maddrs=[two.maddrs[0].replace(two.peer_id, key_of("other"))]))


def test_an_address_that_failed_is_not_dialed_again_at_once(start, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.host.BACKOFF_S", 600.0)
    one = start()
    for reason in ("connection refused", "dial backoff"):
        with pytest.raises(PeerGone, match=reason):
            one.run(open_stream(one.endpoint.p2p, key_of("dead"), [DEAD], RAW))


def test_a_peer_on_the_internet_cannot_name_addresses_of_this_machine(start):
    known, wanted, searching = start(), start(), start(observe=True)
    connect(wanted, known)
    connection = connect(searching, known)
    connection.tcp.host = "11.0.0.1"  # only what the guard takes for its source
    with pytest.raises(PeerGone):
        searching.run(searching.endpoint.link_to(wanted.peer_id))
    assert [one.peer_id for one in connections(wanted)] == [known.peer_id]
    connection.tcp.host = "127.0.0.1"
    assert searching.run(searching.endpoint.link_to(wanted.peer_id)).greeted


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("sender", "receiver"), PAIRS)
def test_a_slow_reader_holds_the_writer_back_and_loses_nothing(start, sender, receiver):
    one, two = start(sender), start(receiver)
    (_, writer), (reader, _) = raw_stream(one, two)
    piece, written = os.urandom(2**16), []

    async def write_until_blocked():
        while len(written) < 1024:
            writer.write(piece)
            written.append(piece)
            try:
                await asyncio.wait_for(writer.drain(), 0.3)
            except TimeoutError:
                break
        writer.close()

    one.run(write_until_blocked())
    assert len(written) < 512
    assert two.run(reader.read(), timeout_s=PATIENCE_S) == b"".join(written)


def test_data_beyond_the_window_ends_the_connection(start):
    one, two = start(), start()
    (_, writer), _ends = raw_stream(one, two)
    (connection,) = connections(one)

    async def ignore_the_window():
        for stream in list(connection.streams):
            stream._muxed.send_window = 2**30
        writer.write(bytes(2**24))
        await soon(lambda: connection.is_closed, "the end of the connection")

    one.run(ignore_the_window())
    assert two.daemon_alive()


def test_the_connection_that_holds_most_is_closed_when_buffers_are_full(start, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.connection.MAX_BUFFERED_BYTES", 2**21)
    receiver, modest, greedy = start(), start(), start(P2PD)
    modest.run(modest.endpoint.link_to(receiver.peer_id, maddrs=receiver.maddrs))
    (reader, writer), _ends = raw_stream(greedy, receiver)
    greedy.call_soon(lambda: writer.write(bytes(2**22)))
    until(lambda: reader.at_eof() or reader.exception(), "the end of the stream")
    assert receiver.endpoint.is_linked(modest.peer_id)


def test_streams_beyond_the_limit_are_closed(start, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.connection.MAX_STREAMS", 8)
    one, two = start(observe=True), start()
    connection = connect(one, two)

    async def open_many():
        return [await connection.muxer.open_stream() for _ in range(20)]

    opened = in_trio(one, open_many)
    until(lambda: sum(stream.recv_closed for stream in opened) >= 12, "the refusals")
    until(lambda: len(connections(two)[0].streams) <= 8, "the end of the refused streams")


@pytest.mark.nightly
def test_finished_calls_leave_no_streams(start):
    one = start()
    two = start(initial_peers=one.maddrs)
    for number in range(300):  # more than yamux has slots
        assert two.run(two.dht._node.protocol.call_ping(PeerID.from_base58(one.peer_id))), number
    for network in (one, two):
        for connection in connections(network):
            tables = connection.streams, connection.muxer.streams, connection.muxer.stream_events
            until(lambda tables=tables: max(map(len, tables)) <= 1, "nothing but the link")


def test_idle_connections_make_room_and_links_stay(start, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.host.MAX_CONNECTIONS", 3)
    server, member = start(), start(observe=True)
    member.run(member.endpoint.link_to(server.peer_id, maddrs=server.maddrs))
    strangers = [start(observe=True) for _ in range(4)]
    for stranger in strangers:
        connect(stranger, server)
    assert {one.peer_id for one in connections(server)} == {one.peer_id for one in (member, *strangers[2:])}


def test_silent_sockets_do_not_lock_out_a_newcomer(start, monkeypatch):
    monkeypatch.setattr(f"{PACKAGE}.host.MAX_HANDSHAKES", 4)
    server, newcomer = start(), start(P2PD)
    silent = [socket.create_connection(host_and_port(server.maddrs[0])) for _ in range(10)]
    assert newcomer.run(newcomer.endpoint.link_to(server.peer_id, maddrs=server.maddrs)).greeted
    assert len(server.endpoint.p2p.host._handshakes) <= 4
    for one in silent:
        one.close()


NOISE = b"\x13/multistream/1.0.0\n\x07/noise\n"


@pytest.mark.parametrize(
    "data", [b"\x05hello", b"\xff" * 64, b"\xff\xff\xff\x7f", NOISE + b"\x00\x03abc", NOISE + b"\x00\x00"]
)
def test_a_malformed_handshake_ends_only_its_connection(start, monkeypatch, data):
    monkeypatch.setattr(f"{PACKAGE}.connection.HANDSHAKE_S", 600.0)
    server = start()
    with socket.create_connection(host_and_port(server.maddrs[0]), timeout=PATIENCE_S) as stranger:
        stranger.sendall(data)
        while stranger.recv(4096):
            pass
    assert start(initial_peers=server.maddrs).endpoint.is_linked(server.peer_id)


@pytest.mark.parametrize("maddr", ["/ip4/127.0.0.1/tcp/99999", "/ip4/127.0.0.1/udp/0/quic", "nonsense", "in use"])
def test_an_unusable_listen_address_is_a_clear_error(start, folder, maddr):
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(NetworkError, match="cannot listen on"):
        start(listen=[f"/ip4/127.0.0.1/tcp/{taken.getsockname()[1]}" if maddr == "in use" else maddr])
    assert list(folder.iterdir()) == []


def test_a_system_that_trio_cannot_use_is_a_clear_error(start, folder, monkeypatch):
    def fail(main):
        raise OSError("not supported")

    monkeypatch.setattr("trio.run", fail)
    with pytest.raises(NetworkError, match="cannot use this system's sockets") as caught:
        start()
    assert "not supported" in caught.value.why and list(folder.iterdir()) == []


def test_stopping_frees_the_port_and_the_folder(start, folder):
    one = start()
    one.stop()
    assert not one.daemon_alive() and list(folder.iterdir()) == []
    assert start(listen=[without_id(one)]).daemon_alive()


def test_an_unknown_transport_is_refused(start):
    with pytest.raises(ConfigError, match="SWARM_TRANSPORT='quic' is not a transport"):
        start("quic")


def test_a_secp256k1_key_is_refused(start):
    start()
    from libp2p.crypto.serialization import deserialize_public_key

    key = crypto_pb2.PublicKey(key_type=crypto_pb2.Secp256k1, data=bytes(33))
    with pytest.raises(ValueError, match="not supported"):
        deserialize_public_key(key.SerializeToString())


AS_ON_WINDOWS = """
import multiprocessing.context, pathlib, sys
del multiprocessing.context.ForkProcess
sys.modules["uvloop"] = sys.modules["coincurve"] = None
import swarm.network
from tests.swarm.network_support import Nets
with Nets(pathlib.Path(sys.argv[1])) as nets:
    one = nets.start()
    two = nets.start(initial_peers=one.maddrs)
    print(one.run(one.dht.publish("key", "value", ttl_s=60)), *two.run(two.dht.entries("key")).values())
print(*{"uvloop", "torch", "swarm.network.transport.p2pd"} & set(sys.modules))
"""


def test_the_dht_needs_neither_uvloop_nor_fork(folder):
    environ = os.environ | {TRANSPORT_VARIABLE: PY_LIBP2P}
    command = [sys.executable, "-c", AS_ON_WINDOWS, folder]
    done = subprocess.run(command, env=environ, cwd=Path(__file__).parents[2], capture_output=True, text=True)
    assert done.stdout.split() == ["True", "value"], done.stderr


def test_an_announced_port_0_is_the_port_on_which_the_peer_listens(start):
    one, other = start(P2PD, announce=["/ip4/127.0.0.1/tcp/0"]), start(P2PD)
    assert other.run(join.connect(other.endpoint, one.maddrs, deadline_s=PATIENCE_S)) == [one.peer_id]


def test_an_address_at_which_another_peer_listens_needs_a_new_join_command(start):
    one, other = start(P2PD), start(P2PD)
    stale = one.maddrs[0].replace(one.peer_id, key_of("earlier"))
    with pytest.raises(NobodyAnswers, match="Another peer now listens at this address"):
        other.run(join.connect(other.endpoint, [stale], deadline_s=0.0))
