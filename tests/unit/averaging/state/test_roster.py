"""How commits change a roster."""

import dataclasses
import json

import pytest

from swarm.averaging.state import roster as rules
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.roster import Roster, RoundOutcome, Seat, next_roster
from swarm.config import (
    AccessConfig,
    AveragingConfig,
    DataConfig,
    ModelConfig,
    RunConfig,
)
from swarm.errors import ConfigError
from swarm.network.wire import records
from swarm.network.wire.keys import Keypair

IDS = [Keypair(f"{number:32}".encode()).peer_id for number in range(200)]
BASE = "1" * 64


def run_with(seats: int = 8, **more: object) -> RunConfig:
    return RunConfig(
        **{
            "name": "seats",
            "model": ModelConfig(config={"model_type": "gptj"}),
            "data": DataConfig(stdlib=True),
            "access": AccessConfig(IDS[0], "open"),
            "averaging": AveragingConfig(seats=seats),
            **more,
        }
    )


RUN = run_with()
FULL = Roster(seats=[Seat(peer_id=peer_id, was_active=True) for peer_id in IDS[:8]], seeds=[BASE])


def after(roster, *, workers=None, signers=None, endorsed=(), run=RUN, base=BASE):
    """By default all trainers work and all listed peers sign."""
    workers = roster.with_role("trainer") if workers is None else workers
    signers = roster.peers if signers is None else signers
    return next_roster(run, roster, RoundOutcome(base, signers, workers, endorsed))


def test_a_roster_is_formed_only_when_more_peers_work_than_there_are_seats() -> None:
    assert after(None, workers=IDS[:8], signers=IDS) is None, "keys that only sign do not count"
    drawn = [after(None, workers=IDS, signers=IDS, base=f"{number:064}").committee for number in range(3)]
    assert all(len(committee) == 8 and committee[0] == IDS[0] for committee in drawn), "the owner has a seat"
    assert len(set().union(*drawn)) > 16, "the draw depends on the state, which nobody knows when making a key"


def test_a_second_fragment_seats_the_trainers_of_the_first() -> None:
    assert after(None, workers=IDS, signers=IDS, endorsed=IDS[50:58]).committee == IDS[50:58]
    assert after(None, workers=IDS[50:56], signers=IDS, endorsed=IDS[50:58]).committee == IDS[50:56]


def test_an_applicant_votes_only_after_a_commit_has_used_its_work() -> None:
    roster = after(FULL, endorsed=IDS[8:20])
    assert roster.with_role("reserve") == IDS[8:10]
    for _ in range(rules.MISSED_ROUNDS):
        roster = after(roster, workers=IDS[:7], signers=[*IDS[:7], *IDS[8:10]])
    assert roster.with_role("trainer") == [*IDS[:7], IDS[8]] and roster.committee == IDS[:7]
    assert after(roster).committee == [*IDS[:7], IDS[8]]


def test_a_place_in_the_reserve_ends_if_its_peer_never_arrives() -> None:
    roster = after(FULL, endorsed=IDS[8:9])
    for _ in range(rules.ARRIVAL_ROUNDS):
        assert IDS[8] in roster.peers
        roster = after(roster, signers=IDS[:8])
    assert IDS[8] not in roster.peers


@pytest.mark.parametrize("seats", [8, 48])
def test_all_rotate_and_the_roster_stays_within_one_round(seats: int) -> None:
    run, waiting, trained = run_with(seats), IDS[seats : seats + 30], set()
    roster = after(None, workers=IDS[:seats], signers=IDS, endorsed=IDS[:seats], run=run)
    for number in range(100):
        roster = after(roster, endorsed=waiting, run=run, base=f"{number:064}")
        waiting = [p for p in dict.fromkeys([*waiting, *IDS[: seats + 30]]) if p not in roster.peers]
        assert len(roster.seats) <= 62 and len(roster.committee) == seats and IDS[0] in roster.committee
        trained.update(roster.committee)
    assert trained == set(IDS[: seats + 30])
    stored = ControlState(roster=roster).canonical()
    assert records.parse(ControlState, json.loads(stored)).roster.hash == roster.hash and len(stored) < 8000


def test_keys_that_never_work_displace_nobody_and_get_no_vote() -> None:
    run, honest = run_with(48), IDS[:48]
    roster, tried = after(None, workers=honest, signers=honest, endorsed=honest, run=run), set()
    for _ in range(60):
        roster = after(roster, workers=honest, endorsed=[p for p in IDS[48:] if p not in tried], run=run)
        tried.update(roster.with_role("trainer"))
        assert roster.committee == honest and len(roster.seats) <= 60
    assert len(tried - set(honest)) >= 40, "they do not block the reserve either"


def test_a_term_ends_with_the_commit_that_uses_the_work_of_the_successor() -> None:
    roster = after(FULL, endorsed=IDS[8:9])
    while IDS[8] not in roster.with_role("trainer"):
        roster = after(roster)
    assert roster.committee == IDS[:8]
    roster = after(roster)
    assert roster.with_role("leaving") == [IDS[1]] and roster.committee == [IDS[0], *IDS[2:9]]


def test_the_roster_ends_when_most_seats_are_gone_and_not_when_no_work_counts() -> None:
    roster = FULL
    for _ in range(rules.MISSED_ROUNDS):
        assert after(roster, workers=[]) == roster
        roster = after(roster, workers=IDS[:3], signers=IDS[:3])
    assert roster is None


def test_each_seat_is_the_first_opener_equally_often_whatever_its_key() -> None:
    first = [FULL.opener_order(IDS[:12], version=version)[0] for version in range(8)]
    assert first == IDS[:8]


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"averaging": AveragingConfig(seats=49)}, "2 to 48"),
        ({"averaging": AveragingConfig(seats=1)}, "2 to 48"),
        ({"averaging": AveragingConfig(min_round_s=-1)}, "0 to 86400"),
        ({"averaging": AveragingConfig(seats=4, mode="sync", bits=32)}, "mode local"),
    ],
)
def test_impossible_seats_are_refused(changes: dict, words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        dataclasses.replace(RUN, **changes)
