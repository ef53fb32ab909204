"""Simulated swarms with more peers than seats. `advance` checks I1 and I2 with the checker of the fault schedules."""

import asyncio
import dataclasses
import random

import pytest

from simulators.faults.harm import BROKEN
from simulators.faults.loop import play
from simulators.faults.peer import Disk
from simulators.large import liars
from simulators.large.swarm import LargeSwarm
from swarm.averaging.commits.messages import Commit
from swarm.averaging.seats.view import RosterNotice, view_of_notice
from swarm.errors import BadMessage
from swarm.network.wire import records
from swarm.peer.reports.report import outdated_model_warning

slow = pytest.mark.slow


def play_seats(scenario, size=9, *, seats=4, seed=0, **options):
    """`scenario` begins when the roster is formed."""

    async def told(loop):
        swarm = LargeSwarm(loop, size, seats=seats, seed=seed, **{"founders": size, **options})
        while swarm.roster() is None:
            await swarm.advance(1)
        await scenario(swarm)

    BROKEN.clear()
    play(told, random.Random(seed))


def applier_of(peer):
    return peer.averager._fragments[0].applier


def with_duty(swarm, *duties):
    return [peer for peer in swarm.honest() if peer.duty in duties]


def rows_of(swarm, peer_ids):
    return [row for row, peer in swarm.peers.items() if peer.id in peer_ids]


@pytest.mark.slow
def test_surplus_peers_hand_in_their_work_stand_by_and_follow_the_run_by_notices():
    async def scenario(swarm):
        await swarm.advance(3)
        dormant = with_duty(swarm, "waiting", "applying")
        before = {peer: (peer.trained_in[0], peer.averager.states()[0].version) for peer in dormant}
        await swarm.advance(2)
        await asyncio.sleep(9)
        state, roster = swarm.state(), swarm.roster()
        assert {peer.id for peer in with_duty(swarm, "training")} == set(roster.committee) and len(dormant) == 3
        assert {peer.id for peer in with_duty(swarm, "following")} == set(roster.with_role("reserve"))
        for peer in dormant:
            assert (peer.trained_in[0], peer.averager.states()[0].version) == before[peer]
            assert state.credit[peer.id] == peer.trained_in[0] > 0
            assert peer.watch.view.version >= state.version - 1
            assert peer.averager.states()[0].tokens < peer.averager.swarm_tokens() <= state.tokens
            assert "for a seat: 4 peers train" in peer.averager.gate.explanation()
            assert "had no seat" in outdated_model_warning(peer.averager).text
        for peer in with_duty(swarm, "training"):
            assert peer.averager.gate.may_serve() and outdated_model_warning(peer.averager) is None
        check_commits_and_notices(swarm, dormant[0])

    play_seats(scenario)


def check_commits_and_notices(swarm, dormant):
    trainer = with_duty(swarm, "training")[0]
    notice, applier, run = trainer.watch.notice, applier_of(trainer), swarm.run
    state, committee = applier.ledger.state, notice.roster.committee
    assert view_of_notice(run, notice, 0.0).roster == state.control.roster, "it follows from the commit alone"

    # a peer that knows nobody decides from the state
    voters = applier_of(dormant).voters
    voters.sees_committee = False
    assert voters.accept(state, committee[:3])
    assert not voters.accept(state, [*committee[:2], *swarm._rows.keys() - {*committee}])

    forged = RosterNotice.decode(liars.forged_notice(run, swarm.keys[-2:] + [swarm._new_key()]))
    forged.check(run, 0)
    assert not dormant.watch.view.believes(forged, swarm.loop.time())
    with pytest.raises(BadMessage, match="another roster"):
        RosterNotice(commit=notice.commit, roster=forged.roster).check(run, 0)
    for endorsements in ([1 << 60] * len(notice.commit.signatures), [0], [-1] * len(notice.commit.signatures)):
        changed = records.parse(Commit, {**notice.commit.document, "endorsements": endorsements})
        with pytest.raises(BadMessage, match="endorsement"):
            changed.check(applier.layout.num_blocks, max_claim=10**9)

    rounds = trainer.averager._fragments[0].rounds
    proposal = rounds.opener._make_proposal(committee[1:], committee)
    assert "a different roster" in rounds.member.refuse_reason(proposal.model_copy(update={"seating": None}))
    [member] = [peer for peer in swarm.honest() if peer.id == committee[1]]
    crowded = rounds.opener._make_proposal([p for p in swarm._rows if p != trainer.id], [trainer.id])
    assert "no seat" in member.averager._fragments[0].rounds.member.refuse_reason(crowded)


def test_a_swarm_with_a_seat_for_everybody_has_no_roster():
    async def scenario(loop):
        swarm = LargeSwarm(loop, 3, seats=3, founders=3)
        await swarm.advance(2)
        for peer in swarm.honest():
            commit = applier_of(peer).history.commit(1)
            assert commit.proposal.seating is None and not commit.endorsements
            assert swarm.roster() is None and peer._needed is None and not peer.status().notices

    play(scenario, random.Random(0))


@pytest.mark.nightly
def test_all_peers_rotate_and_rounds_keep_their_distance():
    async def scenario(swarm):
        first, began = set(swarm.roster().committee), swarm.loop.time()
        credit = swarm.state().credit
        await swarm.advance(45)
        gained = {p for p, tokens in swarm.state().credit.items() if tokens > credit.get(p, 0) + 5000}
        assert len(gained - first) >= 4 and swarm.keys[0].peer_id in swarm.roster().committee
        assert swarm.loop.time() - began >= 44 * swarm.run.averaging.min_round_s

    play_seats(scenario)


@pytest.mark.nightly
def test_all_fragments_seat_the_same_peers():
    async def scenario(swarm):
        for _ in range(5):
            await swarm.advance(6)
            trainers = {peer.id for peer in with_duty(swarm, "training")}
            assert 5 <= len(trainers) <= 7
            for fragment in range(3):
                assert len(trainers - set(swarm.roster(fragment).peers)) <= 1
                assert swarm.state(fragment).version >= swarm.state().version - 2
        assert all(max(peer.averager.pending()) <= 2000 for peer in swarm.honest())

    play_seats(scenario, 20, seats=6, values=(640, 640, 640))


@pytest.mark.slow
def test_a_small_fragment_waits_for_the_first_roster_of_a_large_one():
    async def scenario(swarm):
        while swarm.roster(1) is None:
            await swarm.advance(1)
        assert set(swarm.roster(1).committee) == set(swarm.roster(0).committee)

    play_seats(scenario, 14, values=(64_000, 640), seed=1, uplink_bytes_per_s=50_000)


@pytest.mark.nightly
def test_the_first_round_of_a_crowd_on_thin_lines_needs_one_opener():
    async def scenario(loop):
        swarm = LargeSwarm(loop, 40, seats=32, founders=40, uplink_bytes_per_s=14_000)
        await swarm.advance(1)
        assert len(swarm.proposals[0, 1]) == 1

    BROKEN.clear()
    play(scenario, random.Random(0))


STAGES = {
    "rare last stage": ((0, 1), (0, 1), (0, 1), (0, 1), (0, 1), (1, 2)),
    "whole and partial": ((0, 1, 2), (0,), (1, 2), (2,)),
}


@pytest.mark.nightly
@pytest.mark.parametrize("stages", STAGES.values(), ids=STAGES)
def test_every_fragment_of_a_pipeline_keeps_trainers_and_commits(stages):
    def trainers(swarm, fragment):
        return [peer for peer in with_duty(swarm, "training") if fragment in peer.holds]

    async def scenario(loop):
        swarm = LargeSwarm(loop, 18, seats=4, founders=18, values=(640,) * 3, stages=stages)
        await swarm.advance(4)
        assert any(swarm.roster(fragment) for fragment in range(3))
        for period in range(5):
            before = [swarm.state(fragment).version for fragment in range(3)]
            if period == 1:
                swarm.kill(rows_of(swarm, [trainers(swarm, 2)[-1].id])[0])
            for _ in range(60):
                await asyncio.sleep(1)
                assert all(trainers(swarm, fragment) for fragment in range(3))
            assert all(swarm.state(fragment).version >= before[fragment] + 2 for fragment in range(3))
            assert len(with_duty(swarm, "training")) <= 14, "four seats for each fragment, and two successors"
        await swarm.advance(1)
        tokens = min(swarm.state(fragment).tokens for fragment in range(3))
        for peer in swarm.honest():
            assert peer.averager.swarm_tokens() > tokens / 2 and max(peer.averager.pending()) <= 4000

    BROKEN.clear()
    play(scenario, random.Random(0))


@slow
def test_idle_keys_displace_nobody_and_do_not_keep_newcomers_out():
    """Eight keys of one network always have a winning ticket, and a hundred more are only counted in the DHT."""

    async def scenario(loop):
        swarm = LargeSwarm(loop, 16, seats=4, founders=16)
        idle, address_of = {swarm.peers[row].id for row in range(8, 16)}, swarm.address_of
        swarm.size += 100
        swarm.address_of = lambda peer_id: "/ip4/10.255.0.1/tcp/1" if peer_id in idle else address_of(peer_id)
        for row in rows_of(swarm, idle):
            swarm.peers[row].training = False
            swarm.peers[row].averager.standby._wins = lambda view, now: True
        while swarm.roster() is None:
            await swarm.advance(1)
        voters, tried = set(), set()
        for _ in range(70):  # depending on the lottery, three newcomers need about 35 to 55 rounds
            await swarm.advance(1)
            roster = swarm.roster()
            assert len(roster.committee) == 4 and idle.isdisjoint(roster.committee)
            voters.update(roster.committee)
            tried.update(idle.intersection(roster.with_role("trainer")))
        assert tried and len(voters) >= 7
        for commit in applier_of(swarm.peers[0]).history.since(2, limit=99):
            assert idle.isdisjoint(map(commit.proposal.reducer_of, commit.proposal.parts))

    BROKEN.clear()
    play(scenario, random.Random(0))


@pytest.mark.nightly
@pytest.mark.parametrize("surviving_seats", [0, 3])
def test_survivors_go_on_after_most_of_the_roster_has_left(surviving_seats):
    async def scenario(swarm):
        await swarm.advance(6)
        for row in rows_of(swarm, swarm.roster().peers[surviving_seats:]):
            swarm.kill(row)
        await swarm.advance(10, limit_s=900)
        await asyncio.sleep(120)
        digests = [peer.averager.states()[0].digest for peer in with_duty(swarm, "training")]
        history = swarm.checker._path_to(swarm.state().digest)
        assert len(digests) >= min(6, len(swarm.peers)) and set(digests) <= history.keys()

    play_seats(scenario, 16, seats=8)


@pytest.mark.nightly
def test_a_peer_gets_a_seat_after_all_whom_it_knew_have_left(monkeypatch):
    """Its state is older than all commits that are kept, and it believes the committee that its neighbors name."""
    monkeypatch.setattr("swarm.averaging.commits.history.KEPT_COMMITS", 4)

    async def scenario(swarm):
        await swarm.advance(4)
        [row] = rows_of(swarm, [with_duty(swarm, "waiting", "applying")[0].id])
        away, known = swarm.peers.pop(row), rows_of(swarm, swarm.state().credit)
        away.save()
        away.kill()
        for fresh, old in enumerate(known, start=9):
            swarm.start(fresh, Disk(states={0: swarm.state()}, known={p.id for p in swarm.honest()}))
            swarm.kill(old)
            await swarm.advance(7)
        assert swarm.roster() is not None and not set(swarm.roster().peers) & away.averager.states()[0].credit.keys()
        back = swarm.start(row, dataclasses.replace(away.disk, known=set(), trusted=frozenset({"nobody"})))
        for _ in range(60):
            await swarm.advance(1)
            if back.id in swarm.roster().committee:
                break
        assert back.id in swarm.roster().committee and not back.disk.left

    play_seats(scenario, 17, founders=9, seed=1)


@pytest.mark.nightly
def test_waiting_peers_learn_that_the_run_is_complete():
    async def scenario(swarm):
        while swarm.state().tokens < swarm.run.train.total_tokens:
            await swarm.advance(1)
        for peer in swarm.honest():
            peer.training = False
            peer.averager.begin_leaving()
        await asyncio.sleep(90)
        assert all(peer.averager.is_complete() for peer in swarm.honest())

    play_seats(scenario, 30, total_tokens=30_000)


@slow
def test_a_minority_cannot_bring_in_its_friends():
    async def scenario(swarm):
        owner, friend = swarm.peers[0], swarm._new_key().peer_id
        opener = owner.averager._fragments[0].rounds.opener
        make = opener._make_proposal

        def with_friend(members, reducers):
            proposal = make(members, reducers)
            return proposal.model_copy(update={"seating": proposal.seating.model_copy(update={"applicants": [friend]})})

        liars.admit_only_liars(owner, {friend})
        opener._make_proposal = with_friend
        for row in rows_of(swarm, swarm._rows.keys() - swarm.roster().committee):
            swarm.kill(row)  # so that the reserve has room
        for _ in range(8):
            await swarm.advance(1)
            assert friend not in swarm.roster().peers
        proposed = [c for c in applier_of(owner).history.since(1, limit=99) if friend in c.proposal.seating.applicants]
        assert proposed and all(commit.endorsements[0] == 1 for commit in proposed)

    play_seats(scenario)


@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(2))
def test_crashes_freezes_and_partitions_leave_one_history_with_all_tokens(seed):
    async def scenario(swarm):
        rng, loop = random.Random(seed), swarm.loop
        swarm.network.loss = rng.choice((0.0, 0.02))
        for _ in range(6):
            await asyncio.sleep(rng.uniform(1, 30))
            row, fault, for_s = rng.choice(sorted(swarm.peers)), rng.random(), rng.uniform(2, 60)
            peer = swarm.peers[row]
            if fault < 0.4:
                swarm.peers.pop(row).save()
                peer.kill()
                loop.call_later(for_s, swarm.start, row, peer.disk)
            elif fault < 0.6:
                peer.process.frozen = True
                loop.call_later(for_s, peer.process.thaw)
            else:
                side = {key.peer_id for key in rng.sample(swarm.keys, rng.randint(1, 6))}
                swarm.network.cut(side)
                loop.call_later(for_s, swarm.network.heal, side)
        await asyncio.sleep(60)
        swarm.network.loss = 0.0
        await swarm.advance(15)
        history = swarm.checker._path_to(swarm.state().digest)
        awake = with_duty(swarm, "training", "following")
        assert len(awake) >= 5 and all(peer.averager.states()[0].digest in history for peer in awake)

    play_seats(scenario, 12, seats=5, seed=seed)
