"""Decides whether a peer that starts may train, or has to wait for those that trained on without it.

A running peer keeps its *company* on disk: the peers that could go on if it vanished now. It adds a peer as soon as it
hears of it, and removes one only if that one will wait for it in turn. So of peers that could reach each other, at most
one leaves with an empty company, however they were stopped, and only that one trains alone at its next start.

Any other is *returning* until it has met a peer that trains. Two returning peers may both lack what a third has trained
since, so they go on only once all peers in their companies, and in the companies of those, are online. This follows
"Determining the last process to fail" (Skeen, 1985).

takeover.py changes the companies of peers outside their hours. They have no torch, so this module imports it lazily.
"""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from swarm.averaging.gate import Reason
from swarm.averaging.state.credit import OTHERS
from swarm.averaging.state.roster import is_owner
from swarm.config import RunConfig
from swarm.network.access.membership import Membership
from swarm.network.discovery.peer_table import ALIVE_S
from swarm.network.wire.keys import friendly_name
from swarm.network.wire.records import MAX_COMPANY, Status
from swarm.units import format_names
lazy from swarm.averaging.averager import Averager
lazy from swarm.averaging.commits.voters import ASLEEP_S
lazy from swarm.averaging.decisions import staleness
lazy from swarm.averaging.decisions.staleness import Position
lazy from swarm.averaging.state.contributor_history import recent_contributors
lazy from swarm.averaging.state.global_state import GlobalState

GONE_S = 0.5
"""A peer counts as gone after this long. If this peer's own daemon has ended, that is known by then"""
AWAKE_S = 2 * ALIVE_S
"""For this long after a sleep, statuses may be old ones that have waited in a buffer"""
THE_OWNER = "the run's owner"

Names = dict[str, str]
"""Peer id -> name"""
UNKNOWN_FRIENDS: Names = {"1" * 20: "whoever came while its disk was full"}
"""The company of a peer that has had one, but could not store who was in it. No peer has this id"""


@dataclass(frozen=True)
class CompanyRecord:
    peers: Names | None = None
    """The peers that may have trained on without this one. None if it is unknown who left last"""
    missed: Names = field(default_factory=dict)
    """Those that this peer has gone on without, because it was asleep or cut off, or was told to train alone"""
    is_lost: bool = False
    """Whether the stored record is damaged or was emptied. Anyone who has trained in the run may then be further"""


class LastActivePeers:
    """Tracks the peers that could go on without this one. It runs on the network's event loop.

    Create it once the averager has its states, and before it starts."""

    def __init__(
        self, averager: Averager, record: CompanyRecord, membership: Membership, names: Names | None = None
    ) -> None:
        """`names`: of the peers that this one has met in the run."""
        self._averager = averager
        self._context = averager.context
        self._me = self._context.keypair.peer_id
        self._membership = membership
        self.peers = self._presumed_peers() if record.peers is None else record.peers
        self._is_lost = record.is_lost
        self._names = names or {}
        self._add_contributors()
        self.missed = record.missed
        """Both are replaced and never changed, so any thread may read them"""
        self.absent: Names = {}
        """The peers that a returning one waits for, if no live peer can end its wait"""
        self.strangers_ahead: Names = {}
        """Those of them that are online, but whose newer states this peer does not take, since it does not know them"""
        self._last_to_leave: dict[str, Status] = {}
        """They have newer weights on disk than this peer, until its next checkpoint"""
        self._finishing: set[str] = set()
        """The peers that are leaving, and have work for a last round"""
        self._gone_at: dict[str, float] = {}
        self._polled_at: float | None = None
        self._woke_at = float("-inf")
        self._wait_for(self.peers.values())

    @property
    def is_returning(self) -> bool:
        return self._context.is_returning

    def record(self, saved_versions: Mapping[int, int]) -> CompanyRecord:
        """What the next start must know, if it begins from these versions of the fragments."""
        if self._averager.swarm_tokens() >= self._averager.total_tokens():
            return CompanyRecord(None, self.missed)  # only the owner can make the run go on
        peers = self.peers | self.further_peers(saved_versions)
        return CompanyRecord(dict(list(peers.items())[:MAX_COMPANY]), self.missed)

    def further_peers(self, saved_versions: Mapping[int, int]) -> Names:
        """The peers that have left with later versions than these, or may make one in their last round."""
        further: Names = {}
        for peer_id, status in self._last_to_leave.items():
            last_rounds = 1 if peer_id in self._finishing else 0
            for index in status.held().keys() & self._averager.held():
                if status.held()[index].version + last_rounds > saved_versions.get(index, 0):
                    further[peer_id] = status.name
        return further

    def release(self) -> None:
        """End the wait, since no other peer has trained further."""
        self._keep({})
        self.missed = {}
        self.absent = self.strangers_ahead = {}
        self._wait_for(())

    def go_alone(self) -> None:
        """End the wait, although the `absent` peers may have trained further."""
        missed = self.missed | self.absent
        self.release()
        self.missed = missed

    def poll(
        self, now: float, *, is_leaving: bool = False, is_cut_off: bool = False, has_mailbox: bool = False
    ) -> None:
        """Update the company from the statuses. Call it several times a second, with a clock that goes on during sleep.

        `is_leaving` is as in this peer's status. `is_cut_off`: it cannot hear others, by a fault of its own.
        `has_mailbox`: the next start will learn from a mailbox who has trained last."""
        statuses = self._context.directory.alive()
        has_slept = self._polled_at is not None and now - self._polled_at > ASLEEP_S
        self._polled_at = now
        if self.is_returning:
            self._poll_return(statuses)
        if self.is_returning:
            return
        if has_slept or (is_cut_off and self.peers.keys() - statuses.keys()):
            self.missed = self.missed | self.peers
            self._woke_at = now
        elif now - self._woke_at > AWAKE_S and any(map(_trains, statuses.values())):
            self.missed = {}
        self._gone_at = {
            peer_id: self._gone_at.get(peer_id, now)
            for peer_id in self.peers.keys() - statuses.keys()
            if peer_id in self._gone_at or not is_leaving  # otherwise that peer may have seen this one leave
        }
        last = self._context.directory.silent() | statuses
        kept = {
            peer_id: name
            for peer_id, name in self.peers.items()
            if not self._has_outlasted(peer_id, last.get(peer_id), now, yields=is_leaving and not has_mailbox)
        }
        # The end of a wait empties the company, although the weights that ended it are not on this peer's disk yet.
        awaiting = [peer_id for peer_id, status in last.items() if status.leaving and self._me in status.company]
        known = dict.fromkeys([*self._last_to_leave, *self.peers, *awaiting])
        self._keep(kept)
        last = self._last_to_leave | last
        left = [p for p in known if p in last and p not in self.peers and not self._membership.is_removed(p)]
        self._finishing = {peer_id for peer_id, status in statuses.items() if status.leaving and any(status.pending)}
        self._last_to_leave = {peer_id: last[peer_id] for peer_id in left[-MAX_COMPANY:]}

    def _keep(self, kept: Names) -> None:
        """Make the company these peers and the live trainers, also those that are still joining."""
        statuses = self._context.directory.alive()
        present = [peer_id for peer_id, status in statuses.items() if is_trainer(status) and not status.leaving]
        present.sort(key=lambda peer_id: (not _trains(statuses[peer_id]), peer_id not in kept))
        names = {peer_id: statuses[peer_id].name for peer_id in present[:MAX_COMPANY]}
        others = [(peer_id, name) for peer_id, name in kept.items() if peer_id not in names]
        self.peers = names | dict(others[: MAX_COMPANY - len(names)])

    def _has_outlasted(self, peer_id: str, last: Status | None, now: float, *, yields: bool) -> bool:
        """Whether that peer cannot have trained on without this one. `yields`: of two peers that leave together, only
        the owner or the lower id may conclude that."""
        if self._membership.is_removed(peer_id):
            return True
        if last is not None and last.leaving:
            return self._is_awaited_by(last) and not (yields and self._rank(peer_id) < self._rank(self._me))
        return peer_id not in self.missed and now - self._gone_at.get(peer_id, now) >= GONE_S

    def _is_awaited_by(self, status: Status) -> bool:
        """A full company has no room for this peer, but does not train alone either."""
        return self._me in status.company or len(status.company) == MAX_COMPANY

    def _rank(self, peer_id: str) -> tuple[bool, str]:
        return not is_owner(self._context.run, peer_id), peer_id

    def _is_level_with(self, status: Status) -> bool:
        """Whether work that this peer began now would count in that one's history. False while that peer is joining."""
        return bool(status.held()) and not self._lacks_work_of(status)

    def _lacks_work_of(self, status: Status) -> bool:
        return any(self._is_behind(state, status) for state in self._averager.states())

    def _is_behind(self, state: GlobalState, status: Status) -> bool:
        """If this peer still has a vote, or the other one abstains, its next round could undo any commit that it lacks.
        Otherwise it only has to be close enough for its work to count."""
        tip = status.tip(state.fragment)
        if tip is None:
            return False
        has_vote = self._me in recent_contributors(state.contributor_history, state.version)
        if has_vote or state.fragment in status.abstains:
            return tip.tokens > state.tokens
        return staleness.is_stale(self._context.run, Position.of(state), Position(tip.version, tip.tokens))

    def _presumed_peers(self) -> Names:
        first = first_peer(self._context.run, self._context.trusted, me=self._me)
        if not first:
            return {}
        holders = {peer_id: one.name for peer_id, one in self._context.directory.alive().items() if one.held()}
        return dict(list((first | holders).items())[:MAX_COMPANY])

    def _add_contributors(self) -> None:
        """Add the contributors in place of a lost record. Catching up with another returning peer can show further
        contributors."""
        if not self._is_lost:
            return
        credited = [peer_id for state in self._averager.states() for peer_id in state.credit if peer_id != OTHERS]
        found = [*reversed(list(self._context.colleagues)), *credited]
        others = [peer_id for peer_id in found if peer_id != self._me and not self._membership.is_removed(peer_id)]
        names = {peer_id: self._names.get(peer_id) or friendly_name(peer_id) for peer_id in others}
        if names:
            peers = [one for one in (self.peers | names).items() if one[0] not in UNKNOWN_FRIENDS]
            self.peers = dict(peers[:MAX_COMPANY])

    def _poll_return(self, statuses: Mapping[str, Status]) -> None:
        self._add_contributors()
        needed = needed_peers(self.peers, statuses, me=self._me, is_removed=self._membership.is_removed)
        absent = {peer_id: name for peer_id, name in needed.items() if peer_id not in statuses}
        trainers = {peer_id: status for peer_id, status in statuses.items() if is_trainer(status)}
        unready = [
            status.name
            for peer_id, status in trainers.items()
            if peer_id in needed and not (status.is_returning and self._is_level_with(status))
        ]
        strangers = self.strangers_ahead = self._strangers_ahead(trainers)
        holders = {peer_id: needed[peer_id] for peer_id in self._later_holders(statuses) if peer_id in needed}
        # A peer without a vote may train before it has caught up. Together with it, this one could outvote a third.
        is_behind = any(self._lacks_work_of(status) for peer_id, status in trainers.items() if peer_id in needed)
        is_newest = not (absent or unready) or (self._has_met_trainer(statuses) and not (holders or is_behind))
        if (is_newest and not strangers) or self._rolls_back():
            self.release()
            return
        known = {*needed, *self._context.trusted, *self._context.colleagues}
        coming = [
            status.name
            for peer_id, status in trainers.items()
            if not status.is_returning and (peer_id in known or self._context.run.is_private)
        ]
        is_fetching = any(map(self._averager.synchronizer.is_switching_history, self._averager.held()))
        absent_holders = {peer_id: name for peer_id, name in holders.items() if peer_id in absent and not is_fetching}
        self.absent = strangers or absent_holders or ({} if coming else absent)
        self._wait_for(self.absent.values() or coming or unready)

    def _later_holders(self, statuses: Mapping[str, Status]) -> list[str]:
        """Those that held this peer's layers after it, unless it has their work from a spare copy. Other stages cannot
        stand in for them."""
        uncopied = {
            state.fragment
            for state in self._averager.states()
            if state.tokens and state.fragment not in self._averager.rebuilt and not _is_copied(state, statuses)
        }
        vacancies = [vacancy for status in statuses.values() for vacancy in status.vacancies]
        holders = [vacancy.peer_id for vacancy in vacancies if uncopied.intersection(vacancy.fragments)]
        return [peer_id for peer_id in holders if peer_id not in statuses or not statuses[peer_id].held()]

    def _strangers_ahead(self, trainers: Mapping[str, Status]) -> Names:
        """In an open run, a newcomer may have taken this peer's layers over."""
        sources = self._averager.synchronizer.sources
        return {
            peer_id: status.name
            for state in self._averager.states()
            if sources.has_only_unknown_holders(state.fragment)
            for peer_id, status in trainers.items()
            if self._is_behind(state, status)
        }

    def _has_met_trainer(self, statuses: Mapping[str, Status]) -> bool:
        """Whether this peer has caught up with one that need not wait. If that one has left, it must know of this one,
        or it would also train alone at its next start."""
        for peer_id, status in {**self._context.directory.silent(), **statuses}.items():
            stays = peer_id in statuses and not status.leaving
            if not status.is_returning and self._is_level_with(status) and (stays or self._is_awaited_by(status)):
                return True
        return False

    def _rolls_back(self) -> bool:
        """Whether this is the owner, and about to make a history that replaces all others."""
        newest = self._context.amendments.newest
        is_pending = any(state.control.is_rolled_back_by(newest) for state in self._averager.states())
        return is_pending and is_owner(self._context.run, self._me)

    def _wait_for(self, names: Iterable[str]) -> None:
        awaited = format_names(names)
        self._context.gate.hold_if(bool(awaited), Reason.RETURNING, f"for {awaited}, who may have a newer model")


def first_peer(run: RunConfig, trusted: Iterable[str], *, me: str) -> Names:
    """The company of a newcomer, and wherever it is unknown who left last: the owner, or else who began the run."""
    first = run.access.owner if run.access is not None else next(iter(trusted), None)
    if first is None or first == me:
        return {}
    return {first: THE_OWNER if run.access is not None else "the peer that began the run"}


def needed_peers(
    company: Names, statuses: Mapping[str, Status], *, me: str, is_removed: Callable[[str], bool]
) -> Names:
    """A peer's company, and the companies of the returning peers in it."""
    needed: Names = {}
    queue = list(company.items())
    for peer_id, name in queue:
        if peer_id not in needed and peer_id != me and not is_removed(peer_id):
            needed[peer_id] = name
            if peer_id in statuses and statuses[peer_id].is_returning:
                queue += statuses[peer_id].company.items()
    return needed


def _is_copied(state: GlobalState, statuses: Mapping[str, Status]) -> bool:
    """Whether this state is as far as the newest spare copy, and that copy has what its holder left with."""
    copies = [copy.tokens for status in statuses.values() if (copy := status.spare(state.fragment)) is not None]
    vacancies = [one for status in statuses.values() for one in status.vacancies if state.fragment in one.fragments]
    return max(copies, default=None) == state.tokens and not any(one.is_ahead for one in vacancies)


def is_trainer(status: Status) -> bool:
    return status.role == "trainer" and not status.collects


def _trains(status: Status) -> bool:
    return bool(status.held()) and not (status.is_returning or status.leaving or status.is_dormant)
