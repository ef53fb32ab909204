"""Connects a peer's company (averaging/company.py) to its disk, its network and its remote."""

import asyncio
import logging
import threading
import time

from swarm.averaging.averager import Averager
from swarm.averaging.company import CompanyRecord, LastActivePeers
from swarm.averaging.spares.last_holders import Holder
from swarm.checkpoint.autosave import Autosave
from swarm.errors import HomeError, NobodyAnswers
from swarm.events import Warning
from swarm.network.nat.first_contact import lacks_network
from swarm.network.network import Network
from swarm.peer.join.arrive import SwarmEntry
from swarm.peer.join.company_file import load_company, save_company
from swarm.peer.reports.contributor_book import read_names
from swarm.units import format_names

COMPANY_POLL_S = 0.2
DEAF_S = 2.0
"""If the daemon has not answered for this long, that is why others have fallen silent."""

log = logging.getLogger(__name__)


class CompanyKeeper:
    def __init__(self, averager: Averager, entry: SwarmEntry, network: Network, saving: Autosave) -> None:
        self._averager = averager
        self._checkpoints = saving
        self._has_asked_for_checkpoint = False
        self._is_alone_allowed = False
        self._entry = entry
        self._network = network
        self._is_leaving = False
        self._saved: tuple[CompanyRecord, dict[int, Holder]] | None = None
        self._saving = threading.Lock()
        self.error: HomeError | None = None
        """Why the peer must leave: it has company, and its next start would not wait for that."""
        self._deserted_at = time.monotonic()
        record = load_company(entry.store)
        self._knows_company = bool(record.peers)
        """Whether other peers were training when this one left."""
        record = entry.remote.add_to_company(record, averager)
        self.company = LastActivePeers(averager, record, network.membership, read_names(entry.store))

    async def start(self, *, alone: bool) -> None:
        """Decide whether the peer may train, and keep its record up to date from now on. Raises HomeError."""
        self._is_alone_allowed = alone
        self._poll()
        await asyncio.to_thread(self.save)
        if self.error is not None:
            raise self.error
        self._averager.context.spawn(self._poll_forever())
        self._averager.context.spawn(self._save_forever())

    def begin_leaving(self) -> None:
        """Note that this peer has stopped training, or is about to. Any thread may call it."""
        self._is_leaving = True

    def go_alone(self) -> None:
        """Wait no longer for absent peers. Call it on the network's event loop."""
        if names := self.absent_names():
            self.company.go_alone()
            text = f"this peer trains without {names}. When they meet, the shorter of their histories is discarded"
            self._averager.context.emit(Warning(text))

    def absent_names(self, *, for_s: float = 0.0) -> str:
        """Whom this peer has waited for that long, while no other could end the wait. Empty if there is nobody."""
        return format_names(self.company.absent.values()) if time.monotonic() - self._deserted_at >= for_s else ""

    def overdue(self, timeout_s: float) -> NobodyAnswers | None:
        """The error for a script that has waited this long."""
        names = self.absent_names(for_s=timeout_s)
        if not names:
            return None
        return NobodyAnswers(
            f"this peer has waited {timeout_s:.0f} s for {names}, and stops",
            why="they may have trained on since it left, so what it trained alone would be discarded",
            do=f"{self.advice()}. To train without them, add --alone, or alone=True in Python",
        )

    def advice(self) -> str:
        """How the user can get the model of the absent peers."""
        if self.company.strangers_ahead:
            return "if you trust them, start again with the join command that their peer shows"
        return "run this peer while theirs is running"

    def asks_for_checkpoint(self) -> bool:
        """Whether to write a checkpoint now. True once after the last other peer has left. Without a checkpoint, a
        crash would put this one behind it."""
        company = self.company
        would_be_last = not (company.peers or company.further_peers(self._versions()))
        is_needed = would_be_last and bool(company.further_peers(self._saved_versions()))
        is_new = is_needed and not self._has_asked_for_checkpoint
        self._has_asked_for_checkpoint = is_needed
        return is_new

    def save(self) -> None:
        """Write the record if it has changed. While the peer is returning, the stored one still holds."""
        with self._saving:
            record = self.company.record(self._saved_versions())
            current = record, self._averager.last_holders.known
            if current == self._saved or (record.peers is not None and self.company.is_returning):
                return
            try:
                self._saved = current if save_company(self._entry.store, *current) else None
            except HomeError as error:
                self.error = error

    def _versions(self) -> dict[int, int]:
        return {state.fragment: state.version for state in self._averager.states()}

    def _saved_versions(self) -> dict[int, int]:
        saves_every_round = self._averager.context.retention.in_files
        return self._versions() if saves_every_round else self._checkpoints.versions

    def _poll(self) -> None:
        company = self.company
        directory = self._network.directory
        remote = self._entry.remote
        if company.is_returning and remote.ends_wait(self._averager, knows_company=self._knows_company):
            company.release()
        absent = company.peers.keys() - directory.alive().keys()
        is_offline = lacks_network([maddr for peer_id in absent for maddr in directory.maddrs(peer_id)])
        company.poll(
            time.time(),  # the monotonic clock stops while the computer sleeps
            is_leaving=self._is_leaving,
            is_cut_off=is_offline or not self._network.daemon_alive() or self._network.daemon_silent_s >= DEAF_S,
            has_mailbox=remote.keeps_work(self._averager),
        )
        if self._is_alone_allowed:
            self.go_alone()
        if not company.absent:
            self._deserted_at = time.monotonic()

    async def _poll_forever(self) -> None:
        while True:
            await asyncio.sleep(COMPANY_POLL_S)
            try:
                self._poll()
            except Exception:  # a returning peer would wait for ever without this loop
                log.exception("cannot follow the other peers")

    async def _save_forever(self) -> None:
        """This is a task of its own, since a slow disk must not look like sleep."""
        while True:
            await asyncio.sleep(COMPANY_POLL_S)
            await asyncio.to_thread(self.save)
