"""A peer outside its hours. It loads no torch, and answers the members of its run from its disk.

It exchanges statuses like any peer, but no other peer counts it as alive, so it is neither a holder nor a voter.
"""

import asyncio
import contextlib
import dataclasses
import logging
import math
import time
from collections.abc import Callable, Coroutine
from typing import Any

from swarm.averaging.catch_up.amendment_request import serve_amendments
from swarm.config import PeerConfig, RunConfig
from swarm.config.hours import hours_in_utc
from swarm.errors import HomeError, NetworkError, PeerRefused, SwarmError
from swarm.events import Bus
from swarm.home.home import Home
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.records import Status, TextStatus
from swarm.peer.hours.checkpoints import CHECKPOINT_KIND, CheckpointSource
from swarm.peer.hours.outlook import HandoverLine
from swarm.peer.hours.stored_peer import PeerOnDisk
from swarm.peer.invitations.access_file import load_access, prepare_membership, save_changes
from swarm.peer.invitations.key_file import load_keys
from swarm.peer.invitations.own_forwarders import named_rendezvous
from swarm.peer.join.arrive import SwarmConnection
from swarm.peer.join.model_files import MODEL, ModelFiles
from swarm.peer.join.upgrade import upgrade_folder
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.reports.contributor_book import save_names
from swarm.store.server import Server
from swarm.version import VERSION

POLL_S = 0.5
RECORDS_S = 5.0
ADDRESSES_S = 15.0
RETRY_S = 600.0
"""A peer that could not store the model lets others take it for this long."""
MEMORY_BYTES = 2**28
"""It limits the requests that are in memory at once."""

log = logging.getLogger(__name__)


class RestingPeer:
    """Serves one stored run. Call `connect`, then `poll` often, and at the end `close`, all on the main thread.

    Args:
        config: The peer's options.
        starts_at: It returns when the peer's hours begin, or None once the peer is about to exit.
    """

    def __init__(
        self, config: PeerConfig, home: Home, run: RunConfig, bus: Bus, starts_at: Callable[[], float | None]
    ) -> None:
        self.config = with_mdns_choice(dataclasses.replace(config, initial_peers=[], new_swarm=False))
        self.run = run
        self.store = home.run_store(run.run_id)
        self.bus = bus
        self.num_chunks = 0
        """The number of chunks of the shared text that it gives to others."""
        self.server: Server
        self._home = home
        self._starts_at = starts_at
        self._failed_at = -math.inf
        self._has_trained = self.store.fitted_version.exists()  # An owner may only collect the result.
        self._line = HandoverLine(bus)
        keypair = Keypair(home.key_bytes())
        self._name = home.remembered_name(config.name) or friendly_name(keypair.peer_id)
        self.network = Network(keypair, max_upload=config.max_upload or math.inf, memory_bytes=MEMORY_BYTES, bus=bus)

    def connect(self, share: Callable[[RestingPeer], None]) -> None:
        """Go online. `share` adds the objects of features before others hear of this peer. Raises SwarmError."""
        network = self.network
        run = self.run
        upgrade_folder(run, self.store, self.bus.emit)
        prepare_membership(network.membership, self._home, network.keypair, word=None, run=run, run_id=None)
        network.membership.keys = load_keys(self._home, run)
        self._disk = PeerOnDisk(run, self.store, network, self.bus)
        self._disk.read_model()
        self._connection = SwarmConnection(self.config, self._home, network, self.bus)
        self._connection.connect(named_rendezvous(self.config, self._home, run), run=run, keeps_weights=False)
        network.run(network.enter(run, load_access(self.store)))
        if not run.is_private:
            network.run(network.share_keys())
        self._serve()
        share(self)
        self._connection.open_port()
        network.run(self._meet())

    def poll(self, config: PeerConfig) -> None:
        """Apply the limits of this config.

        Raises:
            NetworkError: libp2p's daemon has ended.
            NotAdmitted: The owner has removed this peer.
        """
        network = self.network
        if config.max_upload != self.config.max_upload:
            network.endpoint.limit_upload(config.max_upload or math.inf)
        self.config = dataclasses.replace(self.config, max_upload=config.max_upload, hours=config.hours)
        if not network.daemon_alive():
            raise network.daemon_error()
        if refusal := network.membership.reason_to_leave(network.peer_id, is_alone=False):
            raise join.not_admitted(refusal)
        self._line.update(network.peer_id, self.statuses())

    def close(self) -> None:
        self.network.stop()
        save_changes(self.store, self.network.membership)

    def repeat(self, step: Callable[[], Coroutine[Any, Any, object]], pause_s: float) -> None:
        """Take a step again and again on the network's event loop, until this peer closes."""

        async def repeat_forever() -> None:
            while True:
                try:
                    await step()
                except Exception:  # The next step may work.
                    log.debug("a step of a resting peer has failed", exc_info=True)
                await asyncio.sleep(pause_s)

        self.network.submit(repeat_forever())

    # -- What others may ask ------------------------------------------------------------------------------------------

    def status(self) -> Status:
        can_take_over = self._has_trained and time.monotonic() - self._failed_at >= RETRY_S
        return Status(
            run_id=self.run.run_id,
            name=self._name,
            role="trainer",
            maddrs=self._connection.dialable_maddrs(),
            reach=self._connection.reachability.reach,
            leaving=True,  # So the count of the peers in the DHT leaves it out.
            company=self._disk.company,
            is_returning=True,
            hours=hours_in_utc(self.config.hours),
            rest=self._disk.model.model_copy(update={"starts_at": self._starts_at() if can_take_over else None}),
            text=TextStatus(chunks=self.num_chunks, readings={}) if self.num_chunks else None,
            release=VERSION,
        )

    def statuses(self) -> dict[str, Status]:
        """Return the statuses of this peer and of all others that are online."""
        return {self.network.peer_id: self.status(), **self.network.directory.online()}

    @property
    def model_asked_at(self) -> float:
        """When another peer has last asked for the model, on the monotonic clock."""
        return self._checkpoints.asked_at

    def successor(self) -> Status | None:
        return self._takeover.successor()

    # -- Its services and its tasks -----------------------------------------------------------------------------------

    def _serve(self) -> None:
        endpoint = self.network.endpoint
        self._checkpoints = CheckpointSource(self.run, self.store, self._disk.note_model)
        self.server = Server(endpoint)
        self.server.share(CHECKPOINT_KIND, self._checkpoints)
        self.server.share(MODEL, ModelFiles(self.run, self.store, base=str(self.store.objects)))
        serve_amendments(endpoint, self._on_amendment)

    async def _meet(self) -> None:
        def serve_takeover() -> None:
            self._takeover = self._disk.takeover()
            self._takeover.serve()

        await self._connection.meet_peers(self.run, self.status, self.store.joined_through.read_words(), serve_takeover)
        self.repeat(self._take_over, POLL_S)
        self.repeat(self._keep_records, RECORDS_S)
        self.repeat(self._connection.refresh_reachability, ADDRESSES_S)

    async def _on_amendment(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        try:
            return await asyncio.to_thread(self._disk.take_amendment, header), b""
        except HomeError:  # Its message would reveal a path.
            raise PeerRefused("this peer cannot use its disk") from None

    async def _take_over(self) -> None:
        self.network.directory.keep_linked(self._disk.company)
        try:
            await self._takeover.prepare(self.status(), may_fetch=self.run.is_private)
        except NetworkError as error:  # The next attempt continues.
            log.info("no takeover: %s", error.summary)
            await asyncio.sleep(RECORDS_S)
        except SwarmError as error:
            self._failed_at = time.monotonic()
            self.bus.warn(f"this peer cannot take the model over before its hours: {error.summary}")
            await asyncio.sleep(RETRY_S)

    async def _keep_records(self) -> None:
        """The owner's commands change the files of its peer, and peers that train tell only each other."""
        network = self.network
        notice = (await asyncio.to_thread(load_access, self.store)).notice.encode()
        if network.membership.is_newer(notice):
            network.membership.take(notice)
            network.notices.pass_on()
        await asyncio.to_thread(save_changes, self.store, network.membership)
        await asyncio.to_thread(save_names, self.store, network.directory.online())
        with contextlib.suppress(HomeError):
            await self._disk.exchange_amendments(network.directory.online() if self.run.access else ())
        await asyncio.to_thread(self._disk.read_model)
