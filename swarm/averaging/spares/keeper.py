"""Keeps this peer's spare copies fresh: which fragments to copy, when to renew a copy, and when to delete it.

A copy begins with the hub's weights, or is downloaded once. It then follows the commits, whose results any member can
give. At 4 bits, a result has 0.51 bytes a value and the whole state 8. So a copy receives 0.51 bytes a value in each
round, and the n holders together send that `SPARES` times; in the round itself each of them sends 2(n - 1)/n times
that. Measured in a simulated swarm, in bytes that a holder sends a value and round, without copies and with them: one
holder 0 and 1.03, two 0.51 and 0.97, four 0.76 and 1.03. If a copy is so many rounds behind that their results are
larger than the state, or if the results are gone, the state is downloaded again. No copy is renewed more often than
every `RENEW_S` or than the disk's write budget allows, or when there is nothing new.

If no peer holds the fragment, or all of its holders are leaving, the copies are brought to the newest version at once.
So is the copy of a fragment with one holder, from its first commit on, whenever it lacks half of the training.
A copy that should be on other peers by now is deleted only after they have it.
"""

import asyncio
import hashlib
import logging
from collections.abc import Collection, Mapping

from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.catch_up.replayer import is_large
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import CommitHistory
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.spares.assignment import SPARES, SpareCandidate, assign
from swarm.averaging.spares.initial_model import InitialModel
from swarm.averaging.spares.serving import SpareCopies, Store
from swarm.averaging.state import outer_step
from swarm.averaging.state.drift import NoDrift
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.ledger import Ledger
from swarm.errors import HomeError, NetworkError, StateError
from swarm.events import Warning
from swarm.host.hardware.write_budget import WriteBudget
from swarm.network.wire.records import Status, Tip
from swarm.units import format_bytes

SPARES_CHECK_S = 5.0
YOUNG_CHECK_S = 0.5
YOUNG_VERSIONS = 32
"""Until then, a few seconds can be most of a fragment's training, so the copies are checked more often"""
RENEW_S = 10.0
"""With 60 s, the copies of young runs were empty, and no traffic was saved"""
RENEW_SHARE = 0.1
"""The largest share of the time that goes into renewing one copy"""
DISK_RETRY_S = 600.0
"""The pause after a copy could not be written"""
GONE_S = 60.0
"""Copies are assigned to a silent peer for this long, so that a short silence does not move them"""
SOURCES = 2
"""Peers that are asked for commits before the state is downloaded"""

log = logging.getLogger(__name__)


class SpareKeeper:
    """Renews a peer's spare copies. It runs on the network's event loop, and reads and writes files in other threads.

    `layouts` has all fragments of the run."""

    def __init__(
        self,
        context: RoundContext,
        store: Store,
        layouts: Mapping[int, FragmentLayout],
        synchronizer: Synchronizer,
        held: Holdings,
        initial_model: InitialModel | None = None,
    ) -> None:
        self._context = context
        self._store = store
        self._layouts = layouts
        self._held = held
        self._polling: asyncio.Task[None] | None = None
        self._synchronizer = synchronizer
        self._initial_model = initial_model
        self.copies = SpareCopies(store, held)
        self.keeps_all = False
        """Whether to copy every fragment, and not only the assigned ones"""
        self.kept_from_start: set[int] = set()
        """The fragments that this peer has copied as soon as it could, ever since their first commit"""
        self._quiet = context.for_spare_copies()
        self._num_buffers = outer_step.num_buffers(context.run)
        self._not_before: dict[int, float] = {}
        self._failed: set[int] = set()
        """The fragments whose last renewal has brought nothing"""
        self._budget: WriteBudget | None = None
        """The budget for writes, which exists from the first look on"""
        self._full_until = float("-inf")
        self._candidates: dict[str, tuple[SpareCandidate, float]] = {}
        """What each peer holds and has room for, and when its status last said so"""
        self._assigned: tuple[dict[str, SpareCandidate], list[int]] = {}, []
        """The last input of `assign`, and the fragments that it gave to this peer"""

    def start(self) -> None:
        """Begin to renew the copies in the background, unless that has begun."""
        if self._polling is None:
            self._polling = self._context.spawn(self.poll_forever())

    def pause(self) -> None:
        """Renew no copies until the next `start`."""
        if self._polling is not None:
            self._polling.cancel()
            self._polling = None

    async def poll_forever(self) -> None:
        self._context.directory.subscribe(on_ended=self._on_ended)
        while True:
            await self._wait_for_check()
            try:
                await self.poll()
            except Exception:  # copies are a precaution, whose failure must not stop the peer
                log.exception("spare copies could not be renewed")

    def _on_ended(self, peer_id: str) -> None:
        self._candidates.pop(peer_id, None)

    async def _wait_for_check(self) -> None:
        """The loss of a fragment's holders ends the wait, since a successor may need all copies to agree. So does a
        peer that arrives, moves or ends, since a fragment may then have no copy until the next check."""
        held = self._held_elsewhere()
        for _ in range(1 if self._is_run_young() else round(SPARES_CHECK_S / YOUNG_CHECK_S)):
            await asyncio.sleep(YOUNG_CHECK_S)
            if held - self._held_elsewhere() or self._peers() != self._assigned[0]:
                return

    def _held_elsewhere(self) -> set[int]:
        return {index for status in self._alive().values() for index in status.held()}

    async def poll(self) -> None:
        """Renew the copies that this peer should keep, one at a time, and delete those that other peers have by now."""
        now = asyncio.get_running_loop().time()
        self._budget = self._budget or WriteBudget.for_spares(now)
        self.copies.close_idle()
        self.copies.is_disk_full = now < self._full_until
        wanted = await self._wanted()
        self._note_kept(wanted, now)
        vacant = self._store.tips().keys() - self._held_elsewhere() - set(self._held)
        for index in sorted({*wanted, *vacant}, key=lambda index: (len(self._copies(index)), index)):
            if self._is_due(index, now) and await self._make_room(index, wanted):
                await self._renew(index, self._budget, sum(map(self._store.size_bytes, wanted)))
        mine = self._store.tips()
        for index in sorted(set(mine) - set(wanted)):
            as_new = [tip for tip in self._spares_of(index).values() if tip.tokens >= mine[index].tokens]
            if len(as_new) >= SPARES:
                await self.copies.drop(index)

    def _is_run_young(self) -> bool:
        tips = self._held.tips()
        return None in tips and all(tip is None or tip.version < YOUNG_VERSIONS for tip in tips)

    def _note_kept(self, wanted: Collection[int], now: float) -> None:
        """Once a fragment's holders are gone, what was true before stays."""
        for index in self._layouts:
            versions = [tip.version for status in self._alive().values() if (tip := status.tip(index)) is not None]
            if versions and (index not in wanted or now < self._full_until):
                self.kept_from_start.discard(index)
            elif versions and max(versions) <= 1:
                self.kept_from_start.add(index)

    async def _wanted(self) -> list[int]:
        """Fragments of which this peer should keep a copy."""
        if (peers := self._peers()) != self._assigned[0]:
            sizes = [self._store.size_bytes(index) for index in range(self._context.run.fragments)]
            assigned = await asyncio.to_thread(assign, peers, sizes)
            self._assigned = peers, assigned[self._context.keypair.peer_id]
        return list(self._layouts) if self.keeps_all else self._assigned[1]

    def _peers(self) -> dict[str, SpareCandidate]:
        """This peer, the live ones, and those that have only just fallen silent."""
        now = asyncio.get_running_loop().time()
        for peer_id, status in self._alive().items():
            room = 0 if status.leaving else status.spare_room_bytes
            self._candidates[peer_id] = SpareCandidate(frozenset(status.held()), room), now
        self._candidates = {p: (peer, at) for p, (peer, at) in self._candidates.items() if now - at < GONE_S}
        peers = {p: peer for p, (peer, _) in self._candidates.items()}
        peers[self._context.keypair.peer_id] = SpareCandidate(frozenset(self._held), self.copies.room_bytes)
        return peers

    def _is_due(self, index: int, now: float) -> bool:
        """Whether another peer has a newer version, and it is time to renew the copy or no holder will remain."""
        mine = self._store.tips().get(index)
        newest = max((tip.tokens for tip in self._copies(index).values()), default=-1)
        if now < self._full_until or newest <= (-1 if mine is None else mine.tokens):
            return False
        staying = [s for s in self._alive().values() if s.tip(index) is not None and not (s.leaving or s.is_stuck)]
        if not staying:
            return True
        lacks_half = newest >= 2 * (0 if mine is None else mine.tokens)
        is_urgent = len(staying) == 1 and lacks_half and index not in self._failed
        return (is_urgent or now >= self._not_before.get(index, now)) and not self._synchronizer.backlog.behind()

    async def _make_room(self, index: int, wanted: Collection[int]) -> bool:
        """Delete copies that other peers should keep by now, if they exist more often than the fragment that needs the
        room. False: that was not enough."""
        while not self._store.has_room_for(index):
            others = [other for other in self._store.tips() if other not in wanted]
            most = max(others, key=lambda other: (len(self._copies(other)), other), default=None)
            if most is None or len(self._copies(most)) <= min(SPARES, len(self._copies(index))):
                return False
            await self.copies.drop(most)
        return True

    async def _renew(self, index: int, budget: WriteBudget, all_bytes: int) -> None:
        """Bring a copy to the newest version that a living peer has, or make the first one. `all_bytes`: of all copies
        that this peer keeps."""
        loop = asyncio.get_running_loop()
        began, write_s = loop.time(), 0.0
        self._failed.add(index)
        try:
            newer = await self._follow(index) or await self._start(index) or await self._download(index)
            try:
                if newer is not None:
                    await self.copies.write(*newer)
                    self._failed.discard(index)
                    write_s = budget.interval_s(self._store.size_bytes(index), began, all_bytes=all_bytes)
            except HomeError as error:
                self._full_until = loop.time() + DISK_RETRY_S
                self.copies.is_disk_full = True
                what = f"a spare copy of fragment {index} ({format_bytes(self._store.size_bytes(index))})"
                self._context.emit(Warning(f"{what} was not written; training continues: {error.summary}"))
            if index not in self._held:
                await self._synchronizer.discard_download(self._shape(index))
        except (NetworkError, StateError) as error:
            log.info("spare copy of fragment %d: %s", index, error)
        now = loop.time()
        self._not_before[index] = now + max(RENEW_S, write_s, (now - began) / RENEW_SHARE)

    async def _follow(self, index: int) -> tuple[GlobalState, CommitHistory] | None:
        """Apply the commits since this copy's version. None: a download is cheaper, or no peer has these commits."""
        mine = self._store.tips().get(index)
        copies = self._copies(index)
        ahead = [peer_id for peer_id, tip in copies.items() if mine is not None and tip.tokens > mine.tokens]
        if mine is None or not ahead:
            return None
        behind = max(copies[peer_id].version for peer_id in ahead) - mine.version
        if not 0 < behind * self._result_bytes(index) < self._store.size_bytes(index):
            return None
        state = await self.copies.read(index)
        if state is None:
            return None
        ledger = Ledger(state, NoDrift(), self._quiet.retention)
        history = self.copies.history(index).copy()
        applier = CommitApplier(
            self._quiet, fragment=index, layout=self._layouts[index], ledger=ledger, history=history
        )
        applier.voters.abstain()
        for source in self._ranked(index, ahead)[:SOURCES]:
            try:
                before = None
                while ledger.state is not before:
                    before = ledger.state
                    await replay_commits(applier, source)
            except NetworkError as error:
                log.info("spare copy of fragment %d, commits of %s: %s", index, source[-6:], error)
        return (ledger.state, applier.history) if ledger.state is not state else None

    async def _start(self, index: int) -> tuple[GlobalState, CommitHistory] | None:
        """The first copy of a large fragment that is not trained yet."""
        is_new = index not in self._store.tips() and not any(tip.tokens for tip in self._copies(index).values())
        if self._initial_model is None or not is_new or not is_large(self._shape(index)):
            return None
        state = await asyncio.to_thread(self._initial_model.open_state, index)
        return None if state is None else (state, CommitHistory())

    async def _download(self, index: int) -> tuple[GlobalState, CommitHistory] | None:
        state = await self._synchronizer.fetch(self._shape(index), better_than=self._store.tips().get(index))
        return None if state is None else (state, CommitHistory())

    def _shape(self, index: int) -> StateShape:
        return StateShape(index, self._layouts[index].numel, self._num_buffers)

    def _alive(self) -> dict[str, Status]:
        return self._context.directory.alive()

    def _copies(self, index: int) -> dict[str, Tip]:
        """Peer id -> version of a fragment that another living peer has, as its holder or as a spare copy."""
        found = {p: status.tip(index) or status.spare(index) for p, status in self._alive().items()}
        return {peer_id: tip for peer_id, tip in found.items() if tip is not None}

    def _spares_of(self, index: int) -> dict[str, Tip]:
        """The same, of spare copies only."""
        found = {p: status.spare(index) for p, status in self._alive().items() if status.tip(index) is None}
        return {peer_id: tip for peer_id, tip in found.items() if tip is not None}

    def _ranked(self, index: int, peers: Collection[str]) -> list[str]:
        """These peers in an order that differs from peer to peer, so that not all ask the same one."""
        me = self._context.keypair.peer_id
        return sorted(peers, key=lambda peer_id: hashlib.sha256(f"{index}/{me}/{peer_id}".encode()).digest())

    def _result_bytes(self, index: int) -> int:
        """Usual size of one round's results."""
        return self._layouts[index].usual_bytes(self._context.run)
