"""Takes over the swarm's state of a fragment: chooses the version (tips.py), downloads it (download.py), and finds out
what it includes of this peer's own work (reconcile.py).

The peer with most tokens is asked for its newest tip, because the one in its status may be replaced by now.
"""

from __future__ import annotations

import asyncio
import logging
import statistics
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable

from swarm.averaging.catch_up.departure import Departures, KeepHistory
from swarm.averaging.catch_up.download import DownloadTarget, StateShape, download, newest_manifest
from swarm.averaging.catch_up.reconcile import UNANSWERED_RETRY_S, reconcile_with
from swarm.averaging.catch_up.tips import ATTEST_S, TIP_RETRY_S, AttestedTip, choose_tip
from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.state.global_state import GlobalState, Manifest, Ranked, outranks
from swarm.averaging.state.rules import rules_of
from swarm.errors import NetworkError, StateError
from swarm.events import Warning
from swarm.network.wire.records import Tip

DOWNLOAD_ATTEMPTS = 5
SWITCHING_S = 5.0
"""a failed attempt to compare histories counts as under way for this long: the next attempt comes before"""

log = logging.getLogger(__name__)


async def _accept(manifest: Manifest, donors: list[str]) -> bool:
    return True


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
        self.attested_by_one = False
        """a state was taken that only one peer attests, because there was no other to ask"""
        self._doubted_at: dict[int, float] = {}
        """fragment -> when a comparison with a contributor's history last failed because a peer did not answer"""
        self._moving: set[int] = set()
        """fragments whose preferred history is being downloaded"""
        self._unanswered: dict[int, tuple[str, float, float]] = {}
        """fragment -> (digest of this peer's version, when a comparison with a better history first and last failed
        because a peer did not answer)"""
        self._listens_until: float | None = None
        """when strangers may be believed; None: there was no need yet"""

    async def sync_fragment(self, applier: Applier) -> bool:
        """Download one fragment if others have more tokens of it, or if this peer's start is not the run's. False: that
        was not necessary. Raises StateError."""
        index = applier.fragment
        await self._listen(index)
        newest = max((tip.tokens for tip in self._usual_tips(index, self.tips(index)).values()), default=-1)
        if newest <= applier.ledger.state.tokens and applier.start_is_valid:
            return False
        try:
            await self.download(applier)
        except StateError:
            if newest < 0 or self.tips(index) or not await self._wait_for_holder(index):
                raise
            await self.download(applier)
        return True

    async def _wait_for_holder(self, index: int) -> bool:
        """Whether a holder returns. One is briefly absent while it is overloaded, or begins to serve the result."""
        for _ in range(round(ATTEST_S / TIP_RETRY_S)):
            await asyncio.sleep(TIP_RETRY_S)
            if self.tips(index):
                return True
        return False

    async def download(self, applier: Applier, *, source: str | None = None) -> None:
        """Download the swarm's newest tip, or that of the peer `source`, and switch to it, keeping the drift; but only
        where its history is preferred to this peer's. Raises StateError."""

        async def is_preferred(manifest: Manifest, donors: list[str]) -> bool:
            found = await self._reconcile(applier, manifest.tip, donors)
            if applier.start_is_valid and not applier.prefers_history(manifest, found):
                self.departures.on_refused(applier, manifest.tip, found)
                return False
            self._moving.add(applier.fragment)
            return True

        shape = StateShape(applier.fragment, applier.layout.numel, len(applier.ledger.state.buffers))
        better_than = applier.voters.must_outrank(applier.ledger.state) if applier.start_is_valid else None
        try:
            found = await self.fetch(shape, better_than=better_than, before=is_preferred, source=source)
            await self._adopt(applier, found)
        finally:
            self._moving.discard(applier.fragment)

    async def _adopt(self, applier: Applier, found: tuple[GlobalState, list[str]] | None) -> None:
        if found is not None:
            state, donors = found
            manifest = Manifest.of(state)
            adopted = False
            while not adopted:  # a round may have ended during the comparison
                compared = await self._reconcile(applier, manifest.tip, donors)
                if applier.prefers_history(manifest, compared):
                    await self.departures.before_leaving(applier, state, compared)
                elif applier.start_is_valid:
                    break  # `adopt` waits for a lock, and might then leave this history without a copy
                adopted = await applier.adopt(state, compared)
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
        """There is a better history: it is being downloaded, or it is still being found out which of this peer's
        contributions it includes."""
        last = self._doubted_at.get(fragment, float("-inf"))
        return fragment in self._moving or asyncio.get_running_loop().time() - last < SWITCHING_S

    async def fetch(
        self,
        shape: StateShape,
        *,
        better_than: Ranked | None,
        before: Callable[[Manifest, list[str]], Awaitable[bool]] = _accept,
        source: str | None = None,
    ) -> tuple[GlobalState, list[str]] | None:
        """(state of the newest tip, peers that know the tip); None: it is no better than `better_than`, or `before`,
        which is called with its manifest and these peers before the download, has refused it. `source`: the peer whose
        tip is wanted, from any peer. Raises StateError, and whatever `before` raises.
        """
        problem: StateError | None = None
        failed: Counter[str] = Counter()
        for _ in range(DOWNLOAD_ATTEMPTS):
            manifest, attested = await self._choose(shape, failed, source)
            donors = attested.peers
            if better_than is not None and not outranks(manifest.tokens, manifest.digest, better_than):
                return None
            if not await before(manifest, donors):
                return None
            wanted = DownloadTarget(shape.fragment, manifest.digest, shape.numel, shape.num_buffers)
            try:
                state = await download(self._context.endpoint, wanted, donors)
                # only now, since anybody can claim a version that this peer then refuses
                if len(donors) == 1 and attested.num_holders > 1:
                    text = f"fragment {shape.fragment}: only one peer knows version {manifest.version}"
                    self._context.emit(Warning(f"{text}; it is used, since no peer has more tokens"))
                return state, donors
            except StateError as error:  # the swarm replaced this version during the download: take a newer one
                log.info("download of fragment %d: %s", shape.fragment, error)
                problem = error
                failed[donors[0]] += 1  # it may lack the memory to keep old versions
                await asyncio.sleep(0.5)
        assert problem is not None
        raise problem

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
        what it holds. A newcomer that knows no holder takes a tip that half of them have reached: the largest claim may
        be false. With a history of its own, or if it began the run, this peer believes no strangers."""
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
        return {
            peer_id: tip
            for peer_id, tip in tips.items()
            if peer_id in self._context.trusted or any(peer_id in applier.known for applier in appliers)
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

    async def _choose(
        self, shape: StateShape, failed: Counter[str], source_wanted: str | None
    ) -> tuple[Manifest, AttestedTip]:
        """The newest tip of one peer, attested by a second one if there is one, and the peers that know it, that peer
        first. Of peers with the same tip, the one that has `failed` least is asked. Raises StateError."""
        index, endpoint = shape.fragment, self._context.endpoint
        problem = ""
        manifests: dict[str, Manifest] = {}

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
            source = min(usual, key=lambda peer: (-usual[peer].tokens, usual[peer].digest, failed[peer]))
            try:
                newest = await newest_manifest(
                    endpoint, index, source, numel=shape.numel, num_buffers=shape.num_buffers
                )
            except NetworkError as error:
                failed[source] += 1
                problem = str(error)
                return {}
            manifests[newest.digest] = newest
            return {peer_id: newest.tip if peer_id == source else None for peer_id in tips}

        found = await choose_tip(endpoint, ask_best_holder, fragment=index, keep=True)
        if found is None:
            raise StateError(f"fragment {index}: no peer answers with its newest version", why=problem)
        if found.num_holders == 1:
            self.attested_by_one = True
        return manifests[found.tip.digest], found
