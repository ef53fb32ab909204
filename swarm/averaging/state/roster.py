"""Who takes part in the rounds of a fragment when more peers want to train it than the run can use.

A fragment has no roster until more than `averaging.seats` peers contribute to one commit, and it loses the roster when
fewer than half of the seats are working. Without one, every holder trains. The roster is part of the state and of its
digest, and only a commit changes it (`next_roster`). That function needs no weights, so a peer that stands by can
follow it too.

    applicant --endorsed by most of the committee--> reserve --a free seat, a trial or a term--> trainer --> leaving

The fastest peers keep the seats. A peer that announces a much higher speed than the slowest trainer's gets a *trial*
beside the others, after which the one with the fewest supported tokens leaves. Where peers have different texts, seats
*rotate*: the oldest term ends.

The *committee* are the trainers whose work a commit has used. Only they open rounds, reduce, vote and admit others, and
a seat passes on only when a successor has joined them. So keys that do not train decide nothing and displace nobody.
"""

import hashlib
import json
import statistics
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import Field

from swarm.averaging.state.slow_uploads import MAX_PASSES
from swarm.config import RunConfig
from swarm.network.wire.records import OMITTED_IF_EMPTY, Digest, PeerIdText, Strict

MAX_LISTED_PEERS = 64
"""All of them fit into one round"""
MISSED_ROUNDS = 3
"""A seat ends after this many rounds in a row without work, and a place in the reserve after as many without answer"""
ARRIVAL_ROUNDS = 8
"""The time for a new member of the reserve to download the state"""
MIN_TERM_ROUNDS = 16
"""A state has the bytes of 16 results, so a shorter term would cost more to begin than to serve"""
LEAVING_ROUNDS = 2
"""A trainer whose term has ended has this many rounds to hand in the rest of its drift"""
DRAW_ROUNDS = 4
"""The rounds between two draws of the lottery for applicants"""
TRIAL_ROUNDS = 4
"""The rounds over which the speed of a new trainer is measured"""
LATER_TRIAL_ROUNDS = TRIAL_ROUNDS + LEAVING_ROUNDS + MAX_PASSES + 1
"""The same after the first fragment. By then the seat of the peer that has lost in the first one has ended by itself"""
TRIAL_MARGIN = 1.5
"""A peer displaces a trainer only if it is this many times as fast"""
MAX_TRIED = 16
RETRY_ROUNDS = 64
"""Each time that these have passed, one peer that has lost its trial may try again"""
MAX_AMOUNT = 2.0**50
"""Bounds the speeds and lengths of a roster, which may come from another peer"""

Role = Literal["trainer", "reserve", "leaving"]
_Rounds = Annotated[int, Field(ge=0, le=2**40)]
_Amount = Annotated[float, Field(ge=0, le=MAX_AMOUNT)]


class Seat(Strict):
    peer_id: PeerIdText
    role: Role = "trainer"
    rounds: _Rounds = 0
    """The rounds in this role"""
    missed: _Rounds = 0
    """The consecutive rounds in which it was not active"""
    was_active: bool = False
    """Whether it was active in this role: a commit has used a trainer's work, or has the signature of a peer in the
    reserve"""
    passed: Annotated[_Rounds, OMITTED_IF_EMPTY] = 0
    """The rounds since its last work that a trainer has signed, as it does on a slow uplink (slow_uploads.py)"""
    speed: Annotated[_Amount, OMITTED_IF_EMPTY] = 0.0
    """A moving average of a trainer's supported tokens in a round as long as the newest one, if seats go by speed"""
    waited: Annotated[_Amount, OMITTED_IF_EMPTY] = 0.0
    """The time since its last work, in such rounds. What misses a round goes into the next one"""

    def after_round(self, *, is_active: bool, passes: bool = False, tokens: int = 0, length: float = 0.0) -> Seat:
        """The seat after one more round. `length`: of the round, as a multiple of the one before; 0 if speeds are not
        measured. Each round becomes the unit of time, since the errors of a fixed unit would multiply over a long
        run."""
        speed = min(self.speed * length, MAX_AMOUNT)
        waited = min(self.waited / length + 1, MAX_AMOUNT) if length else 0.0
        if not is_active:
            counts = {"passed": self.passed + 1} if passes else {"missed": self.missed + 1}
            amounts = {"speed": round(speed, 1), "waited": round(waited, 4)}
            return self.model_copy(update={"rounds": self.rounds + 1, **counts, **amounts})
        if length:
            old_share = 0.5 ** (1 + self.missed + self.passed) if speed else 0.0
            speed = round(old_share * speed + (1 - old_share) * tokens / waited, 1)
        return Seat(peer_id=self.peer_id, role=self.role, rounds=self.rounds + 1, was_active=True, speed=speed)

    @property
    def is_over(self) -> bool:
        if self.role == "leaving":
            return self.rounds >= LEAVING_ROUNDS
        return self.missed >= (ARRIVAL_ROUNDS if self.role == "reserve" and not self.was_active else MISSED_ROUNDS)


class Roster(Strict):
    seats: Annotated[list[Seat], Field(max_length=MAX_LISTED_PEERS)]
    """Within each role, the peer that has had it longest comes first"""
    seeds: Annotated[list[Digest], Field(min_length=1, max_length=2)]
    """The seeds of the last two draws. They are digests of states, which nobody knew before"""
    rounds: _Rounds = 0
    """The rounds since the roster was formed"""
    by_speed: Annotated[bool, OMITTED_IF_EMPTY] = False
    """False: seats rotate, and the following fields are empty"""
    vacant_rounds: Annotated[_Rounds, OMITTED_IF_EMPTY] = 0
    """The consecutive rounds with an open place to which nobody was admitted"""
    tried: Annotated[list[PeerIdText], Field(max_length=MAX_TRIED), OMITTED_IF_EMPTY] = []
    """Peers that have lost a trial, the earliest first"""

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
        """Sort `peers` into the order in which they may open the round to `version`. Those outside the committee are
        last."""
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
    """The digest of the state before it"""
    signers: Collection[str]
    workers: Collection[str]
    """The contributors whose work was used and is not negligible"""
    endorsed: Sequence[str]
    """The applicants that more than half of the committee has endorsed, or of the workers if there is no roster yet"""
    tokens: Mapping[str, int] = field(default_factory=dict)
    """The supported tokens of the workers"""
    fragment: int = 0
    rotates: bool = False
    """The value of `Seating.rotates`"""


def reserve_places(seats: int) -> int:
    return max(2, seats // 4)


def trial_places(seats: int) -> int:
    return max(1, seats // 12)


def guest_places(seats: int) -> int:
    """Places in a round for peers that have work to hand in and are not on the roster. They have no vote."""
    return max(2, seats // 6)


def lot(seed: str, peer_id: str) -> float:
    """A number from 0 to 1 that all peers compute alike."""
    return int.from_bytes(hashlib.sha256(f"{seed}/{peer_id}".encode()).digest()[:6], "big") / 2**48


def next_roster(run: RunConfig, roster: Roster | None, outcome: RoundOutcome) -> Roster | None:
    """The roster after a commit."""
    by_speed = run.has_common_text and not outcome.rotates
    if roster is None:
        return _first_roster(run, outcome, by_speed=by_speed)
    if not outcome.workers:  # as in a rollback: such a commit must not end the seats of those who have trained
        return roster
    most = run.averaging.seats
    length = _round_length(roster, outcome) if by_speed else 0.0
    aged = [_aged(seat, outcome, length) for seat in roster.seats]
    trainers, reserve, leaving = (
        [seat for seat in aged if seat.role == role and not seat.is_over] for role in ("trainer", "reserve", "leaving")
    )
    choose = _chosen_by_speed if by_speed else _successors
    for seat in choose(run, trainers, reserve, outcome):
        reserve.remove(seat)
        trainers.append(Seat(peer_id=seat.peer_id, was_active=seat.peer_id in outcome.workers))
    losers = _slowest(run, trainers, outcome) if by_speed else _oldest(run, trainers)
    for seat in losers:
        trainers.remove(seat)
        leaving.append(Seat(peer_id=seat.peer_id, role="leaving"))
    if 2 * sum(seat.was_active for seat in trainers) < most:
        return None
    listed = set(roster.peers)
    admitted = [peer_id for peer_id in outcome.endorsed if peer_id not in listed]
    places = min(most + reserve_places(most), MAX_LISTED_PEERS - len(leaving)) - len(trainers)
    if by_speed:  # nobody ever leaves a full reserve by itself, so its oldest members make room for faster peers
        idle = [seat for seat in reserve if seat.was_active and seat.peer_id not in outcome.endorsed]
        idle = [seat for seat in idle if not is_owner(run, seat.peer_id)]
        for seat in idle[: min(trial_places(most), len(admitted), max(0, len(reserve) + len(admitted) - places))]:
            reserve.remove(seat)
    room = max(0, places - len(reserve))
    reserve += [Seat(peer_id=peer_id, role="reserve") for peer_id in admitted[:room]]
    rounds = roster.rounds + 1
    seeds = roster.seeds if rounds % DRAW_ROUNDS else [roster.seeds[-1], outcome.base]
    seats = [*trainers, *reserve, *leaving]
    if not by_speed:
        return Roster(seats=seats, seeds=seeds, rounds=rounds)
    tried = roster.tried if rounds % RETRY_ROUNDS else roster.tried[1:]
    tried = [*tried, *(seat.peer_id for seat in losers if seat.rounds <= _trial_rounds(outcome))][-MAX_TRIED:]
    vacant_rounds = roster.vacant_rounds + 1 if room and not admitted else 0
    return Roster(seats=seats, seeds=seeds, rounds=rounds, by_speed=True, vacant_rounds=vacant_rounds, tried=tried)


def _first_roster(run: RunConfig, outcome: RoundOutcome, *, by_speed: bool) -> Roster | None:
    """The fastest workers get the seats, or those that are drawn by lot. The endorsed ones come first: they have the
    seats of another fragment, and a peer trains either all of its fragments or none."""
    most = run.averaging.seats
    endorsed = [peer_id for peer_id in outcome.endorsed if peer_id in outcome.workers]
    if len(outcome.workers) <= most and 2 * len(endorsed) <= most:
        return None
    tokens = outcome.tokens if by_speed else {}
    drawn = sorted(outcome.workers, key=lambda p: (not is_owner(run, p), -tokens.get(p, 0), lot(outcome.base, p)))
    seated = list(dict.fromkeys([*endorsed, *drawn]))[:most]
    seats = [Seat(peer_id=peer_id, was_active=True, speed=float(tokens.get(peer_id, 0))) for peer_id in seated]
    return Roster(seats=seats, seeds=[outcome.base], by_speed=by_speed)


def _round_length(roster: Roster, outcome: RoundOutcome) -> float:
    """As a multiple of the round before. Peers have no common clock, so the tokens of trainers with known speeds tell
    how long a round was."""
    steady = [seat for seat in roster.seats if seat.speed and not seat.waited and seat.peer_id in outcome.tokens]
    return min(statistics.median([outcome.tokens[seat.peer_id] / seat.speed for seat in steady] or [1.0]), MAX_AMOUNT)


def _aged(seat: Seat, outcome: RoundOutcome, length: float) -> Seat:
    has_signed = seat.peer_id in outcome.signers
    if seat.role != "trainer":
        return seat.after_round(is_active=has_signed)
    may_pass = seat.was_active and seat.passed < MAX_PASSES
    has_sent = seat.peer_id in outcome.tokens
    return seat.after_round(
        is_active=seat.peer_id in outcome.workers,
        passes=may_pass and has_signed and not has_sent,
        tokens=outcome.tokens.get(seat.peer_id, 0),
        length=length,
    )


def _ready(reserve: list[Seat], outcome: RoundOutcome) -> list[Seat]:
    """Those that can begin to train. One that already contributes has a seat in another fragment, and comes first."""
    return sorted((seat for seat in reserve if not seat.missed), key=lambda seat: seat.peer_id not in outcome.workers)


def _due(run: RunConfig, trainers: list[Seat]) -> list[Seat]:
    return [s for s in trainers if s.was_active and s.rounds >= MIN_TERM_ROUNDS and not is_owner(run, s.peer_id)]


def _successors(run: RunConfig, trainers: list[Seat], reserve: list[Seat], outcome: RoundOutcome) -> list[Seat]:
    """Besides the free seats, one successor a round begins while the trainer that it will replace continues."""
    free = run.averaging.seats - len(trainers)
    return _ready(reserve, outcome)[: max(free, int(free + len(_due(run, trainers)) > 0))]


def _oldest(run: RunConfig, trainers: list[Seat]) -> list[Seat]:
    return _due(run, trainers)[: max(0, sum(seat.was_active for seat in trainers) - run.averaging.seats)]


def _chosen_by_speed(run: RunConfig, trainers: list[Seat], reserve: list[Seat], outcome: RoundOutcome) -> list[Seat]:
    """Those that get a free seat or a trial. The committee grants a trial by endorsing a peer of the reserve."""
    most = run.averaging.seats
    ready = _ready(reserve, outcome)
    seated_earlier = [seat for seat in ready if outcome.fragment and seat.peer_id in outcome.workers]
    endorsed = [seat for seat in ready if seat.peer_id in outcome.endorsed and seat not in seated_earlier]
    chosen = seated_earlier + endorsed[: max(0, most + trial_places(most) - len(trainers) - len(seated_earlier))]
    return chosen + [seat for seat in ready if seat not in chosen][: max(0, most - len(trainers) - len(chosen))]


def _slowest(run: RunConfig, trainers: list[Seat], outcome: RoundOutcome) -> list[Seat]:
    """Those that leave because more trainers have been measured than there are seats."""
    rounds = _trial_rounds(outcome)
    measured = [seat for seat in trainers if seat.was_active and seat.rounds >= rounds]
    ranked = sorted(measured, key=lambda seat: seat.speed / (TRIAL_MARGIN if seat.rounds == rounds else 1))
    return [seat for seat in ranked if not is_owner(run, seat.peer_id)][: max(0, len(measured) - run.averaging.seats)]


def _trial_rounds(outcome: RoundOutcome) -> int:
    return LATER_TRIAL_ROUNDS if outcome.fragment else TRIAL_ROUNDS


def is_owner(run: RunConfig, peer_id: str) -> bool:
    """The owner of a run keeps its seat, since it measures and exports the model."""
    return run.access is not None and run.access.owner == peer_id
