"""Remembers who has last held each fragment, and decides whether the swarm waits for that peer.

If a fragment's holders are gone, training goes on from a spare copy. Without a usable one, the other layers would train
against untrained or far older weights, so the swarm waits. The exceptions are the start of a run, when no copy could
be made yet, and the owner's `--rebuild`. Peers announce the *vacancies* that they know of, since a newcomer has never
met the holder.
"""

import asyncio
from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple

from swarm.averaging.catch_up.tips import attested_tokens
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.gate import Reason
from swarm.averaging.spares.keeper import YOUNG_VERSIONS, SpareKeeper
from swarm.averaging.spares.serving import SpareCopies
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.roster import is_owner
from swarm.errors import HomeError
from swarm.events import Warning
from swarm.model.specs import FragmentSpec
from swarm.network.wire.records import MAX_VACANCIES, Status, Vacancy
from swarm.units import format_layers, format_names

HOLDERS_POLL_S = 0.5
OUTDATED_RATIO = 4
"""A state is of no use once the other fragments have this many times its tokens. Keepers renew a copy at twice"""
YOUNG_SHARE = 0.25
"""A share of the run's tokens. A short run is over after few versions"""
LOST_TOPIC = "lost layers"
COPY_RETRY_S = 30.0


class Holder(NamedTuple):
    peer_id: str
    name: str
    left_with: int = 0
    """The fewest tokens of the fragment that its disk has had since its last clean stop; 0 without one"""


UNKNOWN_HOLDER = Holder("", "their last holder")


class LastHolders:
    """Remembers the last holder of each fragment, and announces vacancies. It runs on the network's event loop."""

    def __init__(
        self,
        context: RoundContext,
        specs: Sequence[FragmentSpec],
        holdings: Holdings,
        keeper: SpareKeeper | None,
    ) -> None:
        self._context = context
        self._specs = specs
        self._holdings = holdings
        self._keeper = keeper
        self.known: dict[int, Holder] = {}
        """The last holder of each fragment that this peer does not hold"""
        self.rebuilds = False
        """Whether this peer was started with `--rebuild`, and some layers have been missing or outdated ever since"""
        self.vacancies: list[Vacancy] = []
        """The vacancies that this peer's status reports"""
        self.vacant_since: dict[int, float] = {}
        """When this peer noticed the vacancy of each fragment that it does not hold"""
        self.awaited: dict[int, Holder] = {}
        """The fragments for whose last holder the swarm waits"""
        self._others_tokens: dict[int, int] = {}

    def resume(self, known: Mapping[int, Holder], *, rebuilds: bool = False) -> None:
        """Begin with the holders that an earlier process has stored. `rebuilds` is the option `--rebuild`."""
        self.known = dict(known)
        self.rebuilds = rebuilds

    async def poll_forever(self) -> None:
        self._context.directory.subscribe(on_status=self._on_status)
        while True:
            self.poll()
            await asyncio.sleep(HOLDERS_POLL_S)

    def _on_status(self, peer_id: str, status: Status) -> None:
        """A holder's stop is noted at once, so that the record which takes it out of the company has it too."""
        if status.leaving and any(holder.peer_id == peer_id for holder in self.known.values()):
            self.poll()

    def poll(self) -> None:
        statuses = {peer_id: one for peer_id, one in self._context.directory.alive().items() if not one.is_dormant}
        own = {state.fragment: state for state in self._holdings.states()}
        before = self.describe()
        if self._holdings.tips():
            self._watch_others(own, statuses)
        else:
            self._check_own(own, statuses)
        if self.describe() != before:
            self._context.emit(Warning(self._warning(), LOST_TOPIC, is_over=not self.awaited))

    def describe(self) -> str:
        """Whom the swarm waits for, or an empty string."""
        if not self.awaited:
            return ""
        layers = format_layers(block for index in self.awaited for block in range(*self._specs[index].blocks))
        return f"{format_names({holder.name for holder in self.awaited.values()})} to bring back the trained {layers}"

    def _warning(self) -> str:
        if not self.awaited:
            return "no trained layers are missing any more"
        who = "the run's owner starts their peer" if self._context.run.access is not None else "start a peer"
        return (
            f"training waits for {self.describe()}, of which no peer has a recent copy. To go on without their"
            f" training, {who} with --rebuild"
        )

    def _watch_others(self, own: Mapping[int, GlobalState], statuses: Mapping[str, Status]) -> None:
        """What a peer does that takes part."""
        trained = min((state.tokens for state in own.values() if state.tokens), default=0)
        known = {}
        vacant = []
        unusable = []
        held = set()
        is_whole = True
        for index in sorted(set(range(len(self._specs))) - own.keys()):
            holders = {p: tip.tokens for p, status in statuses.items() if (tip := status.tip(index)) is not None}
            returning = {peer_id for peer_id in holders if statuses[peer_id].is_returning}
            if holder := self._successor(index, holders, returning, 0 if self._is_asked(statuses) else trained):
                known[index] = self._updated_holder(index, holder, statuses[holder])
            elif trained or index in self.known:
                known[index] = self.known.get(index, UNKNOWN_HOLDER)
                vacant.append(index)
                if is_outdated(max(holders.values() or self._copied_tokens(index, statuses), default=0), trained):
                    unusable.append(index)
            if holders:
                held.add(index)
            if not holders or is_outdated(max(holders.values()), trained):
                is_whole = False
        if is_whole:  # the consent does not cover layers that are lost later
            self.rebuilds = False
        self.known = known
        self.vacancies = self._announce(vacant, own.values(), statuses)
        self.vacant_since = {index: self.vacant_since.get(index, asyncio.get_running_loop().time()) for index in vacant}
        self.awaited = {index: known[index] for index in unusable if not self._may_be_lost(index, statuses)}
        # If one of these has a live holder with unusable weights, training could go on, but must not.
        must_pause = not held.isdisjoint(self.awaited)
        self._context.gate.hold_if(must_pause, Reason.LOST_LAYERS, f"for {self.describe()}")

    def _updated_holder(self, index: int, peer_id: str, status: Status) -> Holder:
        """What a holder has once left with stays on its disk, even if its next session ends with a crash."""
        if status.leaving:
            has_last_round = any(status.pending[index : index + 1])  # it adds at least one token
            return Holder(peer_id, status.name, status.held()[index].tokens + has_last_round)
        before = self.known.get(index, UNKNOWN_HOLDER)
        return Holder(peer_id, status.name, before.left_with if before.peer_id == peer_id else 0)

    def _successor(self, index: int, holders: Mapping[str, int], returning: set[str], trained: int) -> str | None:
        """The live holder to remember. One that has begun with the initial weights does not replace a trained one, and
        neither does a `returning` one, which may be waiting for it."""
        last = self.known.get(index)
        if last is not None and last.peer_id in holders:
            return last.peer_id
        furthest = max(holders, key=holders.__getitem__, default=None)
        if furthest is None or last is None or (last == UNKNOWN_HOLDER and holders[furthest]):
            return furthest
        is_too_old = is_outdated(holders[furthest], trained) and not self._is_level(last, index, holders[furthest])
        return None if is_too_old or holders.keys() <= returning else furthest

    def _is_level(self, last: Holder, index: int, tokens: int) -> bool:
        """Whether a holder with these tokens has all that the `last` one had, so that a wait would gain nothing."""
        status = self._context.directory.silent().get(last.peer_id)
        tip = status and status.tip(index)
        return tip is not None and 0 < tip.tokens <= tokens

    def _check_own(self, own: Mapping[int, GlobalState], statuses: Mapping[str, Status]) -> None:
        """What a peer does while it joins: it must not bring unusable weights into the swarm."""
        me = self._context.keypair.peer_id
        self._others_tokens |= attested_tokens(statuses.values())  # those peers may restart while this one waits
        self.vacancies = self._announce([index for index in self.known if index in own], own.values(), statuses)
        awaited = {}
        for index, state in own.items():
            trained = [tokens for other, tokens in self._others_tokens.items() if other != index]
            if not trained and index in self.known:
                trained = [one.tokens for one in own.values() if one.tokens and one.fragment not in self.known]
            tips = [tip.tokens for status in statuses.values() if (tip := status.tip(index)) is not None]
            best = max([state.tokens, *tips, *self._copied_tokens(index, statuses)])
            holder = self._named_holder(index, statuses)
            if holder is None and (tips or state.tokens):
                continue
            if holder is not None and holder.peer_id in (me, "") and state.tokens:
                continue  # its own checkpoint is the best that is left, as after a crash
            if is_outdated(best, min(trained, default=0)) and not self._may_be_lost(index, statuses):
                awaited[index] = holder or UNKNOWN_HOLDER
        self.awaited = awaited

    def _named_holder(self, index: int, statuses: Mapping[str, Status]) -> Holder | None:
        told = [one for status in statuses.values() for one in status.vacancies if index in one.fragments]
        holders = [*(Holder(one.peer_id, one.name) for one in told), self.known.get(index)]
        return min(filter(None, holders), key=lambda holder: not holder.peer_id, default=None)

    def _copied_tokens(self, index: int, statuses: Mapping[str, Status]) -> list[int]:
        copies = [status.spare(index) for status in statuses.values()]
        copies.append(self._keeper.copies.tip(index) if self._keeper is not None else None)
        return [tip.tokens for tip in copies if tip is not None]

    def _announce(
        self, vacant: Iterable[int], own: Collection[GlobalState], statuses: Mapping[str, Status]
    ) -> list[Vacancy]:
        grouped: defaultdict[tuple[str, str, bool, bool], list[int]] = defaultdict(list)
        for index in vacant:
            holder = self.known[index]
            is_ahead = holder.left_with > max(self._copied_tokens(index, statuses), default=0)
            grouped[holder.peer_id, holder.name, self._is_young(index, own), is_ahead].append(index)
        vacancies = [
            Vacancy(peer_id=peer_id, name=name, fragments=fragments, is_young=is_young, is_ahead=is_ahead)
            for (peer_id, name, is_young, is_ahead), fragments in grouped.items()
        ]
        return vacancies[:MAX_VACANCIES]

    def _is_young(self, index: int, own: Collection[GlobalState]) -> bool:
        """Whether no copy of it could be made yet, judged by this peer's own fragments."""
        is_copying = self._keeper is not None and index in self._keeper.kept_from_start
        versions = YOUNG_VERSIONS if is_copying else 1
        tokens = YOUNG_SHARE * self._context.run.train.total_tokens
        has_begun = any(state.tokens for state in own)
        return has_begun and all(state.version <= versions and state.tokens <= tokens for state in own)

    def _may_be_lost(self, index: int, statuses: Mapping[str, Status]) -> bool:
        vacancies = [*self.vacancies, *(one for status in statuses.values() for one in status.vacancies)]
        return self._is_asked(statuses) or any(one.is_young and index in one.fragments for one in vacancies)

    def _is_asked(self, statuses: Mapping[str, Status]) -> bool:
        """Whether the owner has given `--rebuild`, or any peer in a run without one."""
        run = self._context.run
        asking = [peer_id for peer_id, status in statuses.items() if status.rebuilds]
        return self.rebuilds or any(run.access is None or is_owner(run, peer_id) for peer_id in asking)


def is_outdated(tokens: int, trained: int) -> bool:
    """Whether a state with these tokens is of no use beside fragments that have `trained` tokens."""
    return OUTDATED_RATIO * tokens < trained


async def leave_copy(spares: SpareCopies, applier: CommitApplier) -> None:
    """Return once a holder can give up its fragment without losing training: another peer has it, or it is a spare
    copy on this peer's disk. Until then, the fragment stays where other peers can fetch it."""
    context = applier.context
    index = applier.fragment
    has_warned = False
    while not any(status.tip(index) for status in context.directory.alive().values()):
        state = applier.ledger.state
        try:
            await spares.write(state, applier.history)
            if state is applier.ledger.state:
                return
        except HomeError as error:
            copies = [tip.tokens for status in context.directory.alive().values() if (tip := status.spare(index))]
            if max(copies, default=0) >= applier.ledger.state.tokens:
                return
            if not has_warned:
                text = f"this peer keeps fragment {index} until another one has it, since it cannot store a copy"
                context.emit(Warning(f"{text}: {error.summary}. Free some disk space, or raise --spare-disk"))
                has_warned = True
            await asyncio.sleep(COPY_RETRY_S)
