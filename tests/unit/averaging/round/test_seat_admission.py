"""How many tickets win, and how a member ranks the applicants."""

from collections import Counter
from types import SimpleNamespace

from swarm.averaging.round.admission import ranked_applicants, winning_ticket
from swarm.averaging.state.roster import Roster, Seat
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status, Tip

RUN = RunConfig(
    name="seats",
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    averaging=AveragingConfig(seats=4),
)
IDS = [Keypair(f"{number:32}".encode()).peer_id for number in range(112)]
SEATED, HONEST, MADE = IDS[:4], IDS[4:12], IDS[12:]
APPLYING = Status(
    run_id=RUN.run_id, name="a", role="trainer", duty="applying", tips=[Tip(version=1, digest="1" * 64, tokens=1)]
)


def roster_of(trainers, *, rounds=0):
    return Roster(seats=[Seat(peer_id=p, was_active=True, rounds=rounds) for p in trainers], seeds=["1" * 64])


def ranking(hosts, *, trainers=SEATED, version=0):
    context = SimpleNamespace(
        run=RUN,
        rosters={},
        directory=SimpleNamespace(alive=lambda: dict.fromkeys(hosts, APPLYING)),
        endpoint=SimpleNamespace(observed_maddr=lambda peer_id: f"/ip4/{hosts[peer_id]}/tcp/1"),
        reputation=SimpleNamespace(is_caught=lambda peer_id: False),
    )
    state = SimpleNamespace(fragment=0, digest=f"{version:064}", control=SimpleNamespace(roster=roster_of(trainers)))
    return ranked_applicants(context, state)


def test_a_hundred_keys_of_one_network_have_the_chance_of_one_applicant():
    hosts = {p: f"10.1.{n}.1" for n, p in enumerate(HONEST)} | {p: f"10.2.0.{n}" for n, p in enumerate(MADE)}
    rankings = [ranking(hosts, version=version) for version in range(90)]
    assert all(set(ranked[: len(HONEST) + 1]) > set(HONEST) for ranked in rankings)
    firsts = Counter(ranked[0] for ranked in rankings)
    assert firsts.keys() >= set(HONEST) and sum(firsts[p] for p in MADE) < 20
    assert set(ranking(hosts, trainers=[*SEATED[1:], MADE[0]])[: len(HONEST)]) == set(HONEST), "it has a seat already"


def test_peers_behind_one_address_are_admitted_in_the_order_of_their_tickets():
    assert ranking(dict.fromkeys(IDS, "10.0.0.1")) == sorted(IDS[4:], key=roster_of(SEATED).ticket)


def test_more_tickets_win_while_no_newcomer_gets_a_seat():
    limits = [winning_ticket(RUN, roster_of(SEATED, rounds=rounds), 1004) for rounds in (0, 19, 20, 24, 32, 10**6)]
    assert limits == [0.004, 0.004, 0.008, 0.016, 0.064, 0.064]
    successor = Seat(peer_id=HONEST[0], was_active=True, rounds=1)
    renewed = Roster(seats=[*roster_of(SEATED[1:], rounds=40).seats, successor], seeds=["1" * 64])
    assert winning_ticket(RUN, renewed, 1004) == 0.004
