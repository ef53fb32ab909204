"""All of a peer's networking, on one thread with an asyncio loop beside the training: daemon, endpoint, DHT, directory.

Other threads use `Network.run(coroutine)`. Nothing forks: the processes of hivemind's own DHT and averager share pipes
with their parent, outlive it and hide partial failures.
"""

import asyncio
import concurrent.futures
import contextlib
import logging
import math
import random
import statistics
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from pathlib import Path
from typing import Any, Protocol

from swarm.config import RunConfig
from swarm.errors import NetworkError
from swarm.events import UNHEARD, Bus, Warning
from swarm.host.processes import interruptible_result
from swarm.network.access.membership import NOT_ADMITTED, AccessMemory, Membership
from swarm.network.discovery import join
from swarm.network.discovery.dht import Dht
from swarm.network.discovery.key_exchange import KeyExchange
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.discovery.removal_notices import RemovalNotices
from swarm.network.nat import reachability
from swarm.network.nat.dial_chain import install_dial_chain
from swarm.network.nat.forwarded_links import ForwardedLinks
from swarm.network.nat.forwarder import RENDEZVOUS_CAPACITY, RUN_PEER_CAPACITY, Forwarder
from swarm.network.nat.hole_punching import HolePuncher
from swarm.network.nat.port_mapping import PortMapping
from swarm.network.nat.relayed_links import RelayedLinks
from swarm.network.nat.rendezvous import RENDEZVOUS_PROTOCOL, RendezvousLinks, serve_pings
from swarm.network.run_peers import RunPeers
from swarm.network.transport.body_budget import BodyBudget, body_limit
from swarm.network.transport.connection_limits import raise_open_file_limit
from swarm.network.transport.daemon import Daemon, start_daemon
from swarm.network.transport.endpoint import PROTOCOL, Endpoint
from swarm.network.transport.greeting import Mismatches
from swarm.network.transport.tls import TlsIdentity
from swarm.network.wire.interfaces import with_usable_addresses
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import host_and_port, is_forwarded, located_forwarders
from swarm.network.wire.records import Status

WATCH_S = 0.5
DAEMON_WARNING_S = 20.0
DAEMON_HUNG_S = 120.0
"""A daemon that has not answered for these times is reported, and then counts as ended"""
DAEMON_TOPIC = "daemon"
STEP_S = 5.0
"""The timeout for each component to start or stop"""

log = logging.getLogger(__name__)


class _Stoppable(Protocol):
    async def stop(self) -> None: ...


class Network:
    """A peer's connections: its daemon, its links, the DHT and the directory of peers.

    `max_upload`: bytes per second; `memory_bytes`: main memory that this program may use; `bus` gets the warnings
    about who must update, and about a daemon that hangs."""

    def __init__(
        self,
        keypair: Keypair,
        *,
        clock: Callable[[], float] = time.time,
        max_upload: float = math.inf,
        memory_bytes: float = math.inf,
        bus: Bus = UNHEARD,
    ) -> None:
        raise_open_file_limit()
        self.membership = Membership(clock=clock)
        """Decides which peers this one admits. Set what is known about the run here before `start`"""
        self.mismatches = Mismatches(bus)
        self.keypair = keypair
        self.peer_id = keypair.peer_id
        self.clock = clock
        self.peers = RunPeers(self.peer_id, self.membership)
        self._max_upload = max_upload
        self._budget = BodyBudget(limit=body_limit(memory_bytes), peers=self.peers)
        self.endpoint: Endpoint
        self.dht: Dht
        self.directory: PeerDirectory
        self.hole_puncher: HolePuncher
        self.rendezvous: RendezvousLinks
        self.rendezvous_puncher: HolePuncher
        """The hole puncher for introductions by rendezvous peers outside the run"""
        self.forwarder: Forwarder
        self.forwarded_links: ForwardedLinks
        self.relayed_links: RelayedLinks
        self.notices: RemovalNotices
        self.has_notices = self.has_directory = False
        """Links are accepted before the run is known, and so before these two components exist"""
        self.maddrs: list[str] = []
        self.daemon_silent_s = 0.0
        """How long the daemon has not answered, without the time in which this process was asleep"""
        self._bus = bus
        self._listen: list[str] = []
        self._parts: list[_Stoppable] = []
        """What has been created so far; they stop in the reverse order"""
        self._mapping: PortMapping | None = None
        self._daemon: Daemon | None = None
        self._watcher: asyncio.Task[None] | None = None
        self._stopping = threading.Lock()
        self._loop = asyncio.new_event_loop()
        self._loop.set_exception_handler(_log_quietly)
        self._thread = threading.Thread(target=self._loop.run_forever, name="network", daemon=True)
        self._thread.start()

    def submit[T](self, coroutine: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop)

    def run[T](self, coroutine: Coroutine[Any, Any, T], *, timeout_s: float | None = None) -> T:
        """Run a coroutine on the network's thread and wait for its result. Not to be called from that thread."""
        future = self.submit(coroutine)
        try:
            return interruptible_result(future, timeout_s)
        except BaseException:
            future.cancel()
            raise

    def call_soon(self, function: Callable[[], object]) -> None:
        self._loop.call_soon_threadsafe(function)

    async def start(
        self,
        *,
        folder: Path,
        listen: list[str],
        announce: list[str],
        initial_peers: list[str],
        observe: bool = False,
        join_timeout_s: float = 4.0,
        introduce: bool = True,
        rendezvous: Sequence[str] = (),
        connect: Callable[[], Awaitable[list[str]]] | None = None,
        relay: str = "",
    ) -> list[str]:
        """Start the daemon and join the DHT; returns the peer ids that answered.

        Raises NetworkError (cannot listen) or JoinError (nobody answers, clock off, identity in use).
        `introduce`: help peers behind routers to connect with each other, and forward their links.
        `rendezvous`: addresses of rendezvous peers, besides those that `initial_peers` lead through.
        `connect`: links to the initial peers by rules of its own, and returns the ids of those that answered.
        `relay`: for links that nothing else can carry (nat/relayed_links.py).
        """
        daemon = await self._start_daemon(folder, listen, announce, accept_incoming=not observe)
        # first, so that it stops after the links that it forwards
        outside = self._make_endpoint(daemon, RENDEZVOUS_PROTOCOL, Membership())
        self.rendezvous = self._own(RendezvousLinks(outside, [*rendezvous, *located_forwarders(initial_peers)]))
        self.peers.use_rendezvous(self.rendezvous)
        self.endpoint = self._own(self._make_endpoint(daemon, PROTOCOL, self.membership))
        outside.share_upload_limit(self.endpoint)
        identity = TlsIdentity(self.keypair, daemon.folder)
        self.forwarded_links = self._own(ForwardedLinks(self.endpoint, self.rendezvous, identity, self.peers))
        self.relayed_links = self._own(RelayedLinks(self.keypair, identity, self.peers))
        install_dial_chain(self.endpoint, self.relayed_links, self.forwarded_links)
        await self.relayed_links.use(relay)
        visible = await self._serve(daemon, capacity=RUN_PEER_CAPACITY if introduce else 0, observe=observe)
        listening = [address for address in map(host_and_port, visible) if address and daemon.can_punch_holes]
        inside = min(listening, key=lambda address: ":" in address[0], default=None)  # IPv6 addresses change every day
        self.hole_puncher = self._own(HolePuncher(self.endpoint, inside=inside, willing=introduce))
        self.rendezvous_puncher = self._own(HolePuncher(outside, inside=inside, willing=False))
        if not observe:
            self.rendezvous.stay_linked()
        answered: list[str] = []
        if connect is not None:
            answered = await connect()
        elif initial_peers:
            answered = await join.connect(self.endpoint, initial_peers, deadline_s=join_timeout_s)
        direct = [peer_id for peer_id in answered if self.endpoint.direct_link(peer_id)]
        known = [maddr for maddr in initial_peers if maddr.rsplit("/", 1)[-1] in direct and not is_forwarded(maddr)]
        self.dht = await Dht.start(
            daemon, self.keypair, initial_peers=known, observe=observe, clock=self.clock, membership=self.membership
        )
        self._own(self.dht)
        self.dht.depth_hint = lambda: statistics.median_high(self.endpoint.hints_heard("depth") or [0])
        self.maddrs = with_usable_addresses(visible, self._listen)
        return answered

    async def start_as_rendezvous(self, *, folder: Path, listen: list[str], announce: list[str]) -> None:
        """Start as a peer that connects the peers of any run, and joins none (nat/rendezvous.py).

        Register further services with `endpoint` afterwards, and then call `accept_links`. Raises NetworkError."""
        daemon = await self._start_daemon(folder, listen, announce, share_contacts=False)
        self.endpoint = self._own(self._make_endpoint(daemon, RENDEZVOUS_PROTOCOL, Membership()))
        serve_pings(self.endpoint)
        self.hole_puncher = self._own(HolePuncher(self.endpoint, inside=None, willing=True))

    async def accept_links(self) -> None:
        """Begin to serve as a rendezvous peer. Raises NetworkError."""
        assert self._daemon is not None
        visible = await self._serve(self._daemon, capacity=RENDEZVOUS_CAPACITY)
        self.maddrs = with_usable_addresses(visible, self._listen)

    def add_endpoint(self, protocol: str) -> Endpoint:
        """Create an endpoint for a protocol outside the run. Register its handlers, and then call `start_endpoint`."""
        assert self._daemon is not None
        return self._own(self._make_endpoint(self._daemon, protocol, Membership()))

    async def start_endpoint(self, endpoint: Endpoint) -> None:
        """Let an added endpoint accept links. Raises NetworkError."""
        await _ask_daemon(endpoint.start())

    def _own[P: _Stoppable](self, part: P) -> P:
        self._parts.append(part)
        return part

    async def _start_daemon(self, folder: Path, listen: list[str], announce: list[str], **options: bool) -> Daemon:
        self._daemon = await start_daemon(self.keypair, folder=folder, listen=listen, announce=announce, **options)
        self._watcher = asyncio.create_task(self._watch(self._daemon))
        self._listen = [] if announce else listen
        return self._daemon

    def _make_endpoint(self, daemon: Daemon, protocol: str, membership: Membership) -> Endpoint:
        return Endpoint(
            daemon,
            self.peer_id,
            clock=self.clock,
            budget=self._budget,
            peers=self.peers,
            max_upload=self._max_upload,
            membership=membership,
            protocol=protocol,
            mismatches=self.mismatches,
        )

    async def _serve(self, daemon: Daemon, *, capacity: int, observe: bool = False) -> list[str]:
        """Begin to accept links, and to forward up to `capacity` of them. Returns the addresses that libp2p names."""
        reachability.serve(self.endpoint)
        self.forwarder = self._own(Forwarder(self.endpoint, capacity=capacity))
        if capacity and not observe:
            await _ask_daemon(self.forwarder.start())
        await _ask_daemon(self.endpoint.start())
        return [] if observe else await _ask_daemon(daemon.addresses())

    async def _watch(self, daemon: Daemon) -> None:
        while daemon.is_alive():
            await asyncio.sleep(WATCH_S)
            try:
                await asyncio.wait_for(daemon.ping(), 2 * WATCH_S)
            except TimeoutError:
                self._note_daemon_silence(self.daemon_silent_s + 3 * WATCH_S)
            else:
                self._note_daemon_silence(0.0)
        log.error("libp2p's daemon is gone")

    def _note_daemon_silence(self, seconds: float) -> None:
        was_reported = self.daemon_silent_s >= DAEMON_WARNING_S
        self.daemon_silent_s = seconds
        if seconds >= DAEMON_WARNING_S and not was_reported:
            text = "the libp2p daemon stands still, so this peer reaches no others. It exits unless that ends soon"
            self._bus.emit(Warning(text, DAEMON_TOPIC))
        elif was_reported and not seconds:
            self._bus.emit(Warning("the libp2p daemon answers again", DAEMON_TOPIC, is_over=True))

    async def enter(self, run: RunConfig, memory: AccessMemory | None = None) -> None:
        """Apply the run's access rules, once its config is known. `memory`: as in `Membership.enter`."""
        self.membership.enter(run, memory)
        for link in self.endpoint.links_to_end():
            link.close(NOT_ADMITTED)
        if self.membership.owner is not None:
            self.notices = self._own(RemovalNotices(self.endpoint, self.peers))
            self.has_notices = True

    async def share_keys(self) -> None:
        """Exchange the keys of an open run with its peers from now on. Call it after `enter`."""
        await self._own(KeyExchange(self.endpoint)).start()

    def start_directory(self, *, run_id: str, my_status: Callable[[], Status]) -> None:
        """Begin to exchange statuses with the peers of a run. On the network's thread, once the run is known."""
        self.directory = PeerDirectory(self.endpoint, self.dht, run_id=run_id, my_status=my_status, rng=random.Random())
        self.peers.use_directory(self.directory, [self.hole_puncher, self.rendezvous_puncher])
        self.has_directory = True
        self._own(self.directory).start()

    async def refresh_addresses(self) -> None:
        """Update `maddrs`, because a laptop moves from one network to another."""
        assert self._daemon is not None
        with contextlib.suppress(Exception):  # the next refresh comes soon
            maddrs = with_usable_addresses(await asyncio.wait_for(self._daemon.addresses(), STEP_S), self._listen)
            if self._mapping is not None:
                maddrs += [f"{maddr}/p2p/{self.peer_id}" for maddr in self._mapping.maddrs]
            if set(maddrs) != set(self.maddrs):
                self.maddrs = maddrs

    def open_port(self, port: int, say: Callable[[str], None]) -> None:
        """Have the router forward a port until `stop`. Not on the network's thread."""
        self._mapping = PortMapping(port, say)
        self.run(self.refresh_addresses())

    def daemon_alive(self) -> bool:
        """Whether libp2p's daemon is running and does not hang."""
        return self._daemon is not None and self._daemon.is_alive() and self.daemon_silent_s < DAEMON_HUNG_S

    def daemon_error(self) -> NetworkError:
        """Why the peer cannot go on, once the daemon is not alive."""
        do = "start again: the same command resumes"
        if self.daemon_silent_s >= DAEMON_HUNG_S:
            return NetworkError("the libp2p daemon hangs", why=f"it has not answered for {DAEMON_HUNG_S:.0f} s", do=do)
        return NetworkError("the libp2p daemon has exited", why="something killed p2pd", do=do)

    def stop(self) -> None:
        """End everything that `start` began, even if it failed or has not finished. It may be called twice, and from
        any thread but the network's own."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("the network cannot stop itself from its own thread")
        with self._stopping:
            if not self._thread.is_alive():
                return
            if self._mapping is not None:
                self._mapping.close()
            try:
                with contextlib.suppress(TimeoutError, concurrent.futures.TimeoutError):
                    self.run(self._stop(), timeout_s=6 * STEP_S)
            finally:
                self._loop.call_soon_threadsafe(self._loop.stop)
                self._thread.join(timeout=10)
                if self._daemon is not None:  # even if the loop does not react
                    self._daemon.end()
                if not self._thread.is_alive():
                    self._loop.close()

    async def _stop(self) -> None:
        if self._watcher is not None:
            self._watcher.cancel()
        await self._cancel_all()  # a start() that is under way ends its daemon itself
        for part in reversed(self._parts):
            await _bounded(part.stop())
        if self._daemon is not None:
            await _bounded(self._daemon.stop(), 3 * STEP_S)
        await self._cancel_all()
        await asyncio.get_running_loop().shutdown_default_executor()

    async def _cancel_all(self) -> None:
        rest = asyncio.all_tasks() - {asyncio.current_task()}
        for task in rest:
            task.cancel()
        if rest:
            await asyncio.wait(rest, timeout=STEP_S)


async def _ask_daemon[T](request: Coroutine[Any, Any, T]) -> T:
    try:
        return await asyncio.wait_for(request, STEP_S)
    except Exception as error:  # it answered a moment ago, so it must have died since
        why = str(error) or type(error).__name__
        raise NetworkError("libp2p's daemon stopped answering", why=why, do="try again") from error


async def _bounded(step: Coroutine[Any, Any, None], limit_s: float = STEP_S) -> None:
    try:
        await asyncio.wait_for(step, limit_s)
    except Exception:  # the other components must still stop
        log.debug("while stopping", exc_info=True)


def _log_quietly(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Logs errors of tasks that are never awaited. Most are hivemind's, about malformed bytes from unknown peers."""
    log.debug("%s", context.get("message"), exc_info=context.get("exception"))
