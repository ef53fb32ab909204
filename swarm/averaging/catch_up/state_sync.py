"""Takes over the swarm's state of a fragment: chooses the version (tips.py), downloads it (transfer.py), finds out
what it includes of this peer's own work (reconcile.py), and replays the rounds since (replayer.py).

The peer with most tokens is asked for its newest tip, because the one in its status may be replaced by now.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable

from swarm.averaging.catch_up.backlog import Backlog, Lag
from swarm.averaging.catch_up.departure import Departures, KeepHistory
from swarm.averaging.catch_up.download import Download, Offer, OnProgress, ask_offer
from swarm.averaging.catch_up.partial_state import StateInMemory, StateOnDisk, StateShape
from swarm.averaging.catch_up.patience import Patience
from swarm.averaging.catch_up.reconcile import UNANSWERED_RETRY_S, reconcile_with
from swarm.averaging.catch_up.replay import furthest_holder
from swarm.averaging.catch_up.replayer import Replayer, is_large
from swarm.averaging.catch_up.tips import ATTEST_S, MAX_TIP_QUERIES, TIP_RETRY_S, AttestedTip, choose_tip
from swarm.averaging.catch_up.transfer import SPOOL_POLL_S, Transfer
from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.state.global_state import GlobalState, Manifest, Ranked, outranks
from swarm.averaging.state.rules import rules_of
from swarm.errors import NetworkError, StateError
from swarm.events import Activity, Warning
from swarm.network.wire.records import Tip

SWITCHING_S = 5.0
"""a failed attempt to compare histories counts as under way for this long: the next attempt comes before"""

log = logging.getLogger(__name__)


class Synchroniser:
    """Brings the fragments of this peer to the newest version that the swarm has."""

    def __init__(
        self, context: Context, appliers: Callable[[], Iterable[Applier]], keep_left_history: KeepHistory | None = None
    ) -> None:
        """`appliers`: one for each fragment that this peer holds at the time of the call."""
        self._context, self._appliers = context, appliers
        self._has_strangers = rules_of(context.run).is_protected and not context.run.is_private
        """False if every peer is believed: in format 1, and where all were invited"""
        self.departures = Departures(context, appliers, keep_left_history)
        self.backlog = Backlog(context)
        self.replayer = Replayer(self.backlog)
        self.attested_by_one = False
        """a state was taken that only one peer attests, because there was no other to ask"""
        self._doubted_at: dict[int, float] = {}
        """fragment -> when a comparison with a contributor's history last failed because a peer did not answer"""
        self._moving: defaultdict[int, list[set[str]]] = defaultdict(list)
        """fragment -> for each download of a preferred history, the peers that attest it"""
        self._joining: set[int] = set()
        """fragments that `sync_fragment` has yet to bring level"""
        self._turn = asyncio.Lock()
        self._loading = asyncio.Semaphore(context.retention.max_rounds)
        """limits the downloaded states that are in memory besides those that they replace"""
        self._failed: Counter[str] = Counter()
        """how often each peer has failed as a source since the last complete download"""
        self._unanswered: dict[int, tuple[str, float, float]] = {}
        """fragment -> (digest of this peer's version, when a comparison with a better history first and last failed
        because a peer did not answer)"""
        self._listens_until: float | None = None
        """when strangers may be believed; None: there was no need yet"""

    async def sync_fragment(self, applier: Applier) -> bool:
        """Catch up in one fragment if others have more tokens of it, or if this peer's start is not the run's. False:
        that was not necessary. Raises StateError."""
        index = applier.fragment
        await self._listen(index)
        newest = max((tip.tokens for tip in self._usual_tips(index, self.tips(index)).values()), default=-1)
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
        await self._discard_download(applier)
        return is_behind

    async def _join(self, applier: Applier, *, has_holder: bool) -> None:
        if applier.start_is_valid and await self._replay_newest(applier):
            return
        patience = Patience(is_large=is_large(applier))
        while True:
            try:
                return await self.download(applier, on_progress=patience.on_progress)
            except StateError as error:
                log.info("download of fragment %d: %s", applier.fragment, error)
                if not has_holder or not await patience.retries(has_donors=bool(self.tips(applier.fragment))):
                    raise
            if patience.is_long and self.backlog.is_joining:
                await self._wait_for_sleepers(applier.fragment)

    async def _wait_for_sleepers(self, index: int) -> None:
        """While no holder is online, wait for those that have fallen silent without leaving."""
        silent = self._context.directory.silent().values()
        if not self.tips(index) and any(status.tip(index) and not status.leaving for status in silent):
            self._context.emit(Activity("waiting", "for a peer with the newest weights to come back; Ctrl+C quits"))
            while not self.tips(index):
                await asyncio.sleep(SPOOL_POLL_S)

    async def _replay_newest(self, applier: Applier) -> bool:
        """Replay the commits of the furthest peer, if bytes matter. Returns whether that has worked."""
        index = applier.fragment
        if not self.replayer.is_costly(applier):
            return False
        source = furthest_holder(applier, self._usual_tips(index, self.tips(index)), after=applier.ledger.state.version)
        try:
            return source is not None and await self.replayer.replay(applier, source)
        except NetworkError as error:
            log.info("replay of fragment %d: %s", index, error)
            return False

    async def download(
        self, applier: Applier, *, source: str | None = None, on_progress: OnProgress = lambda done, total: None
    ) -> None:
        """Download the swarm's newest tip, or that of the peer `source`, and switch to it, keeping the drift; but only
        where its history is preferred to this peer's. Raises StateError, after which another call resumes."""
        index = applier.fragment
        offer, attested = await self._choose(StateShape.of(applier.ledger.state), source)
        if not await self._is_preferred(applier, offer.manifest, attested.peers):
            return
        if self.is_downloading_from(applier, attested.peers):
            return  # this peer has heard of the same history from a known peer and from a stranger
        under_way = self._moving[index]
        attesting = set(attested.peers)
        donors = self._donors(index, attested)
        under_way.append(attesting)
        try:
            with self.backlog.track(applier) as lag, contextlib.ExitStack() as turn:
                if await self._wait_for_turn(lag, turn):
                    offer, attested = await self._choose(StateShape.of(applier.ledger.state), source)
                    if not await self._is_preferred(applier, offer.manifest, attested.peers):
                        return
                    donors = self._donors(index, attested)
                compared_digest = applier.ledger.state.digest
                transfer = Transfer(lag, donors, uses_disk=len(under_way) == 1)
                tip = await transfer.begin(offer)
                await transfer.fetch(on_progress)
                turn.close()
                self._on_downloaded(index, attested)
                # By now no peer stands at that state, so a second choice would have less to go by than the first.
                is_chosen = lag.is_long and (tip == offer.manifest.tip or not self._has_strangers)
                async with self._loading:
                    chosen_over = compared_digest if is_chosen else None
                    await self._adopt(applier, await transfer.load(), attested.peers, chosen_over=chosen_over)
                await self._replay_newest(applier)
        except OSError as error:
            raise StateError(
                f"fragment {index}: its download cannot be stored",
                why=str(error),
                do="free some disk space, and start again",
            ) from None
        except StateError:
            self._failed[donors[0]] += 1
            raise
        finally:
            under_way.remove(attesting)
        if index not in self._joining:  # a new peer has no checkpoint until all fragments have arrived
            await self._discard_download(applier)

    async def _wait_for_turn(self, lag: Lag, turn: contextlib.ExitStack) -> bool:
        """Large fragments are downloaded one at a time, until `turn` is closed. Each then uses the donors that are
        online by that time, and donors who vanish with their snapshots cost only one fragment. An interrupted download
        does not wait, since its snapshot would expire. Returns whether this call had to wait."""
        state = lag.applier.ledger.state
        if not is_large(lag.applier) or StateOnDisk.find(self._context.spool, StateShape.of(state)) is not None:
            return False
        lag.state_bytes = state.num_bytes
        must_wait = self._turn.locked()
        await self._turn.acquire()
        turn.callback(self._turn.release)
        return must_wait

    def is_downloading_from(self, applier: Applier, peers: Iterable[str]) -> bool:
        """Whether a costly download of these peers' history is under way. Among invited peers, any download counts."""
        attesting = set().union(*self._moving[applier.fragment])
        is_theirs = not self._has_strangers or not attesting.isdisjoint(peers)
        return bool(attesting) and is_theirs and self.replayer.is_costly(applier)

    async def _discard_download(self, applier: Applier) -> None:
        """Delete the file of a download that is no longer needed."""
        if not self._moving[applier.fragment]:
            earlier = StateOnDisk.find(self._context.spool, StateShape.of(applier.ledger.state))
            if earlier is not None:
                await earlier.remove()

    async def _is_preferred(self, applier: Applier, manifest: Manifest, donors: list[str]) -> bool:
        if applier.is_damaged:
            return manifest.tokens >= applier.ledger.state.tokens
        if applier.start_is_valid and not _outranks(manifest, applier.voters.must_outrank(applier.ledger.state)):
            return False
        found = await self._reconcile(applier, manifest.tip, donors)
        if applier.start_is_valid and not applier.prefers_history(manifest, found):
            self.departures.on_refused(applier, manifest.tip, found)
            return False
        return True

    def _donors(self, index: int, attested: AttestedTip) -> list[str]:
        """The peers that know the tip, and those that may be about to reach it."""
        tips = self._usual_tips(index, self.tips(index))
        near = [peer_id for peer_id, tip in tips.items() if 0 < attested.tip.version - tip.version <= 2]
        return list(dict.fromkeys([*attested.peers, *near]))[: 1 + MAX_TIP_QUERIES]

    def _on_downloaded(self, index: int, attested: AttestedTip) -> None:
        """The user is warned only now, since anybody can claim a version that this peer then refuses."""
        self._failed.clear()
        if len(attested.peers) == 1 and attested.num_holders > 1:
            text = f"fragment {index}: only one peer knows version {attested.tip.version}"
            self._context.emit(Warning(f"{text}; it is used, since no peer has more tokens"))

    async def _adopt(
        self, applier: Applier, state: GlobalState, donors: list[str], *, chosen_over: str | None = None
    ) -> None:
        """`chosen_over`: as in `Applier.adopt`."""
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

    async def _reconcile(self, applier: Applier, tip: Tip, donors: list[str]) -> Reconciliation:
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
            if not applier.voters.is_stranger(is_known=any(map(applier.history.has_contributor, donors))):
                self._doubted_at[applier.fragment] = now  # a stranger's claim stops no rounds
            raise

    def is_switching_history(self, fragment: int) -> bool:
        """There is a better history: it is being fetched, or it is still being found out which of this peer's
        contributions it includes."""
        last = self._doubted_at.get(fragment, float("-inf"))
        is_doubted = asyncio.get_running_loop().time() - last < SWITCHING_S
        return is_doubted or bool(self._moving[fragment]) or self.backlog.is_long(fragment)

    async def fetch(self, shape: StateShape, *, better_than: Ranked | None) -> tuple[GlobalState, list[str]] | None:
        """(state of the newest tip, peers that know the tip) of a fragment that this peer does not hold; None: it is no
        better than `better_than`. Raises StateError."""
        patience = Patience()
        while True:
            offer, attested = await self._choose(shape, None)
            if not _outranks(offer.manifest, better_than):
                return None
            download = Download(self._context.endpoint, shape, offer, attested.peers)
            partial = StateInMemory(shape)
            try:
                await download.fetch(partial, attested.peers, self._context.windows, patience.on_progress)
            except StateError:
                self._failed[attested.peers[0]] += 1
                if not await patience.retries():
                    raise
            else:
                self._on_downloaded(shape.fragment, attested)
                return await download.load(partial), attested.peers

    def tips(self, index: int) -> dict[str, Tip]:
        """Peer -> tip of those that hold the fragment, and of those with a spare copy that is newer than all of them:
        its earlier holders have died."""
        statuses = self._context.directory.alive()
        held = {peer_id: tip for peer_id, status in statuses.items() if (tip := status.tip(index)) is not None}
        newest = max((tip.tokens for tip in held.values()), default=-1)
        spares = {peer_id: tip for peer_id, status in statuses.items() if (tip := status.spare(index)) is not None}
        return held | {peer_id: tip for peer_id, tip in spares.items() if tip.tokens > newest}

    def _usual_tips(self, index: int, tips: dict[str, Tip]) -> dict[str, Tip]:
        """The tips to choose from: those of peers in this one's join command, and of peers that have contributed to
        what it has held. A newcomer that knows no holder takes a tip that half of them have reached: the largest claim
        may be false. With a history of its own, or if it began the run, this peer believes no strangers."""
        if not self._has_strangers:
            return tips
        if not self._depends_on_strangers(index, tips):
            return self._known_tips(tips)
        alive = self._context.directory.alive()
        trusted = [alive[peer_id] for peer_id in self._context.trusted if peer_id in alive]
        if self._context.trusted and not any(one.tips or one.spares or one.role == "rendezvous" for one in trusted):
            return {}  # they are gone, or join at this moment as well: only strangers are left
        middle = statistics.median_high(tip.tokens for tip in tips.values())
        return {peer_id: tip for peer_id, tip in tips.items() if tip.tokens <= middle}

    def _known_tips(self, tips: dict[str, Tip]) -> dict[str, Tip]:
        appliers = list(self._appliers())
        # A peer that has moved lacks the fragments that name its earlier colleagues.
        known = {*self._context.trusted, *self._context.colleagues}
        return {
            peer_id: tip
            for peer_id, tip in tips.items()
            if peer_id in known or any(peer_id in applier.known for applier in appliers)
        }

    def _depends_on_strangers(self, index: int, tips: dict[str, Tip]) -> bool:
        """Only peers that this one does not know hold the fragment, and it has no history to hold them against."""
        has_history = any(applier.fragment == index and applier.ledger.state.version for applier in self._appliers())
        began_run = self._context.keypair.peer_id in self._context.trusted
        return bool(tips) and not (has_history or began_run or self._known_tips(tips))

    async def _listen(self, index: int) -> None:
        """Before this peer depends on strangers, it waits for more statuses, since the first one may be false."""
        clock = asyncio.get_running_loop().time
        if self._listens_until is None:
            self._listens_until = clock() + ATTEST_S
        while (
            self._has_strangers
            and clock() < self._listens_until
            and self._depends_on_strangers(index, self.tips(index))
        ):
            await asyncio.sleep(TIP_RETRY_S)

    async def _choose(self, shape: StateShape, source_wanted: str | None) -> tuple[Offer, AttestedTip]:
        """The newest tip of one peer, attested by a second one if there is one, and the peers that know it, that peer
        first. Of peers with the same tip, the one that has failed least is asked. Raises StateError."""
        index, endpoint = shape.fragment, self._context.endpoint
        problem = ""
        offers: dict[str, Offer] = {}

        async def ask_best_holder() -> dict[str, Tip | None]:
            nonlocal problem
            tips = self.tips(index)
            if not tips:
                raise StateError(
                    f"no peer holds fragment {index}, or a spare copy of it",
                    do="wait for another peer to come back",
                )
            usual = {source_wanted: tips[source_wanted]} if source_wanted in tips else self._usual_tips(index, tips)
            if not usual:
                raise StateError(
                    f"fragment {index}: only unknown peers hold it, and their history differs from this peer's",
                    do="to adopt theirs, join again: --initial-peers and the address of one of them",
                )
            source = min(usual, key=lambda peer: (-usual[peer].tokens, usual[peer].digest, self._failed[peer]))
            try:
                offer = await ask_offer(endpoint, source, shape)
            except NetworkError as error:
                self._failed[source] += 1
                problem = str(error)
                return {}
            offers[offer.manifest.digest] = offer
            return {peer_id: offer.manifest.tip if peer_id == source else None for peer_id in tips}

        found = await choose_tip(endpoint, ask_best_holder, fragment=index, keep=True)
        if found is None:
            raise StateError(f"fragment {index}: no peer answers with its newest version", why=problem)
        if found.num_holders == 1:
            self.attested_by_one = True
        return offers[found.tip.digest], found


def _outranks(manifest: Manifest, other: Ranked | None) -> bool:
    return other is None or outranks(manifest.tokens, manifest.digest, other)
