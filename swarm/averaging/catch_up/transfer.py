"""Brings one fixed state of a held fragment to this peer's disk, with the results of all rounds that follow it."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence

from swarm.averaging.catch_up.backlog import Lag
from swarm.averaging.catch_up.download import Download, Offer, OnProgress, StateGone
from swarm.averaging.catch_up.partial_state import PartialState, StateOnDisk, StateShape, temporary_state
from swarm.averaging.catch_up.replay import fetch_commits, furthest_holder
from swarm.averaging.catch_up.tips import peers_with_tip
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import NetworkError, StateError
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import Tip

SPOOL_POLL_S = 1.0

log = logging.getLogger(__name__)


class Transfer:
    def __init__(self, lag: Lag, donors: Sequence[str], *, uses_disk: bool) -> None:
        """`donors` hold the history that this peer follows. Without `uses_disk`, it cannot be resumed."""
        self._lag = lag
        self._applier = lag.applier
        self._context = lag.applier.context
        self._shape = StateShape.of(lag.applier.ledger.state)
        self._donors = donors
        self._uses_disk = uses_disk
        self._download: Download
        self._partial: PartialState

    async def begin(self, newest: Offer) -> Tip:
        """Choose the state: that of an interrupted transfer, the snapshot that a donor offers, or the `newest` one.
        Raises StateError."""
        spool = self._context.spool
        in_files = self._context.retention.in_files
        earlier = StateOnDisk.find(spool, self._shape, in_files=in_files) if self._uses_disk else None
        if earlier is not None:
            if await self._begin_at(earlier.tip):
                self._partial = earlier
                return earlier.tip
            await earlier.remove()
        snapshot = newest.snapshot
        is_useful = snapshot is not None and snapshot.version > self._applier.ledger.state.version
        if not (snapshot and is_useful and await self._begin_at(snapshot)):
            self._download = Download(self._context.endpoint, self._shape, newest, self._donors)
        tip = self._download.manifest.tip
        if self._uses_disk and (in_files or spool.has_room(self._applier.ledger.state.num_bytes)):
            self._partial = StateOnDisk(spool, self._shape, tip, in_files=in_files)
        else:
            self._partial = temporary_state(self._shape, self._context.state_spool)
        return tip

    async def fetch(self, on_progress: OnProgress) -> None:
        """Raises StateError and OSError."""
        lag = self._lag
        size = self._applier.ledger.state.num_bytes
        lag.digest = self._download.manifest.digest
        lag.result_bytes = 0

        def count(done: int, total: int) -> None:
            lag.state_bytes = size * (total - done) // total
            on_progress(done, total)

        tasks = [
            asyncio.ensure_future(self._download.fetch(self._partial, self._donors, self._context.windows, count)),
            asyncio.ensure_future(self._spool_results(self._download.manifest.tip)),
        ]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await next(task for task in tasks if task in done)
            await tasks[0]
        finally:
            await cancel_and_wait(tasks)

    async def load(self) -> GlobalState:
        """Raises StateError and OSError."""
        return await self._download.load(self._partial)

    async def _begin_at(self, tip: Tip) -> bool:
        """Begin with an earlier state, if it belongs to the donors' history and one of them still has it."""
        if self._applier.start_is_valid and self._applier.history.attests(tip.version, tip.digest):
            return False
        knowing = await self._knowing(tip)
        if not knowing:
            return False
        try:
            self._download = await Download.begin(self._context.endpoint, self._shape, tip.digest, knowing)
        except StateGone:
            return False
        return True

    async def _knowing(self, tip: Tip) -> list[str]:
        return await peers_with_tip(self._context.endpoint, self._donors, fragment=self._shape.fragment, tip=tip)

    async def _spool_results(self, base: Tip) -> None:
        """Write the results that follow `base` to disk, until there is no more room. Raises StateError if the donors
        have abandoned that state."""
        results = self._applier.results
        version = base.version
        while True:
            await asyncio.sleep(SPOOL_POLL_S)
            source = furthest_holder(self._applier, self._donors, after=version)
            if source is None:
                continue
            try:
                commits = await fetch_commits(self._applier, source, {"since": version})
                if commits and version == base.version and commits[0].proposal.base != base.digest:
                    if await self._knowing(base):
                        continue
                    raise StateError(f"fragment {self._shape.fragment}: version {version} was replaced")
                for commit in commits:
                    if not results.log.has_room(results.usual_bytes(commit.proposal.bits), after=base.version):
                        return
                    await results.spool(commit, source)
                    version = commit.proposal.version
            except NetworkError as error:
                log.info("fragment %d: results after version %d: %s", self._shape.fragment, version, error)
