"""Watches a swarm without taking part in it. The monitor, export and inference commands use it for a live swarm.

An observer has a temporary identity and no home folder. It asks its initial peers for the run, then each peer directly
for its status, because entries of the DHT may be a minute old. Peers do not count an observer or pass on its address,
and it serves nothing.
"""

import asyncio
import concurrent.futures
import contextlib
import functools
import random
import secrets
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.averaging.state.credit import Credit
from swarm.config import RunConfig
from swarm.errors import NetworkError, NotAdmitted, StateError
from swarm.home.address_key import key_in, without_key
from swarm.host.program import default_home
from swarm.network.access.membership import NO_KEY
from swarm.network.discovery import join
from swarm.network.discovery.peer_count import PeerCount
from swarm.network.discovery.record_tree import MAX_NEIGHBORS
from swarm.network.nat.relay_choice import chosen_relay
from swarm.network.network import Network
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import peer_id_of
from swarm.network.wire.records import Status, Tip
from swarm.network.wire.relay_address import relay_in
from swarm.peer.invitations.access_file import prepare_guest
from swarm.peer.reports.layer_exchange import ask_blocks
from swarm.peer.reports.stage_map import Blocks
from swarm.store.transfer import OnProgress, Patience
lazy from swarm.averaging.catch_up.ask_credit import SwarmCredit
lazy from swarm.averaging.catch_up.download import StateGone, StateShape, download
lazy from swarm.averaging.catch_up.tips import ASK_S, choose_tip, peers_with_tip
lazy from swarm.averaging.state.global_state import GlobalState
lazy from swarm.averaging.state.saved_states import SavedStates

FORGET_S = 60.0
"""a peer that has been silent for longer is not shown"""
TRIES = 8
RESUMED_SHARE = 0.9
"""While a swarm trains, a download continues with an earlier state that has this share of the newest one's tokens"""
LAYER_SOURCES = 3
RECOUNT_S, RECOUNT_LARGE_S = 15.0, 60.0
"""pauses between two counts of the DHT's records, in a swarm with one neighborhood and in a larger one"""


@dataclass(frozen=True)
class Seen:
    """One peer, with what it reports of itself."""

    peer_id: str
    status: Status
    heard_s_ago: float
    alive: bool
    """False if it has been silent for some seconds, or its connection ended, so it does not count"""


@dataclass(frozen=True)
class SwarmSize:
    """The number of a run's peers."""

    peers: int
    error: int | None = 0
    """half the width of the 95 % confidence interval; 0 if exact; None if the DHT did not answer, so that only the
    peers that answer are counted"""


class Observer:
    """Reads a live swarm without training. It is a context manager, and is connected from construction to `close`.

    `home`: folder of a peer whose ticket or key lets the observer in, if the addresses have no key.

    The constructor raises ConfigError (no address), JoinError (no answer, no run, several runs, not invited) and
    NetworkError."""

    def __init__(
        self,
        initial_peers: list[str],
        *,
        run_id: str | None = None,
        join_timeout_s: float = 20.0,
        home: Path | None = None,
    ) -> None:
        key, initial_peers = key_in(initial_peers), list(map(without_key, initial_peers))
        self._initial: defaultdict[str, list[str]] = defaultdict(list)
        for maddr in initial_peers:
            self._initial[peer_id_of(maddr)].append(maddr)
        self._heard: dict[str, tuple[Status, float]] = {}
        self._count: PeerCount | None = None
        self._counting: concurrent.futures.Future[None] | None = None
        self._recount_at = 0.0
        self._blocks: Blocks = []
        self._patience = Patience(is_large=True)
        self.notes: list[str] = []
        """notes for the user about the fetched states"""
        self._relay = chosen_relay(home or default_home(), relay_in(initial_peers))
        self._network = Network(Keypair(secrets.token_bytes(32)))
        prepare_guest(self._network.membership, home or default_home(), run_id, guest=self._network.peer_id, key=key)
        try:
            self.run: RunConfig = self._network.run(self._start(initial_peers, run_id, join_timeout_s))
        except NotAdmitted as error:
            self.close()
            if NO_KEY in error.why:
                raise
            do = "set SWARM_HOME to the home folder of your peer in that run: its ticket is used"
            raise NotAdmitted(error.what, why=error.why, do=do) from None
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Observer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._network.stop()

    @property
    def network(self) -> Network:
        """The observer's network, for requests other than statuses and states, as swarm/inference/swarm_model.py makes
        them."""
        return self._network

    # -- who is there -----------------------------------------------------------------------------------------------

    def ask_everybody(self, *, at_least: int = 1, wait_s: float = 8.0) -> None:
        """Query all known peers. Returns when all have answered and `at_least` of them are online, or
        after `wait_s`. From then on peers send their status with each heartbeat."""
        self._network.run(self._ask_everybody(at_least, wait_s))

    def ask_again(self, *, wait_s: float = 2.0) -> None:
        """Ask all living peers at the same moment, so that the versions that they report can be compared."""
        self._network.run(self._ask(set(self._network.directory.alive()), wait_s))

    def seen(self) -> list[Seen]:
        """Peers that answered in the last minute, trainers first. Raises NetworkError if libp2p's daemon has ended."""
        if not self._network.daemon_alive():
            raise NetworkError("the libp2p daemon has exited", why="something killed p2pd", do="start again")
        alive = self._network.directory.alive()
        if not alive:
            self._network.call_soon(self._meet_initial)  # the directory forgets peers that are silent for minutes
        now = time.monotonic()
        self._heard = {key: heard for key, heard in list(self._heard.items()) if now - heard[1] < FORGET_S}
        seen = [
            Seen(peer_id, status, now - heard_at, peer_id in alive)
            for peer_id, (status, heard_at) in list(self._heard.items())
        ]
        return sorted(seen, key=lambda peer: (peer.status.role != "trainer", peer.status.name, peer.peer_id))

    def size(self) -> SwarmSize:
        """Count the run's peers from the DHT's records. The first call waits for that, at most 30 s; later ones return
        the newest count and renew it in the background.

        Records outlive their peers by a minute or more, and peers without a direct link have none. So an exact
        count is corrected by the statuses that this observer receives."""
        if self._counting is None:
            self._counting = self._network.submit(self._count_records())
            self._counting.result()
        elif self._counting.done() and time.monotonic() >= self._recount_at:
            self._counting = self._network.submit(self._count_records())
        count, directory = self._count, self._network.directory
        if count is None:
            return SwarmSize(len(directory.alive()), error=None)
        if count.error:
            return SwarmSize(count.peers, count.error)
        gone = directory.gone() if count.peers <= MAX_NEIGHBORS else set()  # it cannot keep up with more peers
        return SwarmSize(len((count.peer_ids - gone) | directory.alive().keys()))

    async def _count_records(self) -> None:
        self._count = count = await self._network.dht.count_peers(self.run.run_id)
        is_large = count is not None and count.peers > MAX_NEIGHBORS
        self._recount_at = time.monotonic() + (RECOUNT_LARGE_S if is_large else RECOUNT_S)

    @functools.cached_property
    def _credit(self) -> SwarmCredit:
        """It needs torch, which the notice of a pause must not load."""
        return SwarmCredit(self._network.endpoint, self._network.directory, self.run.fragments)

    def credit(self) -> Credit:
        """Tokens trained by each contributor, as reported by the holders. Refreshed every half minute."""
        self._network.run(self._credit.refresh({}))
        return self._credit.of_model({})

    def unconfirmed(self) -> Credit:
        """The part of `credit` that peers earned while their updates did not agree with the others'."""
        return self._credit.unconfirmed()

    def flagged(self) -> list[str]:
        """The ids of the peers whose updates did not agree with the others' when `credit` was last refreshed."""
        return self._credit.flagged()

    def blocks(self) -> Blocks:
        """The blocks of each fragment, for display. Empty until one of the holders has told them."""
        if not self._blocks:
            holders = [peer_id for peer_id, status in self._network.directory.alive().items() if status.held()]
            for peer_id in random.sample(holders, min(len(holders), LAYER_SOURCES)):
                self._blocks = self._network.run(ask_blocks(self._network.endpoint, peer_id, self.run.fragments))
                if self._blocks:
                    break
        return self._blocks

    async def _start(self, initial_peers: list[str], run_id: str | None, timeout_s: float) -> RunConfig:
        network = self._network
        answered = await network.start(
            folder=Path(tempfile.gettempdir()),
            listen=[],
            announce=[],
            initial_peers=initial_peers,
            observe=True,
            join_timeout_s=timeout_s,
            relay=self._relay,
        )
        run = await join.find_run(network.endpoint, network.dht, answered, run_id=run_id, deadline_s=timeout_s)
        await network.enter(run)
        me = Status(run_id=run.run_id, name="observer", role="observer")
        network.start_directory(run_id=run.run_id, my_status=lambda: me)
        network.directory.subscribe(on_status=self._on_status)
        self._meet_initial()
        return run

    def _meet_initial(self) -> None:
        for peer_id, maddrs in self._initial.items():
            self._network.directory.add_contact(peer_id, maddrs)

    def _on_status(self, peer_id: str, status: Status) -> None:
        self._heard[peer_id] = (status, time.monotonic())

    async def _ask_everybody(self, at_least: int, wait_s: float) -> None:
        directory, loop = self._network.directory, asyncio.get_running_loop()
        deadline = loop.time() + wait_s
        with contextlib.suppress(TimeoutError):  # the initial peers are known even without the DHT
            await asyncio.wait_for(directory.refresh(), wait_s)
        asked: set[str] = set()
        while loop.time() < deadline:
            new = set(directory.known()) - asked  # answers bring the addresses of others
            if new:
                asked |= new
                await self._ask(new, deadline - loop.time())
            elif len(directory.online()) >= at_least:
                return
            else:
                await asyncio.sleep(0.2)

    async def _ask(self, peers: set[str], wait_s: float) -> None:
        tasks = [asyncio.create_task(self._network.directory.exchange_status(peer_id)) for peer_id in peers]
        if tasks:
            _, late = await asyncio.wait(tasks, timeout=max(0.0, wait_s))
            await cancel_and_wait(late)

    # -- the swarm's state ------------------------------------------------------------------------------------------

    def fetch(
        self,
        fragment: int,
        *,
        numel: int,
        num_buffers: int,
        on_progress: Callable[[int, int], None] = lambda done, total: None,
        saved: SavedStates | None = None,
        with_buffers: bool = True,
        digest: str = "",
    ) -> GlobalState:
        """Download a fragment's newest attested state, or the one with this `digest`, and verify it. Raises StateError.

        `numel`, `num_buffers`: the shape of the state, which follows from the run config. With `saved`, the state is
        in its files instead of memory, which may raise OSError. Such a download outlasts a broken link, and a later
        call continues it. Without `with_buffers`, only the weights are fetched.
        """

        def count(done: int, total: int) -> None:
            if saved is not None:
                self._patience.on_progress(done, total)
            on_progress(done, total)

        async def attempt() -> GlobalState:
            return await self._fetch(StateShape(fragment, numel, num_buffers), digest, count, saved, with_buffers)

        return self._network.run(self._patience.repeat(attempt))

    async def _fetch(
        self, shape: StateShape, digest: str, on_progress: OnProgress, saved: SavedStates | None, with_buffers: bool
    ) -> GlobalState:
        async def fetch(tip: Tip) -> GlobalState:
            file = None if saved is None else await saved.begin_download(shape.fragment, tip)
            options: dict[str, Any] = {"on_progress": on_progress, "file": file, "with_buffers": with_buffers}
            return await download(self._network.endpoint, shape, tip.digest, donors, **options)

        problem: StateError | None = None
        for _ in range(TRIES):
            tip, donors = await self._choose(shape.fragment)
            earlier = None if saved is None or digest else saved.downloaded_tip(shape.fragment)
            try:
                if earlier is not None and await self._may_continue(shape.fragment, earlier, tip, donors):
                    with contextlib.suppress(StateGone):
                        return await fetch(earlier)
                return await fetch(Tip(version=0, tokens=0, digest=digest) if digest else tip)
            except StateError as error:  # the swarm replaced this version before the download: take the next one
                problem = error
                await self._ask(set(donors), ASK_S)
        assert problem is not None
        raise problem

    async def _may_continue(self, fragment: int, earlier: Tip, newest: Tip, donors: list[str]) -> bool:
        """Whether an earlier state will do. The final weights are never replaced by earlier ones."""
        alive = self._network.directory.alive()
        is_training = any(not alive[donor].leaving for donor in donors if donor in alive)
        if earlier == newest or not is_training or not RESUMED_SHARE * newest.tokens <= earlier.tokens <= newest.tokens:
            return False
        return bool(await peers_with_tip(self._network.endpoint, donors, fragment=fragment, tip=earlier))

    async def _choose(self, fragment: int) -> tuple[Tip, list[str]]:
        """The tip that the swarm attests, and the peers that can give it."""
        directory = self._network.directory

        async def ask_holders() -> dict[str, Tip | None]:
            await self._ask(set(directory.alive()), ASK_S)  # versions of the same moment are more likely to agree
            tips = {peer_id: status.tip(fragment) for peer_id, status in directory.alive().items()}
            if not any(tips.values()):
                tips = {peer_id: status.spare(fragment) for peer_id, status in directory.alive().items()}
            return {peer_id: tip for peer_id, tip in tips.items() if tip is not None}

        found = await choose_tip(self._network.endpoint, ask_holders, fragment=fragment)
        if found is None:
            raise StateError(
                f"no peer holds fragment {fragment}",
                why="no peer that trains it or has a spare copy has answered",
                do="check the swarm with swarm monitor, or export from a home folder with --home",
            )
        if len(found.peers) == 1:
            why = "there is no other to ask" if found.num_holders == 1 else "no other knows it"
            if (note := f"fragment {fragment} is attested by one peer only: {why}") not in self.notes:
                self.notes.append(note)
        return found.tip, found.peers
