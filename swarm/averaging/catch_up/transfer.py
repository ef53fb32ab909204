"""Brings one fixed state to this peer's disk, for a catch-up, a rollback or a spare copy.

A catch-up also gets the results of all rounds that follow that state. A repair gets only the chunks that are damaged.
"""

import asyncio
import contextlib
import logging
import weakref
from collections.abc import Sequence
from functools import partial
from pathlib import Path

from swarm.averaging.catch_up.backlog import Lag
from swarm.averaging.catch_up.download import Offer, StateDownload, StateGone, StateInMemory, StateShape
from swarm.averaging.catch_up.replay import fetch_commits, furthest_holder
from swarm.averaging.catch_up.tips import peers_with_tip
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.context import RoundContext
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import NetworkError, StateError
from swarm.events import Check, Warning
from swarm.host.files import is_disk_full
from swarm.host.spool import scratch_name
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import Tip
from swarm.store.objects import digest_in, partial_name
from swarm.store.pull import InFile
from swarm.store.transfer import OnProgress
from swarm.units import format_bytes

SPOOL_POLL_S = 1.0

log = logging.getLogger(__name__)


class Transfer:
    """Brings a state and the later results to a peer that catches up.

    `donors` hold the history that this peer follows. Without `uses_disk`, it cannot be resumed."""

    def __init__(self, context: RoundContext, lag: Lag, donors: Sequence[str], *, uses_disk: bool) -> None:
        self._context = context
        self._lag = lag
        self._shape = lag.shape
        self._donors = donors
        self._uses_disk = uses_disk
        self._is_exact = False
        self._download: StateDownload
        self._partial: StateInMemory | InFile
        self._is_leased = False

    async def begin(self, offer: Offer, *, is_exact: bool = False) -> Tip:
        """Choose the state: that of an interrupted transfer, the snapshot that a donor names, or the offered one. With
        `is_exact`, only the last will do. Raises StateError."""
        context = self._context
        self._is_exact = is_exact
        self._download = StateDownload(context.endpoint, self._shape, offer, self._donors)
        earlier = context.saved.downloaded_tip(self._shape.fragment) if self._uses_disk else None
        if not is_exact and not (earlier and await self._begin_at(earlier)):
            own_version = self._lag.applier.ledger.state.version if self._lag.applier else 0
            if offer.snapshot is not None and offer.snapshot.version > own_version:
                await self._begin_at(offer.snapshot)
        tip = self._download.manifest.tip
        if earlier is not None and earlier != tip:
            await context.saved.end_download(self._shape.fragment)
            earlier = None
        needed_spool = context.states.download_spool
        if needed_spool and not earlier and not needed_spool.has_room(self._shape.num_bytes):
            size = format_bytes(self._shape.num_bytes)
            text = f"a download of {size} leaves too little disk space for the next checkpoint. Free some disk space"
            context.emit(Warning(text))
        if self._uses_disk and (earlier or needed_spool or context.spool.has_room(self._shape.num_bytes)):
            self._partial = await context.saved.begin_download(self._shape.fragment, tip)
            self._is_leased = True
        elif needed_spool:
            self._partial = InFile(needed_spool, scratch_name())
            weakref.finalize(self._partial, needed_spool.remove, self._partial.name)
        else:
            self._partial = StateInMemory(self._shape)
        return tip

    async def fetch(self, on_progress: OnProgress) -> None:
        """Download the state, and the results of the rounds meanwhile. Raises StateError and OSError."""
        lag = self._lag
        size = self._shape.download_bytes(self._context.run)
        weight_bytes = 4 * self._shape.numel
        lag.tip = self._download.manifest.tip
        lag.result_bytes = 0

        def count(done: int, total: int) -> None:
            vectors = done / total * (1 + self._shape.num_buffers)  # the weights come first, and are never packed
            buffer_share = max(0.0, vectors - 1) / max(1, self._shape.num_buffers)
            lag.state_bytes = round(size - min(1.0, vectors) * weight_bytes - buffer_share * (size - weight_bytes))
            on_progress(done, total)

        tasks = [asyncio.ensure_future(self._fetch_chunks(count))]
        if lag.applier is not None and not self._is_exact:
            tasks.append(asyncio.ensure_future(self._spool_results(lag.applier, lag.tip)))
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            await next(task for task in tasks if task in done)
            await tasks[0]
        finally:
            await cancel_and_wait(tasks)

    async def load(self) -> GlobalState:
        """Open the downloaded state. Raises StateError and OSError."""
        state = await self._download.load(self._partial)
        if self._lag.applier is None:  # a spare copy is only written to its own file
            return state
        return await self._context.states.take(state)

    async def save(self, state: GlobalState) -> None:
        """Make the file of the loaded `state` a saved state, which needs no donor after a restart."""
        file = self._partial
        if self._is_leased and isinstance(file, InFile):
            with contextlib.suppress(OSError):
                await file.spool.run(lambda: self._context.saved.complete(file, state))

    async def _fetch_chunks(self, on_progress: OnProgress) -> None:
        """If the disk fills, the download continues in memory, or waits for space if the state must be in a file."""
        context = self._context
        download = self._download
        download.waits_for_space = context.states.download_spool is not None
        try:
            await download.fetch(self._partial, self._donors, context.windows, on_progress)
        except OSError as error:
            if download.waits_for_space or not is_disk_full(error) or not isinstance(self._partial, InFile):
                raise
            context.emit(Warning("the disk is full, so a download continues in memory. Free some disk space"))
            self._partial = await self._move_to_memory(self._partial)
            await download.fetch(self._partial, self._donors, context.windows, on_progress)

    async def _move_to_memory(self, file: InFile) -> StateInMemory:
        """Take the chunks that have arrived, and give up the file."""
        state = StateInMemory(self._shape)
        for index, span in enumerate(self._download.chunks.spans):
            if index not in self._download.missing:
                await state.write(span, await file.spool.run(partial(file.read, span)))
        await self._context.saved.end_download(self._shape.fragment)
        return state

    async def _begin_at(self, tip: Tip) -> bool:
        """Begin with an earlier state, if it belongs to the donors' history and one of them still has it."""
        applier = self._lag.applier
        if applier is not None and applier.start_is_valid and applier.history.attests(tip.version, tip.digest):
            return False
        knowing = await self._knowing(tip)
        if not knowing:
            return False
        try:
            self._download = await StateDownload.begin(self._context.endpoint, self._shape, tip.digest, knowing)
        except StateGone:
            return False
        return True

    async def _knowing(self, tip: Tip) -> list[str]:
        return await peers_with_tip(self._context.endpoint, self._donors, fragment=self._shape.fragment, tip=tip)

    async def _spool_results(self, applier: CommitApplier, base: Tip) -> None:
        """Write the results that follow `base` to disk, until there is no more room. Raises StateError if the donors
        have abandoned that state."""
        results = applier.results
        version = base.version
        while True:
            await asyncio.sleep(SPOOL_POLL_S)
            source = furthest_holder(applier, self._donors, after=version)
            if source is None:
                continue
            try:
                commits = await fetch_commits(applier, source, {"since": version})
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


async def repair_file(context: RoundContext, state: GlobalState, donors: Sequence[str]) -> bool:
    """Fetch the damaged chunks of the checkpoint that a state reads. Holders save the same versions, so a donor usually
    has it. Returns False if none does, or if the damage is elsewhere."""
    path = state.damaged_checkpoint
    digest = digest_in(Path(path or "").name)
    if not digest or (file := context.saved.file_for(digest)).name == partial_name(digest):
        return False
    try:
        download = await StateDownload.begin(context.endpoint, StateShape.of(state), digest, donors)
        if not await file.missing(download.chunks):
            return False
        await download.fetch(file, donors, context.windows, lambda done, total: None)
    except (StateError, OSError) as error:
        log.info("%s cannot be repaired: %s", file.name, error)
        return False
    state.mark_repaired()
    context.emit(Check("repaired", f"{path}, with chunks from another peer", 0.0))
    return True
