"""Who takes part in the rounds of a fragment when more peers want to train it than the run can use.

A fragment has no roster until more than `averaging.seats` peers contribute to one commit, and it loses the roster when
fewer than half of the seats are working. Without one, every holder trains. The roster is part of the state and of its
digest, and only a commit changes it (`next_roster`). That function needs no weights, so a peer that stands by can
follow it too.

    applicant --endorsed by most of the committee--> reserve --a seat is due--> trainer --its turn ends--> leaving

The *committee* are the trainers whose work a commit has used. Only they open rounds, reduce, vote and admit others, and
a turn ends only when a successor has joined them. So keys that do not train decide nothing and displace nobody.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Annotated, Literal

from pydantic import Field

from swarm.config import RunConfig
from swarm.network.wire.records import Digest, PeerIdText, Strict

MAX_LISTED_PEERS = 64
"""all of them fit into one round without subgroups"""
MISSED_ROUNDS = 3
"""a seat ends after this many rounds in a row without work, and a place in the reserve after as many without answer"""
ARRIVAL_ROUNDS = 8
"""time for a new member of the reserve to download the state"""
MIN_TURN_ROUNDS = 16
"""a state has the bytes of 16 results, so a shorter turn would cost more to begin than to take"""
LEAVING_ROUNDS = 2
"""time for a trainer whose turn has ended to hand in the rest of its drift"""
DRAW_ROUNDS = 4
"""rounds between two draws of the lottery for applicants"""

Role = Literal["trainer", "reserve", "leaving"]
_Rounds = Annotated[int, Field(ge=0, le=2**40)]


class Seat(Strict):
    peer_id: PeerIdText
    role: Role = "trainer"
    rounds: _Rounds = 0
    """in this role"""
    missed: _Rounds = 0
    """rounds in a row in which it was not active"""
    was_active: bool = False
    """in this role: a commit has used a trainer's work, or has the signature of a peer in the reserve"""

    def after_round(self, *, is_active: bool) -> Seat:
        return Seat(
            peer_id=self.peer_id,
            role=self.role,
            rounds=self.rounds + 1,
            missed=0 if is_active else self.missed + 1,
            was_active=self.was_active or is_active,
        )

    @property
    def is_over(self) -> bool:
        if self.role == "leaving":
            return self.rounds >= LEAVING_ROUNDS
        return self.missed >= (ARRIVAL_ROUNDS if self.role == "reserve" and not self.was_active else MISSED_ROUNDS)


class Roster(Strict):
    seats: Annotated[list[Seat], Field(max_length=MAX_LISTED_PEERS)]
    """within each role, the peer that has had it longest comes first"""
    seeds: Annotated[list[Digest], Field(min_length=1, max_length=2)]
    """of the last two draws: digests of states, which nobody knew before"""
    rounds: _Rounds = 0
    """since the roster was formed"""

    @property
    def peers(self) -> list[str]:
        return [seat.peer_id for seat in self.seats]

    @property
    def committee(self) -> list[str]:
        return [seat.peer_id for seat in self.seats if seat.role == "trainer" and seat.was_active]

    @property
    def hash(self) -> str:
        return hashlib.sha256(json.dumps(self.model_dump(), sort_keys=True).encode()).hexdigest()

    def with_role(self, role: Role) -> list[str]:
        return [seat.peer_id for seat in self.seats if seat.role == role]

    def is_majority(self, peers: Collection[str]) -> bool:
        """Whether `peers` include more than half of the committee."""
        committee = self.committee
        return 2 * sum(peer_id in peers for peer_id in committee) > len(committee)

    def follows(self, earlier: Roster) -> bool:
        """Whether the trainers of an `earlier` fragment are most of this committee, and so keep its rounds going."""
        return self.is_majority(earlier.with_role("trainer"))

    def opener_order(self, peers: Sequence[str], *, version: int) -> list[str]:
        """`peers` in the order in which they may open the round to `version`. Those outside the committee are last."""
        committee = self.committee
        place = {peer_id: (index - version) % len(committee) for index, peer_id in enumerate(committee)}
        return sorted(peers, key=lambda peer_id: (place.get(peer_id, len(committee)), peer_id))

    def ticket(self, peer_id: str) -> float:
        """A peer's number in the lottery, from 0 to 1. The lowest numbers win."""
        return min(lot(seed, peer_id) for seed in self.seeds)

    def open_places(self, run: RunConfig) -> int:
        """The number of applicants that the next commit can admit."""
        seats = run.averaging.seats
        return max(0, seats + reserve_places(seats) - sum(seat.role != "leaving" for seat in self.seats))


@dataclass(frozen=True)
class RoundOutcome:
    """What a roster depends on, of one commit."""

    base: str
    """digest of the state before it"""
    signers: Collection[str]
    workers: Collection[str]
    """contributors whose work was used and is not negligible"""
    endorsed: Sequence[str]
    """applicants that more than half of the committee has endorsed, or of the workers if there is no roster yet"""


def reserve_places(seats: int) -> int:
    return max(2, seats // 4)


def guest_places(seats: int) -> int:
    """Places in a round for peers that have work to hand in and are not on the roster. They have no vote."""
    return max(2, seats // 6)


def lot(seed: str, peer_id: str) -> float:
    """A number from 0 to 1 that all peers compute alike."""
    return int.from_bytes(hashlib.sha256(f"{seed}/{peer_id}".encode()).digest()[:6], "big") / 2**48


def next_roster(run: RunConfig, roster: Roster | None, outcome: RoundOutcome) -> Roster | None:
    """The roster after a commit."""
    if roster is None:
        return _first_roster(run, outcome)
    if not outcome.workers:  # as in a rollback: such a commit must not end the seats of those who have trained
        return roster
    most = run.averaging.seats
    aged = [
        seat.after_round(is_active=seat.peer_id in (outcome.workers if seat.role == "trainer" else outcome.signers))
        for seat in roster.seats
    ]
    trainers, reserve, leaving = (
        [seat for seat in aged if seat.role == role and not seat.is_over] for role in ("trainer", "reserve", "leaving")
    )
    # a peer that already contributes has a seat in another fragment
    ready = sorted((seat for seat in reserve if not seat.missed), key=lambda seat: seat.peer_id not in outcome.workers)
    due = [s for s in trainers if s.was_active and s.rounds >= MIN_TURN_ROUNDS and not is_owner(run, s.peer_id)]
    # besides the free seats, one successor a round begins while the trainer that it will replace continues
    for seat in ready[: max(most - len(trainers), int(len(trainers) < most + len(due)))]:
        reserve.remove(seat)
        trainers.append(Seat(peer_id=seat.peer_id, was_active=seat.peer_id in outcome.workers))
    for seat in due[: max(0, sum(seat.was_active for seat in trainers) - most)]:
        trainers.remove(seat)
        leaving.append(Seat(peer_id=seat.peer_id, role="leaving"))
    if 2 * sum(seat.was_active for seat in trainers) < most:
        return None
    listed = set(roster.peers)
    admitted = [peer_id for peer_id in outcome.endorsed if peer_id not in listed]
    room = max(0, min(most + reserve_places(most), MAX_LISTED_PEERS - len(leaving)) - len(trainers) - len(reserve))
    reserve += [Seat(peer_id=peer_id, role="reserve") for peer_id in admitted[:room]]
    rounds = roster.rounds + 1
    seeds = roster.seeds if rounds % DRAW_ROUNDS else [roster.seeds[-1], outcome.base]
    return Roster(seats=[*trainers, *reserve, *leaving], seeds=seeds, rounds=rounds)


def _first_roster(run: RunConfig, outcome: RoundOutcome) -> Roster | None:
    """Seats are drawn by lot among the workers. Those endorsed come first: they have the seats of another fragment, and
    a peer trains either all of its fragments or none."""
    most = run.averaging.seats
    endorsed = [peer_id for peer_id in outcome.endorsed if peer_id in outcome.workers]
    if len(outcome.workers) <= most and 2 * len(endorsed) <= most:
        return None
    drawn = sorted(outcome.workers, key=lambda peer_id: (not is_owner(run, peer_id), lot(outcome.base, peer_id)))
    seated = list(dict.fromkeys([*endorsed, *drawn]))[:most]
    return Roster(seats=[Seat(peer_id=peer_id, was_active=True) for peer_id in seated], seeds=[outcome.base])


def is_owner(run: RunConfig, peer_id: str) -> bool:
    """The owner of a run keeps its seat, since it measures and exports the model."""
    return run.access is not None and run.access.owner == peer_id
