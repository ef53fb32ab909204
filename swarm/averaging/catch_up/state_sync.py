"""Takes over the swarm's state of a fragment: chooses the version (sources.py), downloads it (transfer.py), finds out
what it includes of this peer's own work (reconcile.py), and replays the rounds since (replayer.py).
"""

import asyncio
import contextlib
import logging
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial

from swarm.averaging.catch_up.backlog import Backlog, Lag
from swarm.averaging.catch_up.departure import Departures, KeepHistory
from swarm.averaging.catch_up.download import Offer, StateDownload, StateShape
from swarm.averaging.catch_up.reconcile import UNANSWERED_RETRY_S, reconcile_with
from swarm.averaging.catch_up.replay import furthest_holder, replay_stored_commits
from swarm.averaging.catch_up.replayer import Replayer, is_large
from swarm.averaging.catch_up.sources import Sources
from swarm.averaging.catch_up.tips import AttestedTip
from swarm.averaging.catch_up.transfer import SPOOL_POLL_S, Transfer, repair_file
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.state.global_state import GlobalState, Manifest, Ranked, outranks
from swarm.errors import NetworkError, StateError
from swarm.events import Activity, Warning
from swarm.network.wire.records import Tip
from swarm.store.transfer import OnProgress, Patience

SWITCHING_S = 5.0
"""A failed attempt to compare histories counts as under way for this long: the next attempt comes before"""

log = logging.getLogger(__name__)


class Synchronizer:
    """Brings the fragments of this peer to the newest version that the swarm has."""

    def __init__(
        self,
        context: RoundContext,
        holdings: Holdings,
        keep_left_history: KeepHistory | None = None,
    ) -> None:
        self._context = context
        self._holdings = holdings
        self.sources = Sources(context, holdings)
        self.departures = Departures(context, holdings, keep_left_history)
        self.backlog = Backlog(context, holdings)
        self.replayer = Replayer(self.backlog)
        self._doubted_at: dict[int, float] = {}
        """For each fragment, when a comparison with a contributor's history last failed because a peer did not
        answer"""
        self._moving: defaultdict[int, list[set[str]]] = defaultdict(list)
        """For each fragment and each download of a preferred history, the peers that attest it"""
        self._joining: set[int] = set()
        """The fragments that `sync_fragment` has yet to bring level"""
        self.unsaved: dict[int, int] = {}
        """The version of each fragment's finished download, whose file stays until a checkpoint replaces it"""
        self._unrepaired: dict[int, str] = {}
        """The digest of each fragment's damaged state whose repair has failed"""
        self._download_slot = asyncio.Lock()
        self._opening = asyncio.Lock()
        """The lock for the targets of rollbacks. A commit must not wait for `_loading`, whose holder may wait for that
        commit"""
        self._loading = asyncio.Semaphore(context.retention.max_rounds)
        """Limits the downloaded states that are in memory besides those that they replace"""
        self._unanswered: dict[int, tuple[str, float, float]] = {}
        """For each fragment, the digest of this peer's version, and when a comparison with a better history first and
        last failed because a peer did not answer"""

    async def sync_fragment(self, applier: CommitApplier) -> bool:
        """Catch up in one fragment if others have more tokens of it, or if this peer's start is not the run's. False:
        that was not necessary. Raises StateError."""
        index = applier.fragment
        await self._resume(applier)
        await self.sources.listen(index)
        newest = max((tip.tokens for tip in self.sources.usual_tips(index).values()), default=-1)
        is_behind = newest > applier.ledger.state.tokens or not applier.start_is_valid
        if is_behind:
            with self.backlog.track(applier):
                self._joining.add(index)
                try:
                    await self._join(applier, has_holder=newest >= 0)
                finally:
                    self._joining.discard(index)
                while self._joining and self.replayer.is_costly(applier):  # or it would fall behind again
                    await asyncio.sleep(SPOOL_POLL_S)
                    await self._replay_newest(applier)
        await replay_stored_commits(applier)
        await self.discard_download(StateShape.of(applier.ledger.state))
        return is_behind

    async def _resume(self, applier: CommitApplier) -> None:
        """Take the state that an earlier process has downloaded, if no checkpoint has followed it."""
        context = self._context
        own = applier.ledger.state
        tip = context.saved.downloaded_tip(own.fragment)
        if tip is None or (applier.start_is_valid and tip.tokens <= own.tokens):
            return
        async with self._loading:
            if state := await context.states.open(own, tip.digest):
                await applier.adopt(state)
                self.unsaved[state.fragment] = state.version

    async def on_checkpoint(self, versions: Mapping[int, int]) -> None:
        """Record that these versions of the fragments have been saved, and discard their downloads."""
        for applier in self._holdings.appliers():
            if versions.get(applier.fragment, -1) >= self.unsaved.get(applier.fragment, math.inf):
                del self.unsaved[applier.fragment]
                await self.discard_download(StateShape.of(applier.ledger.state))

    async def _join(self, applier: CommitApplier, *, has_holder: bool) -> None:
        if applier.start_is_valid and await self._replay_newest(applier):
            return
        patience = Patience(is_large=applier.is_large)
        while True:
            try:
                return await self.download(applier, on_progress=patience.on_progress)
            except StateError as error:
                log.info("download of fragment %d: %s", applier.fragment, error)
                if not has_holder or not await patience.retries(has_donors=bool(self.sources.tips(applier.fragment))):
                    raise
            if patience.is_long and self.backlog.is_joining:
                await self._wait_for_sleepers(applier.fragment)

    async def _wait_for_sleepers(self, index: int) -> None:
        """While no holder is online, wait for those that have fallen silent without leaving."""
        silent = self._context.directory.silent().values()
        if not self.sources.tips(index) and any(status.tip(index) and not status.leaving for status in silent):
            self._context.emit(Activity("waiting", "for a peer with the newest weights to come back; Ctrl+C quits"))
            while not self.sources.tips(index):
                await asyncio.sleep(SPOOL_POLL_S)

    async def _replay_newest(self, applier: CommitApplier) -> bool:
        """Replay the commits of the furthest peer, if bytes matter. Returns whether that has worked."""
        index = applier.fragment
        if not self.replayer.is_costly(applier):
            return False
        source = furthest_holder(applier, self.sources.usual_tips(index), after=applier.ledger.state.version)
        try:
            return source is not None and await self.replayer.replay(applier, source)
        except NetworkError as error:
            log.info("replay of fragment %d: %s", index, error)
            return False

    async def download(
        self, applier: CommitApplier, *, source: str | None = None, on_progress: OnProgress = lambda done, total: None
    ) -> None:
        """Download the swarm's newest tip, or that of the peer `source`, and switch to it, keeping the drift; but only
        where its history is preferred to this peer's. Raises StateError, after which another call resumes."""
        index = applier.fragment
        shape = StateShape.of(applier.ledger.state)
        if applier.is_damaged and await self._repair(applier):
            return
        offer, attested = await self.sources.choose(shape, source)
        if not (found := await self._if_preferred(applier, offer.manifest, attested.peers)):
            return
        if self.is_downloading_from(applier, attested.peers):
            return  # this peer has heard of the same history from a known peer and from a stranger
        with self._transferring(index, attested.peers), self.backlog.track(applier) as lag, ExitStack() as slot:
            if await self._wait_for_slot(lag, slot):
                offer, attested = await self.sources.choose(shape, source)
                if not (found := await self._if_preferred(applier, offer.manifest, attested.peers)):
                    return
            self.unsaved.pop(index, None)
            if not (applier.is_large and await self._rewind(applier, lag, found, attested)):
                await self._download(applier, lag, offer, attested, slot, on_progress)
            slot.close()
            await self._replay_newest(applier)
        if index not in self._joining:
            await self.discard_download(shape)

    def may_restore(self, damaged: GlobalState) -> bool:
        """Whether another peer can replace this state, or has yet to be asked for the chunks of its checkpoint."""
        tips = self.sources.believed_tips(damaged.fragment).values()
        may_repair = self._unrepaired.get(damaged.fragment) != damaged.digest
        return any(may_repair or tip.tokens >= damaged.tokens for tip in tips)

    async def _repair(self, applier: CommitApplier) -> bool:
        """Returns whether a repair of the damaged file has made the download unnecessary."""
        donors = list(self.sources.believed_tips(applier.fragment))
        if not await repair_file(self._context, applier.ledger.state, donors):
            self._unrepaired[applier.fragment] = applier.ledger.state.digest
            return False
        self._unrepaired.pop(applier.fragment, None)
        applier.is_damaged = False
        await self._replay_newest(applier)
        return True

    async def _rewind(self, applier: CommitApplier, lag: Lag, found: Reconciliation, attested: AttestedTip) -> bool:
        if len(self._moving[applier.fragment]) > 1:
            return False  # a rollback may be waiting for this download's slot, and the replay would wait for it
        compared_digest = applier.ledger.state.digest
        state = await replay_from_common_state(applier, lag, found, attested.tip.digest, attested.peers[0])
        if state is not None:
            self.backlog.on_downloaded(lag)
            await self._adopt(applier, state, attested.peers, chosen_over=compared_digest)
        return state is not None

    async def _download(
        self,
        applier: CommitApplier,
        lag: Lag,
        offer: Offer,
        attested: AttestedTip,
        slot: ExitStack,
        on_progress: OnProgress,
    ) -> None:
        index = applier.fragment
        compared_digest = applier.ledger.state.digest
        transfer = Transfer(
            self._context, lag, self.sources.donors(index, attested), uses_disk=len(self._moving[index]) == 1
        )
        tip = await transfer.begin(offer)
        await transfer.fetch(on_progress)
        slot.close()
        self.sources.on_downloaded(index, attested)
        # By now no peer stands at that state, so a second choice would have less to go by than the first.
        is_chosen = lag.is_long and (tip == offer.manifest.tip or not self.sources.has_strangers)
        async with self._loading:
            state = await transfer.load()
            await self._adopt(applier, state, attested.peers, chosen_over=compared_digest if is_chosen else None)
            if lag.is_long and applier.history.includes(tip.version, tip.digest):
                await transfer.save(state)
                self.unsaved[index] = tip.version
        self.backlog.on_downloaded(lag)

    @contextlib.contextmanager
    def _transferring(self, index: int, attesting: Sequence[str] = ()) -> Iterator[None]:
        self._moving[index].append(set(attesting))
        try:
            yield
        except OSError as error:
            advice = "free some disk space, and start again"
            raise StateError(f"fragment {index}: its download cannot be stored", why=str(error), do=advice) from None
        except StateError:
            self.sources.failed.update(attesting[:1])
            raise
        finally:
            self._moving[index].remove(set(attesting))

    async def _wait_for_slot(self, lag: Lag, slot: ExitStack) -> bool:
        """Large fragments are downloaded one at a time, until `slot` is closed. Each then uses the donors that are
        online by that time, and donors who vanish with their snapshots cost only one fragment. An interrupted download
        does not wait, since its snapshot would expire. Returns whether this call had to wait."""
        has_file = self._context.saved.downloaded_tip(lag.shape.fragment) is not None
        if not is_large(lag.shape) or (has_file and lag.shape.fragment not in self.unsaved):
            return False
        lag.state_bytes = lag.shape.download_bytes(self._context.run)
        lag.result_bytes = 0
        must_wait = self._download_slot.locked()
        await self._download_slot.acquire()
        slot.callback(self._download_slot.release)
        return must_wait

    def is_downloading_from(self, applier: CommitApplier, peers: Iterable[str]) -> bool:
        """Whether a costly download of these peers' history is under way. Among invited peers, any download counts."""
        attesting = set().union(*self._moving[applier.fragment])
        is_theirs = not self.sources.has_strangers or not attesting.isdisjoint(peers)
        return bool(attesting) and is_theirs and self.replayer.is_costly(applier)

    async def discard_download(self, shape: StateShape) -> None:
        """End the lease of a download that is no longer needed."""
        is_needed = self._moving[shape.fragment] or shape.fragment in self.unsaved
        if not is_needed:
            await self._context.saved.end_download(shape.fragment)

    async def _if_preferred(
        self, applier: CommitApplier, manifest: Manifest, donors: list[str]
    ) -> Reconciliation | None:
        """How that history is related to this peer's, or None if this peer stays in its own."""
        if applier.is_damaged:
            return Reconciliation() if manifest.tokens >= applier.ledger.state.tokens else None
        found = await self._reconcile(applier, manifest.tip, donors)
        if applier.start_is_valid and not applier.prefers_history(manifest, found):
            self.departures.on_refused(applier, manifest.tip, found)
            return None
        return found

    async def _adopt(
        self, applier: CommitApplier, state: GlobalState, donors: list[str], *, chosen_over: str | None = None
    ) -> None:
        """`chosen_over`: as in `CommitApplier.adopt`."""
        manifest = Manifest.of(state)
        adopted = False
        while not adopted:  # a round may have ended during the comparison
            compared = await self._reconcile(applier, manifest.tip, donors)
            if not applier.is_damaged:
                if chosen_over == applier.ledger.state.digest or applier.prefers_history(manifest, compared):
                    await self.departures.before_leaving(applier, state, compared)
                elif applier.start_is_valid:
                    break  # `adopt` waits for a lock, and might then leave this history without a copy
            adopted = await applier.adopt(state, compared, chosen_over=chosen_over)
        self._unanswered.pop(applier.fragment, None)
        statuses = self._context.directory.alive().values()
        if state.tokens and all(status.tip(state.fragment) is None for status in statuses):
            self._context.emit(
                Warning(
                    f"fragment {state.fragment}: no peer holds it; resumed from a spare copy of version"
                    f" {state.version}, {state.tokens} tokens"
                )
            )

    async def _reconcile(self, applier: CommitApplier, tip: Tip, donors: list[str]) -> Reconciliation:
        """Raises StateError while a peer does not answer, but only for a limited time, so that silence cannot keep this
        peer in a history that the swarm has abandoned."""
        now = asyncio.get_running_loop().time()
        here = applier.ledger.state.digest
        base, first, last = self._unanswered.get(applier.fragment, (here, now, now))
        if base != here or now - last >= UNANSWERED_RETRY_S:
            first = now  # an earlier comparison: the time since then must not count
        try:
            return await reconcile_with(self._context, applier, tip, donors=donors, waited_s=now - first)
        except StateError:
            now = asyncio.get_running_loop().time()
            self._unanswered[applier.fragment] = here, first, now
            if any(map(applier.history.has_contributor, donors)):
                self._doubted_at[applier.fragment] = now  # a stranger's claim stops no rounds
            raise

    def is_switching_history(self, fragment: int) -> bool:
        """Whether there is a better history: it is being fetched, or it is still being found out which of this peer's
        contributions it includes."""
        last = self._doubted_at.get(fragment, float("-inf"))
        is_doubted = asyncio.get_running_loop().time() - last < SWITCHING_S
        return is_doubted or bool(self._moving[fragment]) or self.backlog.is_long(fragment)

    async def fetch(self, shape: StateShape, *, better_than: Ranked | None) -> GlobalState | None:
        """A recent state of a fragment that this peer does not hold, or None if it is no better than `better_than`.
        Call `discard_download` once it is saved. Raises StateError."""
        patience = Patience()
        while True:
            offer, attested = await self.sources.choose_for_copy(shape)
            if not _outranks(offer.manifest, better_than):
                return None
            try:
                with self._transferring(shape.fragment), self.backlog.track(shape) as lag:
                    state = await self._copy(lag, offer, attested.peers, patience.on_progress)
            except StateError:
                self.sources.failed[attested.peers[0]] += 1
                if not await patience.retries():
                    raise
            else:
                self.sources.on_downloaded(shape.fragment, attested)
                return state if _outranks(Manifest.of(state), better_than) else None

    async def fetch_earlier(self, like: GlobalState, digest: str, donors: Sequence[str]) -> GlobalState:
        """The state to which a rollback returns, from this peer's disk if it is there. Raises StateError."""
        context = self._context
        shape = StateShape.of(like)
        async with self._opening:
            if state := await context.states.open(like, digest):
                return state
        versions = [tip.version for tip in self.sources.known_tips(self.sources.tips(like.fragment)).values()]
        if is_large(shape) and statistics.median_low(versions or [0]) > like.version + 1:
            raise StateError("this peer catches up first, since the newest state may be rolled back already")
        offer = (await StateDownload.begin(context.endpoint, shape, digest, donors)).offer
        applier = next((one for one in self._holdings.appliers() if one.fragment == like.fragment), None)
        is_nested = any(self._moving[shape.fragment])  # a replay within a download may have the slot already
        with self._transferring(shape.fragment), self.backlog.track(applier or shape) as lag, ExitStack() as slot:
            if not is_nested:
                await self._wait_for_slot(lag, slot)
            state = await self._copy(lag, offer, donors, lambda done, total: None, is_exact=True)
        if applier is not None and is_large(shape):
            self.unsaved[shape.fragment] = like.version + 1
        await self.discard_download(shape)
        return state

    async def _copy(
        self, lag: Lag, offer: Offer, donors: Sequence[str], on_progress: OnProgress, *, is_exact: bool = False
    ) -> GlobalState:
        uses_disk = is_large(lag.shape) and len(self._moving[lag.shape.fragment]) == 1
        transfer = Transfer(self._context, lag, donors, uses_disk=uses_disk)
        await transfer.begin(offer, is_exact=is_exact)
        await transfer.fetch(on_progress)
        state = await transfer.load()
        await transfer.save(state)
        self.backlog.on_downloaded(lag)
        return state


def _outranks(manifest: Manifest, other: Ranked | None) -> bool:
    return other is None or outranks(manifest.tokens, manifest.digest, other)


async def replay_from_common_state(
    applier: CommitApplier, lag: Lag, found: Reconciliation, digest: str, source: str
) -> GlobalState | None:
    """Computes the state with this digest, to which `found` leads, from a saved state that both histories share. None
    if a download is cheaper, or results are gone."""
    if found.common is None or found.common == applier.ledger.state.version or applier.is_damaged:
        return None
    context = applier.context
    previous = applier.ledger.previous
    saved = await context.spool.run(partial(context.saved.tips, applier.fragment))
    digests = {tip.version: tip.digest for tip in saved if applier.history.includes(tip.version, tip.digest)}
    if previous is not None:
        digests[previous.version] = previous.digest
    version = max((version for version in digests if version <= found.common), default=None)
    if version is None:
        return None
    shared = applier.history.since(version, limit=found.common - version)
    commits = [*shared, *found.commits]
    results = applier.results
    sizes = [0 if one.results[0].hash in results.log else results.usual_bytes(one.proposal.bits) for one in commits]
    if len(shared) < found.common - version or sum(sizes) > lag.shape.download_bytes(context.run):
        return None
    state = previous
    if state is None or state.version != version:
        state = await context.states.open(applier.ledger.state, digests[version])
    try:
        for number, commit in enumerate(commits):
            if state is None or commit.proposal.base != state.digest:
                return None
            lag.state_bytes = sum(sizes[number:])
            state = await applier.recompute(state, commit, source)
    except NetworkError as error:
        log.info("fragment %d cannot be replayed from version %d: %s", applier.fragment, version, error)
        return None
    return state if state is not None and state.digest == digest else None
