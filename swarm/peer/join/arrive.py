"""Entering a swarm: start networking, link to known peers, find the run, and meet the run's other peers.

A newcomer needs an answer from its initial peers. A peer that has the run, with whatever command it was started, also
asks every peer that it has ever met. If it has a checkpoint, it enters even if none answers, so that a swarm that
was switched off comes back in any order of its peers (I5). Whether it then trains is decided in averaging/company.py.
"""

import asyncio
import contextlib
import functools
import math
import shutil
import time
from collections.abc import Callable, Collection, Coroutine, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.config import PeerConfig, RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.errors import JoinError, NetworkError, NobodyAnswers
from swarm.events import Activity, Bus, Check, Warning
from swarm.home.address_key import key_in, without_key
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import save_run, with_local_paths
from swarm.network.discovery import join
from swarm.network.nat import reachability
from swarm.network.nat.own_relay import OwnRelay
from swarm.network.nat.reachability import Reachability
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.greeting import MUST_UPDATE
from swarm.network.wire.interfaces import listen_choices
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.maddr import host_and_port, located_forwarders, peer_id_of, ranked
from swarm.network.wire.records import Status
from swarm.network.wire.relay_address import is_relayed, through_relay
from swarm.peer.invitations.access_file import load_access, save_changes
from swarm.peer.invitations.address_book import AddressBook
from swarm.peer.invitations.key_file import has_key
from swarm.peer.invitations.key_setup import keys_while_joining, settle_keys
from swarm.peer.invitations.nearby import NearbyPeers
from swarm.peer.invitations.own_forwarders import (
    OwnForwarders,
    is_group_rendezvous,
    named_rendezvous,
    save_rendezvous,
)
from swarm.peer.join.remote import NO_REMOTE, Remote
from swarm.peer.join.run_folder import (
    RunChoice,
    choose_files,
    kept_base,
    resolve_base_folder,
    run_joined_before,
    trusted_peers,
)
from swarm.peer.join.upgrade import upgrade_folder
from swarm.peer.reports.contributor_book import read_names
from swarm.store.server import Server

MEET_S = 5.0
"""A newcomer waits this long until it knows a holder of every fragment."""
LATE_S = 1.0
"""Once it knows enough, it waits this long for the status of every peer, and for a link. A machine that has lost its
power is in the DHT for another minute, and dialing it takes ten seconds."""
RENDEZVOUS_S = 3.0
"""A peer that joins or resumes waits this long for its rendezvous peer."""
REMEMBER_S = 600.0
"""The live peers are put in front of the address book this often. Otherwise, newcomers would push out those that
stay."""
MAX_OWN_MADDRS = 8
WAITING = "for the peer that invited you: ask them to start it"
KEY_REFUSED = (
    "a colleague is online, but does not know this peer or its key. If they are still in this run, ask for the join "
    "command that their peer prints now, and start with that"
)


@dataclass(frozen=True)
class SwarmEntry:
    run: RunConfig
    folder: Path
    """The run's folder in the home folder."""
    base_folder: str | None
    """Where this computer has the run's frozen base model."""
    files: LocalFiles
    """The local files that the run may read as text."""
    trusted: Sequence[str]
    """The peers that this one trusts before it has a history of its own."""
    connection: SwarmConnection
    server: Server
    """It gives other peers the objects that this one shares."""
    remote: Remote = NO_REMOTE

    @property
    def store(self) -> RunStore:
        return RunStore(self.folder)


@dataclass(frozen=True)
class Meeting:
    """The result of meeting the other peers."""

    num_others: int
    reachability: Reachability
    """Whether other peers can dial this one."""
    reachability_s: float
    """It took this many seconds to find that out."""


def enter_swarm(
    config: PeerConfig,
    home: Home,
    network: Network,
    choice: RunChoice,
    bus: Bus,
    *,
    run_id: str | None,
    remote: Remote,
    keeps_weights: bool,
    waits: bool,
) -> SwarmEntry:
    """Start networking, ask the swarm for its run if none was chosen, and store the run in the home folder.

    Args:
        network: It has not started yet, and `prepare_membership` has set it up.
        choice: The run that this peer starts or resumes, if any.
        run_id: The run to look for, as `prepare_membership` has returned it.
        remote: A place that may have the run while none of its peers is online.
        keeps_weights: Whether the peer needs the model's weights, which a rendezvous peer does not.
        waits: Whether a newcomer waits for its initial peers without a timeout.

    Raises:
        JoinError: Nobody has answered, or this peer is not admitted.
        NetworkError: The peer cannot listen on its port.
        HomeError: The run cannot be stored.
    """
    rendezvous = named_rendezvous(config, home, choice.run)
    connection = SwarmConnection(config, home, network, bus, waits=waits, remote=remote)
    expected = choice.run or _run_of_line(config, home)
    if network.membership.is_open:
        network.membership.keys = keys_while_joining(config, home, expected, is_chosen=choice.run is not None)
    network.mismatches.names = _known_names(config, home, network, expected, rendezvous)
    connection.connect(rendezvous, run=expected, run_id=run_id, keeps_weights=keeps_weights)

    named = connection.named_that_answered()
    known = choice.run or remote.run
    if known is None and not named:  # The peers of the join command may be in another run by now, if they answer.
        known = expected
    run = known or network.run(connection.find_run(run_id))
    upgrade_folder(run, home.run_store(run.run_id), bus.emit)
    store = RunStore(save_run(run, home))
    run = with_local_paths(run, store)
    save_rendezvous(store, network.rendezvous.maddrs)
    connection.own_relay.save(store.folder)

    network.run(settle_keys(network, config, home, run, named=named, is_found=known is None))
    network.run(network.enter(run, load_access(store)))
    if not run.is_private:
        network.run(network.share_keys())
    save_changes(store, network.membership)

    base_folder = resolve_base_folder(run, store, choice.base_folder)
    base_folder = kept_base(run, store) or base_folder  # The user's folder can be replaced at any time.
    files = choose_files(run, store, config, is_resumed=not config.initial_peers)
    told = network.run(connection.trusted_by_others())
    trusted = trusted_peers(store, config, me=network.peer_id, told=told)
    network.run(connection.collect_from_remote(run))
    return SwarmEntry(run, store.folder, base_folder, files, trusted, connection, Server(network.endpoint), remote)


def _run_of_line(config: PeerConfig, home: Home) -> RunConfig | None:
    """The stored run that this join command has joined before. A line with an unknown key may be for another."""
    run = run_joined_before(config, home)
    key = key_in(config.initial_peers)
    return run if run is not None and (not key or has_key(home.run_store(run.run_id), key)) else None


def _known_names(
    config: PeerConfig, home: Home, network: Network, run: RunConfig | None, rendezvous: Sequence[str]
) -> dict[str, str]:
    """Peer id -> how a warning calls that peer, for those that the user knows."""
    members = network.membership
    known = [*members.keys.contributors, *members.memory.met, *map(peer_id_of, config.initial_peers)]
    names = {peer_id: friendly_name(peer_id) for peer_id in known}
    if members.owner is not None:
        names[members.owner] = "the run's owner"
    for maddr in [*rendezvous, *located_forwarders(config.initial_peers)]:
        names[peer_id_of(maddr)] = "the rendezvous peer"
    return names | (read_names(home.run_store(run.run_id, make=False)) if run is not None else {})


class SwarmConnection:
    """Connects a peer to the swarm, and tracks how others can reach it. On the network's event loop, except for
    `connect`."""

    def __init__(
        self,
        config: PeerConfig,
        home: Home,
        network: Network,
        bus: Bus,
        *,
        waits: bool = False,
        remote: Remote = NO_REMOTE,
    ) -> None:
        self._config = config
        self._home = home
        self._network = network
        self._bus = bus
        self._waits = waits
        self._remote = remote
        self._needs_peers = False
        """Whether this peer has no state of the run to begin with."""
        self._book = AddressBook(home, me=network.peer_id)
        self._initial_maddrs: list[str] = []
        self._nearby: NearbyPeers | None = None
        self._answered: list[str] = []
        """The ids of the peers that answered at the start."""
        self._publishing: asyncio.Task[None] | None = None
        self._asking: dict[str, asyncio.Task[Status | None]] = {}
        self._linking: list[asyncio.Task[None]] = []
        """Tasks are kept here, because an event loop does not keep them alive."""
        self._forwarders = OwnForwarders(network)
        self.own_relay: OwnRelay
        self._relaying: asyncio.Task[None] | None = None
        self._found = reachability.judge([], port=0)
        self._judged = frozenset[str](), 0
        """The addresses that this peer had when that was found, and the distance of the farthest peer it asked."""
        self._remembered_at = time.monotonic()

    @property
    def reachability(self) -> Reachability:
        """Whether and how other peers can reach this one, as far as is known."""
        return Reachability(self._found.reach, self._found.text + self._forwarders.describe(self._found.reach))

    @property
    def is_deserted(self) -> bool:
        """Whether this peer depends on others for its start, and all of them have left. Any thread may call it."""
        return self._needs_peers and not self._network.endpoint.linked_peers()

    def connect(
        self,
        rendezvous: Sequence[str] = (),
        *,
        run: RunConfig | None = None,
        run_id: str | None = None,
        keeps_weights: bool,
    ) -> None:
        """Start networking. `run`: the one that this peer expects, if any; `run_id`: the one that it looks for. Raises
        JoinError (no peer answers, clock off, identity in use) or NetworkError (port)."""
        config = self._config
        home = self._home
        for leftover in home.path.glob("p2p-*"):  # left by a peer whose watchdog was killed, too
            shutil.rmtree(leftover, ignore_errors=True)
        wanted = [without_key(maddr) for maddr in config.initial_peers if peer_id_of(maddr) != self._network.peer_id]
        if config.initial_peers and not wanted:
            raise JoinError(
                "the initial peers are all this peer itself",
                why="they have the identity of this home folder",
                do="give another peer's address; if the folder was copied from that peer, start with your own --home",
            )
        folder = None if run is None else home.run_folder(run.run_id, make=False)
        is_resumed = folder is not None and RunStore(folder).config.exists()
        has_state = folder is not None and (not keeps_weights or RunStore(folder).has_checkpoints())
        known = [maddr for maddrs in self._book.known_peers().values() for maddr in maddrs] if is_resumed else []
        self._initial_maddrs = list(dict.fromkeys([*wanted, *known]))
        self._needs_peers = bool(wanted) and not has_state
        self.own_relay = OwnRelay(config, home, run_id if run is None else run.run_id, self._bus)
        attempts = [config.listen] if config.listen else list(listen_choices(home.listen_port))
        for attempt, listen in enumerate(attempts):
            try:
                self._answered = self._network.run(
                    self._network.start(
                        folder=home.path,
                        listen=listen,
                        announce=config.announce,
                        initial_peers=self._initial_maddrs,
                        introduce=not config.no_introductions,
                        rendezvous=rendezvous,
                        connect=functools.partial(self._dial, wanted, listen, run_id),
                        relay=self.own_relay.relay,
                    )
                )
                break
            except NetworkError:
                if attempt + 1 == len(attempts):
                    raise
                # another program may have the port of the last start by now; any other port does as well
        port_now = self._port()
        if port_now is not None and not config.listen:
            home.remember_listen_port(port_now)
        is_for_group = is_group_rendezvous(home, rendezvous)
        is_new_run = config.new_swarm and not has_state and not is_for_group
        try:
            timeout_s = config.join_timeout_s if is_new_run else RENDEZVOUS_S
            self._network.run(self._network.rendezvous.wait_until_linked(timeout_s))
        except NobodyAnswers:
            if is_new_run:  # its line for friends would not work; other peers keep trying
                raise
            if is_for_group:
                self._bus.emit(Warning("your group's rendezvous peer does not answer; members join when it is back"))

    async def _dial(self, wanted: list[str], listen: list[str], run_id: str | None) -> list[str]:
        """Link to the first peers, and return their ids. `wanted`: the addresses in the join command."""
        endpoint = self._network.endpoint
        maddrs = self._initial_maddrs
        self._relaying = asyncio.create_task(self.own_relay.stay_online(self._network.relayed_links))
        if self._config.mdns == "on":
            self._nearby = NearbyPeers(self._network, listen, maddrs, run_id)
            self._nearby.start()
        maddrs += [maddr for maddr in await self._remote.look() if maddr not in maddrs]
        if not self._needs_peers or self._remote.can_start_newcomer():
            answered = await join.try_once(endpoint, maddrs, named=wanted) if maddrs else []
            if not answered and endpoint.membership.has_key_refused:
                self._bus.emit(Warning(KEY_REFUSED))
            return answered
        try:
            deadline_s = join.FIRST_TRY_S if self._waits else self._config.join_timeout_s
            return await join.connect(endpoint, maddrs, deadline_s=deadline_s)
        except NobodyAnswers as error:
            if self._remote.refusal:
                raise join.not_admitted(self._remote.refusal) from None
            has_answered = error.why == join.HAS_NO_RUN or MUST_UPDATE in error.why
            advice = "" if has_answered else await self.own_relay.join_advice(self._network.relayed_links)
            if not self._waits:
                error.do = advice or error.do
                raise
        self._bus.emit(Activity("waiting", f"for the peer that invited you; {advice}" if advice else WAITING))
        answered = await join.connect(endpoint, maddrs, deadline_s=math.inf)
        self._bus.emit(Activity("starting"))
        return answered

    async def collect_from_remote(self, run: RunConfig) -> None:
        """Collect what the remote has. Raises JoinError if this peer can start neither from it nor from a peer."""
        if await self._remote.collect(run, needs_state=self._needs_peers, answered=self._answered):
            self._needs_peers = False

    def named_that_answered(self) -> list[str]:
        """The ids of the peers in the join command that answered at the start."""
        named = {peer_id_of(maddr) for maddr in self._config.initial_peers}
        return [peer_id for peer_id in self._answered if peer_id in named]

    def open_port(self) -> None:
        """Ask the router to forward the port, if the user wants that. Not on the event loop."""
        if self._config.open_port and (port := self._port()) is not None:
            self._network.open_port(port, lambda text: self._bus.emit(Check("router", text, 0.0)))

    async def find_run(self, run_id: str | None) -> RunConfig:
        """Ask the swarm for this run, or for the one that it has. Raises JoinError."""
        asked = self.named_that_answered() or (self._answered if run_id else [])  # the id verifies the config
        return await join.find_run(
            self._network.endpoint, self._network.dht, asked, run_id=run_id, deadline_s=self._config.join_timeout_s
        )

    async def trusted_by_others(self) -> list[str]:
        """The peers that the initial peers trusted when they joined; none if there is no join command."""
        return await join.trusted_by(self._network.endpoint, self.named_that_answered())

    async def meet_peers(
        self,
        run: RunConfig,
        my_status: Callable[[], Status],
        trusted: Sequence[str],
        on_directory: Callable[[], None] = lambda: None,
    ) -> Meeting:
        """Start the directory, wait a moment for the other peers' statuses, and ask them whether they can dial this
        peer. Both at the same time, because this peer does not train while it waits. `on_directory` is called before
        the first status is sent. Raises JoinError if this machine's clock is off."""
        network = self._network
        join.serve_run(network.endpoint, run, trusted)
        network.start_directory(run_id=run.run_id, my_status=my_status)
        on_directory()
        if self._nearby is not None and (port := self._port()) is not None:
            self._nearby.announce(run.run_id, port)
        network.directory.subscribe(on_new_address=lambda maddrs: self._book.remember([maddrs]))
        for peer_id in self._answered:
            network.directory.add_contact(peer_id, self._maddrs_of(peer_id))
        others, reachability_s = await asyncio.gather(self._meet(run), self._find_reachability(run))
        join.check_clock(network.endpoint.skews_s.values(), is_last=True)
        self._forwarders.update(self._found.reach)
        publishing = join.publish_run(network.dht, run, others, network.peer_id)
        if others:  # they have published the run already
            self._publishing = asyncio.create_task(_ignore_errors(publishing))
        else:
            await publishing
        return Meeting(len(others), self.reachability, reachability_s)

    async def _find_reachability(self, run: RunConfig) -> float:
        """Link to a few peers that can be dialed, and ask them. Returns the seconds that it took."""
        network = self._network
        began = time.monotonic()
        statuses = await network.dht.statuses(run.run_id)
        public = {p: s.maddrs for p, s in statuses.items() if s.maddrs and s.reach in (reachability.PUBLIC, "")}
        first = list(public)[: reachability.MAX_ASKED]
        for peer_id in first:
            network.directory.add_record(peer_id, public[peer_id])
        self._linking = [asyncio.ensure_future(self._link(peer_id)) for peer_id in first]
        if self._linking:
            await asyncio.wait(self._linking, timeout=LATE_S)
        asked = [peer_id for peer_id in public if network.endpoint.is_linked(peer_id)]
        asked = list(dict.fromkeys([*asked, *self._answered]))
        await self._judge(asked)
        return time.monotonic() - began

    async def _link(self, peer_id: str) -> None:
        with contextlib.suppress(NetworkError):
            await self._network.endpoint.link_to(peer_id)

    async def _meet(self, run: RunConfig) -> list[str]:
        """Wait for the other peers' statuses. Returns the ids of the peers that have sent one."""
        directory = self._network.directory
        self._ask(directory.known())
        await directory.refresh()
        self._ask([peer_id for peer_id in directory.known() if peer_id not in directory.alive()])  # known from the DHT
        deadline = asyncio.get_running_loop().time() + MEET_S
        while asyncio.get_running_loop().time() < deadline:
            if self._asking:
                await asyncio.wait(self._asking.values(), timeout=LATE_S)
            alive = directory.alive()
            if not self._answered or covers(alive.values(), run.fragments):
                break
            if alive and all(status.role == "rendezvous" for status in alive.values()):
                break
            if not alive and directory.resting() and not directory.has_unasked_peers():
                break
            if alive.keys() >= set(directory.known()) and is_untrained(alive.values()):
                break
            await asyncio.sleep(0.3)
            self._ask(directory.known())  # again, because the others may hold more by now
        for peer_id in dict.fromkeys(map(peer_id_of, self._initial_maddrs)):
            # also those that did not answer: they may be back soon, as in a swarm that restarts
            directory.add_contact(peer_id, self._maddrs_of(peer_id))
        return list(directory.alive())

    def _ask(self, peer_ids: Iterable[str]) -> None:
        """Exchange statuses with these peers, except if an exchange is under way."""
        self._asking = {peer_id: task for peer_id, task in self._asking.items() if not task.done()}
        for peer_id in peer_ids:
            if peer_id not in self._asking:
                self._asking[peer_id] = asyncio.ensure_future(self._network.directory.exchange_status(peer_id))

    def dialable_maddrs(self) -> list[str]:
        """The addresses at which other peers may reach this one. A status has room for few, so the best come first."""
        direct = [] if self._found.reach == reachability.OUTBOUND else ranked(self._network.maddrs)
        return [*direct[:1], *self._forwarders.maddrs, *direct[1:]][:MAX_OWN_MADDRS]

    def join_maddrs(self) -> list[str]:
        """Addresses through which a newcomer can join: this peer's, also through its rendezvous peers and its relay,
        or those of public peers if others cannot reach this one."""
        forwarded = self._network.rendezvous.own_maddrs(located=True)
        if relay := self._network.relayed_links.relay:
            forwarded.append(through_relay(self._network.peer_id, relay))
        if forwarded or self._found.reach in (reachability.PUBLIC, ""):
            return [*self._network.maddrs, *forwarded]
        alive = self._network.directory.alive()
        public = [s.maddrs for s in alive.values() if s.reach == reachability.PUBLIC and s.maddrs]
        best = (ranked(maddrs)[0] for maddrs in public)
        return [maddr for maddr in best if not is_relayed(maddr)] or self._network.maddrs

    async def refresh_reachability(self) -> bool:
        """Keep up with a network that changes; called every few seconds. Returns whether the answer to "can other peers
        reach this one?" has changed.

        A peer that is alone looks for all peers that it has ever met, since they may be back. Otherwise it asks the
        others again, if its own addresses have changed (a laptop moves) or a peer farther away can be asked."""
        network = self._network
        alive = self._network.directory.alive()
        before = self._found.reach, self._forwarders.has_rendezvous
        await network.refresh_addresses()
        if not alive:
            for peer_id, maddrs in self._book.known_peers().items():
                network.directory.add_contact(peer_id, maddrs)
        elif time.monotonic() - self._remembered_at > REMEMBER_S:
            self._remembered_at = time.monotonic()
            self._book.remember(status.maddrs for status in alive.values())
        witnesses = [p for p, s in alive.items() if s.reach in (reachability.PUBLIC, "")]
        addresses, farthest = self._judged
        is_news = frozenset(network.maddrs) != addresses or any(
            scope > farthest for scope, _, _ in self._groups(witnesses)
        )
        if is_news or not self._found.reach:
            await self._judge(witnesses)
        self._forwarders.update(self._found.reach)
        return (self._found.reach, self._forwarders.has_rendezvous) != before

    async def _judge(self, witnesses: list[str]) -> None:
        """Ask these peers or the rendezvous peers, whichever are farther away, whether they can dial this one. If none
        answers, what was known stays."""
        network = self._network
        groups = self._groups(witnesses)
        judged = frozenset(network.maddrs), max((scope for scope, _, _ in groups), default=0)
        for _, endpoint, peers in groups or [(0, network.endpoint, [])]:  # a peer without a port needs no witness
            found = await reachability.ask(endpoint, peers, port=self._port())
            if found.reach:
                self._found = found
                self._judged = judged
                network.directory.reach = found.reach
                return

    def _groups(self, witnesses: list[str]) -> list[tuple[int, Endpoint, list[str]]]:
        """The peers that can be asked, by endpoint, with the distance of the farthest one; the farthest group first."""
        rendezvous = self._network.rendezvous
        groups = [
            (max(reachability.peer_scope(endpoint, peer_id) for peer_id in peers), endpoint, peers)
            for endpoint, peers in ((self._network.endpoint, witnesses), (rendezvous.endpoint, rendezvous.linked()))
            if peers
        ]
        return sorted(groups, key=lambda group: -group[0])

    def _maddrs_of(self, peer_id: str) -> list[str]:
        return [maddr for maddr in self._initial_maddrs if peer_id_of(maddr) == peer_id]

    def _port(self) -> int | None:
        places = [place for place in map(host_and_port, self._network.maddrs) if place is not None]
        return places[0][1] if places else None


async def _ignore_errors(publishing: Coroutine[Any, Any, None]) -> None:
    """The participant publishes the run again before it expires."""
    with contextlib.suppress(Exception):
        await publishing


def covers(statuses: Iterable[Status], num_fragments: int) -> bool:
    """Whether these peers hold every fragment of the run between them. A newcomer that does not know a holder of a
    fragment would take the initial weights for the newest state."""
    held = {fragment for status in statuses for fragment in status.held()}
    return held.issuperset(range(num_fragments))


def is_untrained(statuses: Collection[Status]) -> bool:
    """Whether these peers hold some fragments, and know of no training at all. No holder of the others can then have
    more than the initial weights, as when the first stages of a run join together."""
    tips = [tip for status in statuses for tip in status.held().values()]
    tips += [spare.tip for status in statuses for spare in status.spares]
    has_history = any(any(status.pending) or status.vacancies or status.is_returning for status in statuses)
    return bool(tips) and not has_history and not any(tip.version for tip in tips)
