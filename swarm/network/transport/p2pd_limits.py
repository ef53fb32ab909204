"""Limits on p2pd's connections and memory, which it does not have itself: it sets libp2p's resource limits to infinite.

libp2p's connection manager is no substitute. It spares every new connection, and does not know which ones carry links,
so it would close a run's connections in favor of a flood. `P2pdGuard` chooses instead. Connections in their handshake
and streams are not visible through p2pd's interface, so the system's limit on its open files (watchdog.py) and the
limit on its memory bound those.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path

import psutil
from hivemind.p2p import PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe, write_pbmsg
from hivemind.proto import p2pd_pb2

from swarm.errors import NetworkError
from swarm.network.transport import watchdog
from swarm.network.transport.connection_limits import MAX_CONNECTIONS, MAX_CONNECTIONS_OF_ONE_PEER, OPEN_FILES
from swarm.network.wire.background_tasks import BackgroundTasks

MIB = 1024**2
GC_TARGET_BYTES = 512 * MIB
"""Go collects garbage more often near this size, instead of letting its heap grow to twice the live data"""
HIGH_MEMORY_BYTES = 1024 * MIB
"""Above this memory, only peers with links keep their connections"""
MAX_MEMORY_BYTES = 2048 * MIB
"""Above this memory, p2pd is killed before it exhausts the machine's memory"""
CHECK_S = 0.5

log = logging.getLogger(__name__)


def limit_arguments() -> dict[str, str]:
    """Flags that keep the connection manager from acting. Without any, libp2p would use one with lower limits."""
    return {"connManager": "1", "connLo": str(OPEN_FILES), "connHi": str(OPEN_FILES)}


def limit_environment() -> dict[str, str]:
    """Variables for the watchdog, which p2pd inherits."""
    return {
        watchdog.MAX_FILES_VARIABLE: str(OPEN_FILES),
        "GOMEMLIMIT": str(GC_TARGET_BYTES),
        "GOLOG_LOG_LEVEL": "fatal",  # without a free file, p2pd logs an error in a tight loop, which fills the disk
    }


def peers_to_disconnect(connections: Mapping[bytes, int], linked: Collection[bytes], *, limit: int) -> list[bytes]:
    """The peers whose connections must close so that at most `limit` remain, as far as links allow.

    `connections`: their number by peer id, oldest peer first. The oldest go first, so that a newcomer has time to open
    its link. A link does not protect a peer with too many connections, since anyone can open one."""
    greedy = [peer for peer, count in connections.items() if count > MAX_CONNECTIONS_OF_ONE_PEER]
    idle = [peer for peer, count in connections.items() if count <= MAX_CONNECTIONS_OF_ONE_PEER and peer not in linked]
    excess = sum(connections.values()) - limit
    chosen = []
    for peer in greedy + idle:
        if excess <= 0:
            break
        chosen.append(peer)
        excess -= connections[peer]
    return chosen


class P2pdGuard:
    """Keeps one p2pd within the limits, from `start` until `stop` or the daemon's end."""

    def __init__(self, watchdog_pid: int) -> None:
        self.link_sources: list[Callable[[], Iterable[str]]] = []
        """Each returns the ids of peers with links"""
        self.num_answers = 0
        self._watchdog_pid = watchdog_pid
        self._reader: asyncio.StreamReader
        self._writer: asyncio.StreamWriter
        self._connections: dict[bytes, int] = {}
        self._memory_bytes = 0
        self._background = BackgroundTasks()

    async def start(self, control_socket: Path) -> None:
        """Begin to enforce the limits. Raises NetworkError. The connection stays open, since p2pd accepts none while
        all of its files are in use."""
        try:
            self._reader, self._writer = await asyncio.open_unix_connection(control_socket)
        except OSError as error:
            raise NetworkError("libp2p's daemon stopped answering", why=str(error), do="try again") from None
        self._background.spawn(self._limit_memory())  # a task of its own, since an overloaded p2pd answers late
        self._background.spawn(self._limit_connections())

    async def stop(self) -> None:
        await self._background.stop()
        self._writer.close()

    async def _limit_memory(self) -> None:
        with contextlib.suppress(psutil.Error):  # the daemon's end is reported elsewhere
            for daemon in psutil.Process(self._watchdog_pid).children():
                while self._memory_bytes <= MAX_MEMORY_BYTES:
                    await asyncio.sleep(CHECK_S)
                    self._memory_bytes = daemon.memory_info().rss
                log.error("ending libp2p's daemon, which uses more than %d MiB of memory", MAX_MEMORY_BYTES // MIB)
                daemon.kill()

    async def _limit_connections(self) -> None:
        with contextlib.suppress(OSError, asyncio.IncompleteReadError):  # the daemon has ended
            while True:
                await asyncio.sleep(CHECK_S)
                await self._count_connections()
                await self._close_excess()

    async def _count_connections(self) -> None:
        await write_pbmsg(self._writer, p2pd_pb2.Request(type=p2pd_pb2.Request.LIST_PEERS))
        response = await self._read_response()
        counts = Counter(peer.id for peer in response.peers)  # it has one entry for each connection
        earlier = {peer: counts[peer] for peer in self._connections if peer in counts}
        self._connections = earlier | counts

    async def _close_excess(self) -> None:
        limit = 0 if self._memory_bytes > HIGH_MEMORY_BYTES else MAX_CONNECTIONS
        if sum(self._connections.values()) <= limit:
            return
        linked = {PeerID.from_base58(peer_id).to_bytes() for source in self.link_sources for peer_id in source()}
        chosen = peers_to_disconnect(self._connections, linked, limit=limit)
        for peer in chosen:
            del self._connections[peer]  # if it connects again, it is a newcomer
            disconnect = p2pd_pb2.DisconnectRequest(peer=peer)
            await write_pbmsg(self._writer, p2pd_pb2.Request(type=p2pd_pb2.Request.DISCONNECT, disconnect=disconnect))
        for _ in chosen:  # only now, since a round trip for each is slower than connections arrive on a busy machine
            await self._read_response()

    async def _read_response(self) -> p2pd_pb2.Response:
        response = p2pd_pb2.Response()
        await read_pbmsg_safe(self._reader, response)
        self.num_answers += 1
        return response
