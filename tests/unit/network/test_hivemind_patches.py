"""hivemind's client of p2pd, mended: nothing stays open, and it does not stop listening."""

import asyncio
import contextlib
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.control import ControlClient, DaemonConnector
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2
from hivemind.utils.multiaddr import Multiaddr

from swarm.network.transport.hivemind_patches import closed_on_failure, is_client_reading, patch_client

PEER = PeerID(b"\x12\x20" + b"x" * 32)


class Daemon:
    """Accepts connections and says what it is told to: None: nothing."""

    def __init__(self, answer: p2pd_pb2.Response | None) -> None:
        self.answer, self.open, self.ever = answer, 0, 0

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.open += 1
        self.ever += 1
        with contextlib.suppress(asyncio.IncompleteReadError):
            while True:
                await read_pbmsg_safe(reader, p2pd_pb2.Request())
                if self.answer is not None:
                    await write_pbmsg(writer, self.answer)
        self.open -= 1
        writer.close()


async def client(folder: Path, daemon: Daemon) -> tuple[Any, asyncio.AbstractServer]:
    server = await asyncio.start_unix_server(daemon.serve, path=str(folder / "control"))
    control = ControlClient(DaemonConnector(Multiaddr(f"/unix{folder}/control")), _initialized_with_create=True)
    p2p = SimpleNamespace(_client=SimpleNamespace(control=control))
    patch_client(p2p)  # type: ignore[arg-type]
    return p2p, server


@pytest.mark.parametrize(
    "answer", [None, p2pd_pb2.Response(type=p2pd_pb2.Response.ERROR, error=p2pd_pb2.ErrorResponse(msg="no route"))]
)
def test_a_dial_in_vain_leaves_no_connection_open(tmp_path: Path, answer: Any) -> None:
    async def scenario() -> None:
        daemon = Daemon(answer)
        p2p, server = await client(tmp_path, daemon)
        control, kept = p2p._client.control, []
        for dial in (lambda: control.stream_open(PEER, ("/x",)), lambda: control.connect(PEER, [])):
            with pytest.raises(Exception, match="no route" if answer else None), closed_on_failure():
                kept.append(dial())  # and nobody's garbage collector helps
                await asyncio.wait_for(kept[-1], 0.05)
        while daemon.open:
            await asyncio.sleep(0.001)
        assert daemon.ever == 2
        server.close()

    asyncio.run(asyncio.wait_for(scenario(), 20))


def test_a_stream_that_is_open_stays_open(tmp_path: Path) -> None:
    async def scenario() -> None:
        daemon = Daemon(
            p2pd_pb2.Response(
                type=p2pd_pb2.Response.OK,
                streamInfo=p2pd_pb2.StreamInfo(
                    peer=PEER.to_bytes(), addr=Multiaddr("/ip4/127.0.0.1/tcp/1").to_bytes(), proto="/x"
                ),
            )
        )
        p2p, server = await client(tmp_path, daemon)
        with closed_on_failure():
            _, _, writer = await p2p._client.control.stream_open(PEER, ("/x",))
        await asyncio.sleep(0.01)
        assert daemon.open == 1 and not writer.is_closing()
        writer.close()
        server.close()

    asyncio.run(scenario())


def test_an_answer_to_a_call_that_was_just_given_up_is_passed_over(tmp_path: Path) -> None:
    async def scenario() -> None:
        p2p, server = await client(tmp_path, Daemon(None))
        control = p2p._client.control
        reader = asyncio.StreamReader()
        control._read_task = asyncio.create_task(control._read_from_persistent_conn(reader))
        given_up, waited_for = (asyncio.create_task(control.call_unary_handler(PEER, "p", b"")) for _ in range(2))
        await asyncio.sleep(0)
        first, second = control._pending_calls
        control._pending_calls[first].cancel()  # its caller has not run since
        for call_id in (first, second):
            feed(
                reader,
                p2pd_pb2.PersistentConnectionResponse(
                    callId=call_id.bytes, callUnaryResponse=p2pd_pb2.CallUnaryResponse(response=b"hello")
                ),
            )
        assert await waited_for == b"hello" and given_up.cancelled() and is_client_reading(p2p)
        reader.feed_eof()
        await control._read_task
        assert not is_client_reading(p2p), "and whoever looks is told"
        server.close()

    asyncio.run(asyncio.wait_for(scenario(), 20))


def test_the_listener_ends_and_closes_the_streams_that_are_open(tmp_path: Path) -> None:
    async def scenario() -> None:
        p2p, server = await client(tmp_path, Daemon(None))
        control, streams = p2p._client.control, asyncio.Queue()
        control.listen_maddr = Multiaddr(f"/unix{tmp_path}/client")
        control._handler = lambda reader, writer: streams.put(writer)
        async with control.listen():
            reader, writer = await asyncio.open_unix_connection(tmp_path / "client")
            accepted = await streams.get()
        assert accepted.is_closing() and await reader.read() == b""
        writer.close()
        server.close()

    asyncio.run(asyncio.wait_for(scenario(), 20))


def feed(reader: asyncio.StreamReader, message: Any) -> None:
    data = message.SerializeToString()
    assert len(data) < 128, "a length of one byte"
    reader.feed_data(bytes([len(data)]) + data)
