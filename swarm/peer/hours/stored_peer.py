"""The disk of a peer that is not training, as a takeover (averaging/takeover.py) reads and changes it."""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any

from swarm.averaging.catch_up.amendment_request import EXCHANGE_S
from swarm.averaging.company import UNKNOWN_FRIENDS, Names, first_peer
from swarm.averaging.state.control import Amendment
from swarm.averaging.takeover import Takeover
from swarm.checkpoint.amendment_file import load_amendment, save_if_newer
from swarm.config import RunConfig
from swarm.errors import NetworkError
from swarm.events import UNHEARD, Bus, Check
from swarm.home.run_store import RunStore, StoredProgress
from swarm.home.transaction import numbered_folders
from swarm.host.files import explain_os_error
from swarm.network.network import Network
from swarm.network.wire.records import Rest, parse
from swarm.peer.hours.checkpoints import fetch_checkpoint
from swarm.peer.join.company_file import add_to_company, load_company, replace_company
from swarm.store.model_bundle import export_command
from swarm.store.models import StoredModel, Wanted, newest_model, stored_progress
from swarm.units import format_count, printable


class PeerOnDisk:
    """Implements `StoredPeer`, which documents most methods. Create it once the network has its directory."""

    def __init__(self, run: RunConfig, store: RunStore, network: Network, bus: Bus) -> None:
        self.model = Rest()
        """It is empty until `read_model` has been called."""
        self._run = run
        self._store = store
        self._network = network
        self._bus = bus
        self._trusted = store.joined_through.read_words()
        self._acquaintances = {*self._trusted, *store.colleagues.read_words()}
        self._company = self._read_company()
        self._stamp: object = None

    def takeover(self) -> Takeover:
        network = self._network
        return Takeover(network.peer_id, self._run.fragments, self, network.directory, network.endpoint)

    # -- The company --------------------------------------------------------------------------------------------------

    @property
    def company(self) -> Names:
        return {peer_id: name for peer_id, name in self._company.items() if not self.is_removed(peer_id)}

    def is_removed(self, peer_id: str) -> bool:
        return self._network.membership.is_removed(peer_id)

    def knows(self, peer_id: str) -> bool:
        return self._run.is_private or peer_id in self._acquaintances

    async def store_company(self, peers: Names) -> None:
        await asyncio.to_thread(replace_company, self._store, peers)
        self._company = dict(peers)

    async def wait_for(self, peers: Names) -> None:
        await asyncio.to_thread(add_to_company, self._store, peers)
        self._company = await asyncio.to_thread(self._read_company)

    def _read_company(self) -> Names:
        """A lost record names somebody who is never online, so that only following the last peer replaces it."""
        record = load_company(self._store)
        if record.is_lost:
            return UNKNOWN_FRIENDS
        if record.peers is None:
            return first_peer(self._run, self._trusted, me=self._network.peer_id)
        return record.peers

    # -- The model ----------------------------------------------------------------------------------------------------

    def read_model(self) -> None:
        """Look at the newest checkpoint if it or the run's end has changed, as by a command. Not on the event loop."""
        stamp = numbered_folders(self._store.checkpoints), self._store.schedule()
        if stamp != self._stamp:
            self.note_model(newest_model(self._store, Wanted(self._run.fragments, is_quick=True)))
            self._stamp = stamp

    def note_model(self, model: StoredModel) -> None:
        progress = StoredProgress.of(self._run, [(one.tokens, one.schedule) for one in model.states], self._store)
        rollback, tokens = model.rank if model.states else (0, 0)
        self.model = Rest(
            rollback=rollback, tokens=tokens, is_whole=progress.is_whole, is_complete=progress.is_complete
        )

    async def fetch_model(self, peer_id: str) -> None:
        """A stage keeps its layers, and a complete run keeps its result (I2)."""
        await asyncio.to_thread(self.read_model)
        progress = await asyncio.to_thread(stored_progress, self._store, self._run, is_quick=True)
        status = self._network.directory.online().get(peer_id)
        if status is None or progress.is_final or (self.model.tokens and not self.model.is_whole):
            return
        name = printable(status.name)
        try:
            adopted = await fetch_checkpoint(
                self._network.endpoint,
                peer_id,
                self._run,
                self._store,
                least=self.model.rank,
                activity=f"getting the model from {name}",
            )
        except OSError as error:
            raise explain_os_error(error, f"cannot write to {self._store.folder}") from None
        await asyncio.to_thread(self.read_model)
        self._bus.emit(
            Check("hand-over", f"got the model after {format_count(self.model.tokens)} tokens from {name}", 0.0)
        )
        if adopted.kept is not None:
            lost = f"{format_count(adopted.lost_tokens)} tokens of this peer's checkpoint are not in {name}'s model"
            self._bus.warn(f"{lost}, and are discarded. That checkpoint is kept: {export_command(adopted.kept)}")

    # -- The owner's changes ------------------------------------------------------------------------------------------

    async def exchange_amendments(self, peer_ids: Iterable[str]) -> None:
        """Give these peers the stored amendment, and store a newer one of theirs. Raises HomeError."""

        async def exchange(peer_id: str) -> None:
            with contextlib.suppress(NetworkError):
                answer, _ = await self._network.endpoint.call(peer_id, "amendment", own, deadline_s=EXCHANGE_S)
                if answer != own:
                    await asyncio.to_thread(self.take_amendment, answer)

        own = await asyncio.to_thread(self.take_amendment, {})
        await asyncio.gather(*map(exchange, peer_ids))

    def take_amendment(self, header: dict[str, Any]) -> dict[str, Any]:
        """Store the amendment in a message if it is newer, and return a message with the newest one.

        Raises:
            BadMessage: The owner has not signed it.
            HomeError: It cannot be stored.
        """
        if "amendment" in header:
            amendment = parse(Amendment, header["amendment"])
            amendment.check(self._run)
            save_if_newer(self._store, amendment)
        newest = load_amendment(self._store)
        return {} if newest is None else {"amendment": newest.model_dump()}


async def fetch_if_further(network: Network, peer_id: str, run: RunConfig, store: RunStore) -> str:
    """Get a resting peer's model for a command. Returns its description, or an empty string. Raises SwarmError."""
    disk = PeerOnDisk(run, store, network, UNHEARD)
    await asyncio.to_thread(disk.read_model)
    before = disk.model.rank
    status = network.directory.resting().get(peer_id)
    if status is not None and status.rest is not None and status.rest.is_whole and status.rest.rank > before:
        await disk.fetch_model(peer_id)
    return f"the model of {run.run_id} after {disk.model.tokens:,} tokens" if disk.model.rank > before else ""
