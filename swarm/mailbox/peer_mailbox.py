"""The rules by which a peer uses its run's mailbox: when it starts from it, waits for it and deposits in it."""

import asyncio
import dataclasses
from collections.abc import Collection, Mapping
from pathlib import Path

from swarm.averaging.averager import Averager
from swarm.averaging.company import CompanyRecord
from swarm.config import PeerConfig, RunConfig
from swarm.errors import NobodyAnswers
from swarm.home.run_store import RunStore
from swarm.mailbox.base_files import has_model_files
from swarm.mailbox.run_mailbox import RunMailbox
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.peer.join.remote import Remote
from swarm.peer.join.run_folder import needs_model_from_peers
from swarm.peer.participant_views import StateHolder
from swarm.peer.reports.contributor_book import read_names
from swarm.store.garbage import text_budget_bytes
from swarm.store.model_offer import StateProgress


class PeerMailbox(Remote):
    """The mailbox as the remote of a peer. `Remote` documents the methods."""

    def __init__(self, mailbox: RunMailbox, network: Network, store: RunStore, config: PeerConfig) -> None:
        self.mailbox = mailbox
        self._network = network
        self._store = store
        self._config = config
        self._depositing: asyncio.Task[None] | None = None
        """The task is kept here, because an event loop does not keep it alive."""

    @property
    def run(self) -> RunConfig | None:
        return self.mailbox.run

    @property
    def refusal(self) -> str:
        return self.mailbox.refusal

    @property
    def is_working(self) -> bool:
        return self.mailbox.is_working

    # -- Join ---------------------------------------------------------------------------------------------------------

    async def look(self) -> list[str]:
        await self.mailbox.look()
        if reason := self._network.membership.reason_to_leave(self._network.peer_id, is_alone=False):
            raise join.not_admitted(reason)
        return list(self.mailbox.online_members.values())

    def can_start_newcomer(self) -> bool:
        run = self.mailbox.run
        snapshot = self.mailbox.snapshot
        if run is None or snapshot is None:
            return False
        return not needs_model_from_peers(run, self._config.base) or has_model_files(snapshot, run)

    async def collect(self, run: RunConfig, *, needs_state: bool, answered: Collection[str]) -> bool:
        mailbox = self.mailbox
        # The peer that has made the last deposit is further than that, so it gives the model if it is online.
        is_signer_online = mailbox.snapshot is not None and mailbox.snapshot.signer in answered
        is_usable = not needs_state or self.can_start_newcomer()
        text_bytes = text_budget_bytes(self._config.spare_disk, self._store.folder)
        is_collected = await mailbox.collect(run, with_files=is_usable and not is_signer_online, text_bytes=text_bytes)
        if needs_state and not is_collected and not answered:
            raise NobodyAnswers(
                "no peer of the run is online, and its mailbox has not sent the model",
                why=mailbox.problem,
                do="repeat this command, or ask the person who sent you the line to start their peer",
            )
        self._depositing = asyncio.create_task(mailbox.run_forever(run))
        return is_collected

    async def collect_base(self, paths: Mapping[str, Path], what: str) -> bool:
        return await self.mailbox.collect_base(paths, what)

    # -- Whether a returning peer may train ---------------------------------------------------------------------------

    def add_to_company(self, record: CompanyRecord, averager: Averager) -> CompanyRecord:
        if record.peers or not self._store.mailbox_found.exists() or not _is_whole(averager):
            return record
        if not self.mailbox.is_reachable:
            return dataclasses.replace(record, peers=None)
        snapshot = self.mailbox.snapshot
        if snapshot is None or snapshot.signer == self._network.peer_id or not self._is_ahead_of(averager):
            return record
        name = read_names(self._store).get(snapshot.signer, "the peer that has used the mailbox last")
        return dataclasses.replace(record, peers={snapshot.signer: name})

    def ends_wait(self, averager: Averager, *, knows_company: bool) -> bool:
        if not self.mailbox.is_reachable or self._is_ahead_of(averager):
            return False
        if not knows_company and _is_whole(averager):
            return True
        snapshot = self.mailbox.snapshot
        if snapshot is None or snapshot.signer == self._network.peer_id:
            return False
        return not _progress_of(averager).is_ahead_of(snapshot.progress)

    def keeps_work(self, averager: Averager) -> bool:
        return self.mailbox.is_working and _is_whole(averager)

    def _is_ahead_of(self, averager: Averager) -> bool:
        snapshot = self.mailbox.snapshot
        return snapshot is not None and snapshot.progress.is_ahead_of(_progress_of(averager))

    # -- Train and leave ----------------------------------------------------------------------------------------------

    def has_newer_model(self, peer: StateHolder) -> bool:
        """Return whether only the mailbox has a newer model than this peer, as after its machine has slept."""
        averager = peer.averager
        others = [status for status in self._network.directory.alive().values() if not status.is_returning]
        if averager is None or any(status.held() for status in others):
            return False
        if states := averager.states():
            rollback = states[0].control.changes.rollback_number
            tokens = [state.tokens for state in states]
        else:  # This is an owner that trains nothing.
            rollback = averager.changes().rollback_number
            tokens = [spare.tip.tokens for spare in peer.status().spares]
        return len(tokens) == peer.run.fragments and self.mailbox.is_ahead_of(rollback, sum(tokens) // len(tokens))

    def deposit(self, run: RunConfig, *, is_complete: bool) -> bool:
        network = self._network
        if not network.daemon_alive():
            return False
        is_needed = is_complete or not self._is_continued(run)
        is_deposited = is_needed and network.run(self.mailbox.flush(run))
        while network.run(self.mailbox.deposit_base(run)):
            pass
        return is_deposited

    def _is_continued(self, run: RunConfig) -> bool:
        """Return whether another peer trains on, and will deposit the whole model later."""
        return any(
            peer_id in self.mailbox.online_members and not status.leaving and len(status.held()) == run.fragments
            for peer_id, status in self._network.directory.alive().items()
        )


def _is_whole(averager: Averager) -> bool:
    """Stages leave nothing in the mailbox while they train."""
    return len(averager.held()) == averager.context.run.fragments


def _progress_of(averager: Averager) -> StateProgress:
    states = averager.states()
    tokens = sum(state.tokens for state in states) // len(states)
    return StateProgress(rollback=states[0].control.changes.rollback_number, tokens=tokens)
