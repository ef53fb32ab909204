"""On a common text the fastest peers keep the seats: the rules alone, and in simulated swarms."""

import dataclasses
import random
from types import SimpleNamespace

import pytest
from benches.scale import volunteer_seats

from simulators.faults.harm import BROKEN
from simulators.faults.loop import play
from simulators.large.swarm import STEP_S, LargeSwarm
from swarm.averaging.round.admission import flops_to_beat, is_challenger, seating_for, winning_ticket
from swarm.averaging.seats.standby import Standby
from swarm.averaging.state.roster import MAX_AMOUNT, MIN_TERM_ROUNDS, TRIAL_ROUNDS, Roster, RoundOutcome, next_roster
from swarm.averaging.state.slow_uploads import MAX_PASSES
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import parse

IDS = [Keypair(f"{number:32}".encode()).peer_id for number in range(12)]
OWNER, NEWCOMER = IDS[0], IDS[11]
SPEEDS = dict(zip(IDS, [100, 300, 200, 900, 150, 100], strict=False))


def with_common_text(run):
    return dataclasses.replace(run, share_text=True, text_digest="1" * 64, data=DataConfig(files=["text.txt"]))


RUN = with_common_text(
    RunConfig(
        name="seats",
        model=ModelConfig(config={"model_type": "gptj"}),
        data=DataConfig(stdlib=True),
        access=AccessConfig(OWNER, "open"),
        averaging=AveragingConfig(seats=4),
    )
)


def after(roster, speeds, *, rounds=1, endorsed=(), length=1, passing=(), run=RUN, rotates=False):
    for _ in range(rounds):
        peers = roster.with_role("trainer") if roster else speeds
        tokens = {peer_id: length * speeds[peer_id] for peer_id in peers if peer_id not in passing}
        signers = roster.peers if roster else peers
        roster = next_roster(run, roster, RoundOutcome("1" * 64, signers, tokens, endorsed, tokens, rotates=rotates))
    return roster


def after_trial(speed):
    speeds = SPEEDS | {NEWCOMER: speed}
    roster = after(after(after(None, SPEEDS), speeds, endorsed=IDS[9:11]), speeds, rounds=TRIAL_ROUNDS)
    roster = after(roster, speeds, rounds=2, endorsed=[NEWCOMER])
    assert roster.with_role("trainer")[-1] == NEWCOMER and roster.with_role("reserve") == IDS[10:11]
    return after(roster, speeds, rounds=TRIAL_ROUNDS, length=5)


def test_the_owner_and_the_fastest_workers_get_the_seats_and_keep_them():
    roster = after(None, SPEEDS)
    assert roster.committee == [OWNER, IDS[3], IDS[1], IDS[2]]
    later = after(after(roster, SPEEDS, endorsed=IDS[4:6]), SPEEDS, rounds=4 * MIN_TERM_ROUNDS)
    assert (later.committee, later.with_role("reserve")) == (roster.committee, IDS[4:6])
    assert winning_ticket(RUN, later, 1000) == winning_ticket(RUN, after(later, SPEEDS, rounds=20), 1000) < 0.01


def test_a_newcomer_displaces_the_slowest_trainer_only_if_commits_show_it_to_be_clearly_faster():
    won = after_trial(400)
    assert NEWCOMER in won.committee and won.with_role("leaving") == [IDS[2]] and not won.tried
    lost = after_trial(250)
    assert lost.with_role("leaving") == lost.tried == [NEWCOMER]
    assert is_challenger(lost, IDS[8], 2.0, 1.0) and not is_challenger(lost, NEWCOMER, 2.0, 1.0)


def test_a_challenger_wins_the_lottery_more_often():
    roster = after(None, SPEEDS)
    view = SimpleNamespace(roster=roster, flops_to_beat=2.0, silences=lambda now: 0)
    directory = SimpleNamespace(estimated_peers=lambda: 40 * RUN.fragments)

    def wins(peer_id, flops):
        keypair = SimpleNamespace(peer_id=peer_id)
        context = SimpleNamespace(run=RUN, keypair=keypair, directory=directory, rosters={0: roster}, flops=flops)
        return Standby(context, None, None, None)._wins(view, 0.0)

    slow, fast = (sum(wins(f"peer {number}", flops) for number in range(400)) for flops in (1.0, 3.0))
    assert fast > 3 * slow > 0


@pytest.mark.parametrize("has_personal_texts", [False, True])
def test_an_opener_asks_for_rotation_if_members_have_brought_texts(has_personal_texts):
    context = SimpleNamespace(
        run=RUN,
        keypair=SimpleNamespace(peer_id=OWNER),
        directory=SimpleNamespace(alive=dict),
        rosters={},
        flops=0.0,
        has_personal_texts=lambda: has_personal_texts,
    )
    state = SimpleNamespace(fragment=0, tokens=0, control=SimpleNamespace(roster=after(None, SPEEDS)))
    assert seating_for(context, state).rotates == has_personal_texts


def test_no_single_status_decides_who_may_challenge():
    roster = after(after(None, SPEEDS), SPEEDS, rounds=TRIAL_ROUNDS)
    flops = {peer_id: 10.0 * speed for peer_id, speed in SPEEDS.items()}
    assert flops_to_beat(RUN, roster, flops) == flops_to_beat(RUN, roster, flops | {IDS[2]: 1e15}) == 4000


def test_a_pass_is_no_miss_and_does_not_lower_the_speed():
    roster = after(after(None, SPEEDS), SPEEDS, rounds=MAX_PASSES, passing=[IDS[3]], length=3)
    assert IDS[3] in roster.committee
    handed_in = after(roster, SPEEDS | {IDS[3]: (3 * MAX_PASSES + 1) * 900})
    assert [seat.speed for seat in handed_in.seats] == [100, 900, 300, 200]
    assert IDS[3] not in after(roster, SPEEDS, rounds=3, passing=[IDS[3]]).peers, "signing alone keeps no seat"


@pytest.mark.parametrize(
    "options",
    [
        {"rotates": True},
        {"run": dataclasses.replace(RUN, share_text=False, text_digest="")},
    ],
    ids=["personal texts", "unshared text"],
)
def test_seats_rotate_where_each_peer_needs_a_term(options):
    roster = after(after(None, SPEEDS, **options), SPEEDS, endorsed=[NEWCOMER], **options)
    roster = after(roster, SPEEDS | {NEWCOMER: 50}, rounds=MIN_TERM_ROUNDS + 1, **options)
    assert NEWCOMER in roster.committee
    assert roster.model_dump().keys() == {"seats", "seeds", "rounds"}, "stored digests cover these keys"
    assert roster.seats[0].model_dump().keys() == {"peer_id", "role", "rounds", "missed", "was_active"}


def test_hundreds_of_volunteers_who_come_and_go_train_almost_like_the_fastest_of_them():
    run = dataclasses.replace(RUN, averaging=AveragingConfig(adaptive=True))
    assert volunteer_seats.measure(volunteer_seats.crowd_of(run, 300, seed=0), 300)["ratio"] > 0.85


def test_speeds_keep_their_scale_in_a_long_run():
    rng = random.Random(0)
    roster = after(None, SPEEDS)
    for _ in range(3000):
        roster = after(roster, {peer_id: round(speed * rng.uniform(500, 1500)) for peer_id, speed in SPEEDS.items()})
    assert all(400 < seat.speed / SPEEDS[seat.peer_id] < 1600 for seat in roster.seats)


@pytest.mark.parametrize("speed", [5e-324, MAX_AMOUNT])
def test_absurd_speeds_in_a_notice_lead_to_a_valid_roster(speed):
    seats = [seat.model_copy(update={"speed": speed}) for seat in after(None, SPEEDS).seats]
    roster = after(Roster(seats=seats, seeds=["1" * 64], by_speed=True), SPEEDS, rounds=2, passing=[IDS[3]])
    assert parse(Roster, roster.model_dump()) == roster


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_honest", [True, False], ids=["a fast peer", "a peer that only says so"])
def test_a_waiting_peer_gets_a_trial_in_all_fragments_and_keeps_its_seats_if_it_is_fast(is_honest):
    async def scenario(loop):
        swarm = LargeSwarm(loop, 9, seats=4, seed=0, founders=9, values=(4096, 4096), configure=with_common_text)
        while swarm.roster() is None:
            await swarm.advance(1)
        await swarm.advance(TRIAL_ROUNDS + 2)
        before = set(swarm.roster().committee)
        newcomer = next(peer for peer in swarm.honest() if peer.duty in ("waiting", "applying"))
        assert "the 4 fastest peers train" in newcomer.averager.gate.explanation()
        newcomer.averager.context.record_flops(5 / STEP_S)
        newcomer._every_s = STEP_S / 5 if is_honest else STEP_S / 1.1
        credit = swarm.state().credit[newcomer.id]
        await swarm.advance(26)
        seated = set(swarm.roster().committee)
        assert swarm.state().credit[newcomer.id] > credit, "it has had a trial"
        assert seated == set(swarm.roster(1).committee) == {p.id for p in swarm.honest() if p.duty == "training"}
        assert seated - before == ({newcomer.id} if is_honest else set()) and len(seated) == 4

    BROKEN.clear()
    play(scenario, random.Random(0))
