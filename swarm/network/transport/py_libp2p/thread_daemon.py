"""The host on trio's thread, behind the interfaces of `Daemon` and of hivemind's `P2P`."""

import asyncio
import contextlib
import ipaddress
import shutil
import socket
import tempfile
import uuid
from collections.abc import Awaitable, Callable, Iterable
from pathlib import Path
from typing import Any

import trio
from hivemind.p2p import P2PContext, P2PHandlerError, PeerID, PeerInfo
from hivemind.p2p.p2p_daemon_bindings.control import DEFAULT_MAX_MSG_SIZE
from hivemind.p2p.p2p_daemon_bindings.datastructures import StreamInfo
from hivemind.proto.p2pd_pb2 import PersistentConnectionRequest as Call
from hivemind.utils.multiaddr import Multiaddr

from swarm.errors import NetworkError
from swarm.network.transport.py_libp2p.connection import Stream
from swarm.network.transport.py_libp2p.host import Host
from swarm.network.transport.py_libp2p.routing import Routing, recent_addresses
from swarm.network.transport.py_libp2p.stream_transport import StreamTransport
from swarm.network.transport.py_libp2p.tcp import tcp_maddr
from swarm.network.transport.py_libp2p.trio_thread import TrioThread
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.network.wire.keys import Keypair
from swarm.network.wire.sockets import bound_socket, listen_error

FLUSH_S, FLUSH_POLL_S = 0.5, 0.01
"""At the end, the last messages of links get this long"""

StreamHandler = Callable[[StreamInfo, asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


class ThreadDaemon:
    can_punch_holes = False
    """To dial from the listening port, Windows would have to let all programs share that port"""

    def __init__(self, p2p: Client, thread: TrioThread, listening: list[socket.socket], folder: Path) -> None:
        self.p2p = p2p
        self.folder = folder
        self._thread = thread
        self._listening = listening

    @classmethod
    async def start(
        cls, keypair: Keypair, *, folder: Path, listen: list[str], announce: list[str], share_contacts: bool
    ) -> ThreadDaemon:
        """Start py-libp2p on its thread, as `start_daemon` describes."""
        with contextlib.ExitStack() as undo:
            listening = [undo.enter_context(bound_socket(maddr)) for maddr in listen]
            try:
                for one in listening:
                    one.listen(socket.SOMAXCONN)
            except OSError as error:
                raise listen_error(listen, str(error)) from None
            try:
                runtime = Path(tempfile.mkdtemp(prefix="p2p-", dir=folder))
            except OSError as error:
                raise NetworkError(f"cannot write to {folder}", why=str(error), do="choose another --home") from None
            undo.callback(shutil.rmtree, runtime, ignore_errors=True)
            thread = TrioThread()
            undo.callback(thread.end)
            places = [one.getsockname()[:2] for one in listening]

            def own_maddrs() -> list[str]:
                return announce or _maddrs_at(places)

            async def start_host() -> Client:
                host = Host(keypair, thread.nursery)
                for one in listening:
                    host.tasks.spawn(host.accept_forever, one)
                return Client(thread, host, Routing(host, own_maddrs, shares_contacts=share_contacts))

            daemon = cls(await thread.run_in_trio(start_host), thread, listening, runtime)
            undo.pop_all()
        return daemon

    def is_alive(self) -> bool:
        return self._thread.is_alive()

    async def ping(self) -> None:
        with contextlib.suppress(ConnectionError):  # its end is reported elsewhere
            await self._thread.run_in_trio(trio.lowlevel.checkpoint)

    def protect_links(self, linked_peers: Callable[[], Iterable[str]]) -> None:
        """Do nothing, since the host knows which of its connections carry links."""

    async def addresses(self) -> list[str]:
        return [f"{maddr}/p2p/{self.p2p.peer_id}" for maddr in self.p2p.routing.own_maddrs()]

    async def stop(self) -> None:
        with contextlib.suppress(ConnectionError):
            await self.p2p.shutdown()
        await asyncio.get_running_loop().run_in_executor(None, self.end)

    def end(self) -> None:
        self._thread.end()
        for one in self._listening:
            one.close()
        shutil.rmtree(self.folder, ignore_errors=True)


class Client:
    """The methods of hivemind's `P2P` and of its `_client` that links and the DHT call, for the asyncio loop."""

    def __init__(self, thread: TrioThread, host: Host, routing: Routing) -> None:
        self.peer_id = PeerID.from_base58(host.peer_id)
        self.host = host
        self.routing = routing
        self._client = self
        self._thread = thread
        self._handling = BackgroundTasks()

    async def connect(self, peer: PeerID, maddrs: Iterable[Multiaddr]) -> None:
        await self._thread.run_in_trio(self.host.connect, peer.to_base58(), [str(maddr) for maddr in maddrs])

    async def disconnect(self, peer: PeerID) -> None:
        self._thread.soon_in_trio(self.host.disconnect, peer.to_base58())

    async def list_peers(self) -> list[PeerInfo]:
        connections = list(self.host.connections)
        return [PeerInfo(PeerID.from_base58(one.peer_id), [Multiaddr(one.tcp.maddr)]) for one in connections]

    async def shutdown(self) -> None:
        async def flush() -> None:
            with trio.move_on_after(FLUSH_S):
                while any(one.carries_links or not one.tcp.is_flushed for one in self.host.connections):
                    await trio.sleep(FLUSH_POLL_S)

        await self._handling.stop()
        await self._thread.run_in_trio(flush)

    async def add_binary_stream_handler(self, protocol: str, handler: StreamHandler) -> None:
        def accept(stream: Stream) -> None:
            transport = StreamTransport(self._thread)
            self._thread.soon_in_trio(self.host.tasks.spawn, transport.carry, stream)
            self._handling.spawn(handler(_info(stream, protocol), transport.reader, transport.writer))

        async def serve(stream: Stream) -> None:
            stream.use_as_link()
            self._thread.soon_in_asyncio(accept, stream)

        self._thread.soon_in_trio(self.host.add_handler, protocol, serve)

    async def call_binary_stream_handler(
        self, peer: PeerID, protocol: str
    ) -> tuple[StreamInfo, asyncio.StreamReader, asyncio.StreamWriter]:
        transport = StreamTransport(self._thread)

        async def open_link() -> Stream:
            stream = await self.host.open_stream(await self.routing.reach(peer.to_base58()), protocol)
            stream.use_as_link()
            self.host.tasks.spawn(transport.carry, stream)
            return stream

        try:
            return _info(await self._thread.run_in_trio(open_link), protocol), transport.reader, transport.writer
        except BaseException:
            transport.close()
            raise

    async def add_protobuf_handler(
        self, name: str, handler: Callable[[Any, P2PContext], Awaitable[Any]], request_type: Any, **options: bool
    ) -> None:
        """Serve calls with one request and one answer, in the envelope that p2pd sends."""

        async def answer(data: bytes, peer_id: str) -> dict[str, bytes]:
            context = P2PContext(handle_name=name, local_id=self.peer_id, remote_id=PeerID.from_base58(peer_id))
            try:
                return {"response": (await handler(request_type.FromString(data), context)).SerializeToString()}
            except Exception as error:
                return {"error": repr(error).encode()}

        async def serve(stream: Stream) -> None:
            call = Call.FromString(await stream.read_message(DEFAULT_MAX_MSG_SIZE))
            result = await self._thread.run_in_asyncio(answer(call.callUnary.data, stream.connection.peer_id))
            await stream.write_message(Call(callId=call.callId, unaryResponse=result).SerializeToString())

        self._thread.soon_in_trio(self.host.add_handler, name, serve)

    async def call_protobuf_handler(self, peer: PeerID, name: str, request: Any, answer_type: Any) -> Any:
        unary = {"peer": peer.to_bytes(), "proto": name, "data": request.SerializeToString()}
        call = Call(callId=uuid.uuid4().bytes, callUnary=unary).SerializeToString()

        async def ask() -> bytes:
            return await self.host.ask(
                await self.routing.reach(peer.to_base58()), name, call, limit=DEFAULT_MAX_MSG_SIZE
            )

        result = Call.FromString(await self._thread.run_in_trio(ask)).unaryResponse
        if result.HasField("error"):
            raise P2PHandlerError(result.error.decode(errors="replace"))
        return answer_type.FromString(result.response)


def _info(stream: Stream, protocol: str) -> StreamInfo:
    return StreamInfo(PeerID.from_base58(stream.connection.peer_id), Multiaddr(stream.connection.tcp.maddr), protocol)


def _maddrs_at(places: list[tuple[str, int]]) -> list[str]:
    """The addresses of listening sockets. One that listens on all interfaces has one for each."""
    maddrs = []
    for host, port in places:
        ips = [ipaddress.ip_address(host)]
        if ips[0].is_unspecified:
            ips = [ip for ip in recent_addresses() if ip.version == ips[0].version and not ip.is_link_local]
        maddrs += [tcp_maddr(str(ip), port) for ip in ips]
    return maddrs
