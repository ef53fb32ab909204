"""Rollbacks, outages, restarts, full disks and slow downlinks, where a download takes many rounds."""

import asyncio
from dataclasses import replace
from functools import partialmethod

import pytest

from simulators.faults.files import SimulatedStart
from simulators.faults.scenario import outcome_of
from simulators.faults.schedule import draw
from simulators.week.swarm import HOUR, MINUTE, Friend
from swarm.averaging.catch_up import backlog
from swarm.averaging.scheduler import RoundScheduler
from swarm.events import Activity, Check
from swarm.host.hardware.write_budget import ALL_WRITES
from tests.unit.averaging.catch_up.test_home_lines import (
    LINE_S,
    MBIT,
    STATE_BYTES,
    contributes,
    downloads,
    found,
    half_joined,
    tell,
)

pytestmark = pytest.mark.slow


async def cut_off(swarm, friends, seconds):
    swarm.around.network.cut({one.id for one in friends})
    await asyncio.sleep(seconds)
    swarm.around.network.heal()


@pytest.mark.nightly
@pytest.mark.parametrize("is_common", [True, False])
def test_rollback_sends_only_the_states_that_peers_lack(is_common):
    async def story(swarm):
        owner, ada, _ = friends = await found(swarm, 1, 1, 1)
        if is_common:
            for one in friends:
                one.save_every(MINUTE)
            assert await swarm.until(lambda: all(len(one.disk.checkpoints) > 1 for one in friends), HOUR)
        else:
            owner.save()
            await asyncio.sleep(2 * MINUTE)
        owner.roll_back()
        shown = set()

        def is_done():
            shown.add(ada.averager.gate.explanation())
            return all(state.control.changes.rollback_number for one in friends for state in one.averager.states())

        assert await swarm.until(is_done, 3 * LINE_S)
        assert downloads(*friends) == pytest.approx(0 if is_common else 2, abs=0.05)
        assert any("to go, about" in text for text in shown) != is_common

    tell(story)


@pytest.mark.nightly
def test_peer_that_sleeps_through_a_rollback_fetches_only_the_newest_state():
    async def story(swarm):
        owner, ada = await found(swarm, 4, 4)
        owner.save()
        await asyncio.sleep(MINUTE)
        sleep = asyncio.ensure_future(ada.sleep(80))
        await asyncio.sleep(30)
        owner.roll_back()
        await sleep
        assert await contributes(ada, owner, LINE_S)
        assert downloads(owner) == pytest.approx(1, abs=0.02)
        assert not ada.averager.context.amendments.earlier_states

    tell(story)


@pytest.mark.nightly
def test_download_survives_restarts_of_all_its_donors():
    async def story(swarm):
        donors = await found(swarm, 1, 1)
        newcomer = swarm.add(MBIT)
        assert await swarm.until(lambda: downloads(*donors) > 0.3, LINE_S)
        newcomer.limit_downlink(0.3)
        for donor in donors:
            await donor.stop()
            again = donor.start_again()
            await asyncio.sleep(20)
        assert not any(newcomer.versions())
        newcomer.limit_downlink(100)
        assert await contributes(newcomer, again, 2 * LINE_S)
        assert downloads(*swarm.friends) < 1.15

    tell(story)


@pytest.mark.nightly
def test_finished_fragment_needs_no_snapshot_after_a_restart():
    async def story(swarm):
        donors = await found(swarm, 1, 1)
        newcomer = await half_joined(swarm)
        await asyncio.sleep(20)
        finished = [index for index, version in enumerate(newcomer.versions()) if version]
        assert len(finished) == 1
        assert not any(one.disk.spool.sizes(f"lease-snapshot-{finished[0]}") for one in donors)
        newcomer.kill()
        assert await contributes(newcomer.start_again(), donors[0], LINE_S)
        assert downloads(*donors) < 1.1

    tell(story)


@pytest.mark.nightly
@pytest.mark.parametrize("num_cut", [1, 2])
def test_outage_costs_no_download(num_cut):
    async def story(swarm):
        friends = await found(swarm, *[2] * (2 * num_cut + 1))
        ada = friends[-1]
        version = max(ada.versions())
        await cut_off(swarm, friends[-num_cut:], 3 * MINUTE)
        assert (max(ada.versions()) > version + 1) == (num_cut > 1), "a lone peer waits for the others"
        assert await contributes(ada, friends[0], LINE_S)
        assert not downloads(*friends)

    tell(story)


def test_lone_survivor_finishes_the_run():
    async def story(swarm):
        ada, *others = await found(swarm, 2, 2, 2)
        assert not ada.averager.is_complete()
        for one in others:
            one.kill()
        assert await swarm.until(ada.averager.is_complete, 20 * MINUTE)

    tell(story, total_tokens=20_000_000)


@pytest.mark.nightly
def test_reunion_chooses_one_model_although_each_side_leads_in_a_fragment(monkeypatch):
    async def story(swarm):
        friends = await found(swarm, 4, 4)
        swarm.around.network.cut({friends[0].id})
        await asyncio.sleep(MINUTE)
        for fragment, one in enumerate(friends):
            for _ in range(20):
                one._train(fragment)
        await asyncio.sleep(2 * MINUTE)
        models = [one.averager.tips() for one in friends]
        assert [first.tokens > second.tokens for first, second in zip(*models, strict=True)] == [True, False]
        swarm.around.network.heal()
        assert await swarm.until(lambda: friends[0].averager.tips() == friends[1].averager.tips(), 2 * LINE_S)
        held = friends[0].averager._fragments
        kept = {held[index].applier.history.includes(tip.version, tip.digest) for index, tip in enumerate(models[0])}
        assert len(kept) == 1

    monkeypatch.setattr(RoundScheduler, "_waits_for_reunion", lambda *_: False)
    tell(story)


@pytest.mark.nightly
def test_sleeper_trains_only_once_it_is_level_and_the_others_then_stop_writing():
    async def story(swarm):
        owner, _, ada = await found(swarm, 1, 1, 1)
        await ada.sleep(5 * MINUTE)
        assert await swarm.until(lambda: not ada.averager.gate.may_serve(), 15)
        assert await swarm.until(ada.averager.gate.may_serve, LINE_S)
        assert ada.is_up_to_date()
        assert await swarm.until(lambda: not owner.disk.spool.sizes("result"), 2 * MINUTE)

    tell(story)


@pytest.mark.nightly
def test_newcomer_whose_contact_is_gone_does_not_train_the_initial_weights():
    async def story(swarm):
        owner, ben, _ = await found(swarm, 4, 4, 4)
        await owner.stop()
        await asyncio.sleep(2 * MINUTE)
        ada = swarm.add(MBIT)
        await asyncio.sleep(MINUTE)
        assert not ada.training_s and "join command" in ada.averager.gate.explanation()
        owner.start_again()
        assert await contributes(ada, ben, 2 * LINE_S)

    tell(story, join="open", version=300)


@pytest.mark.nightly
@pytest.mark.parametrize(("free", "reason"), [(100 * STATE_BYTES, backlog.DOWNLINK), (0, backlog.DISK)])
def test_peer_that_does_not_gain_says_why(monkeypatch, free, reason):
    async def story(swarm):
        await found(swarm, 4, 4)
        ada = swarm.add(MBIT)
        ada.limit_downlink(0.3)
        ada.disk.spool.free = free
        assert await swarm.until(ada.warnings, 5 * MINUTE)
        assert reason in ada.warnings()[0]

    monkeypatch.setattr(backlog, "WINDOW_S", 2 * MINUTE)
    tell(story, max_round_s=8, version=300)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("has_spares", "join"), [(True, "invite"), (True, "open"), (False, "invite")])
def test_last_holder_hands_over_or_hears_the_cost(has_spares, join):
    async def story(swarm):
        swarm.has_spares = has_spares
        owner = swarm.add(100, holds=(0,))
        ada = swarm.add(100, holds=(1,))
        await asyncio.sleep(MINUTE)
        owner.uplink.mbit = MBIT
        await asyncio.sleep(10 * MINUTE)
        await owner.stop()
        told = [event for event in owner.events if "tokens of training" in getattr(event, "text", "")]
        assert [type(event) for event in told] == [Activity if has_spares else Check]
        assert not has_spares or ada.status().spare(0).digest == owner.disk.states[0].digest

    tell(story, join=join)


def test_first_spare_copy_comes_from_the_hub_even_beyond_the_write_budget(monkeypatch):
    async def story(swarm):
        build = partialmethod(Friend._build, initial_model=SimulatedStart(swarm.around.starts))
        monkeypatch.setattr(Friend, "_build", build)
        swarm.has_spares = True
        owner, ada = [swarm.add(100, holds=(index,)) for index in (0, 1)]
        owner.training = False
        await asyncio.sleep(MINUTE)
        assert ada.status().spare(0) is not None
        assert not downloads(owner)

    monkeypatch.setattr(ALL_WRITES, "allows", lambda num_bytes: False)
    tell(story)


@pytest.mark.nightly
def test_rounds_are_longer_while_a_friend_downloads():
    async def story(swarm):
        owner, _ = await found(swarm, 2, 2)
        usual_tokens = owner.rounds[-1][1].tokens
        version = max(owner.versions())
        swarm.add(MBIT).limit_downlink(0.5)
        assert await swarm.until(lambda: min(owner.versions()) > version + 1, HOUR)
        assert owner.rounds[-1][1].tokens == pytest.approx(1.5 * usual_tokens, rel=0.15)

    tell(story, max_round_s=HOUR)


def test_notice_reopens_the_snapshot_of_a_donor_that_has_restarted():
    async def story(swarm):
        _, donor = await found(swarm, 1, 1)
        newcomer = swarm.add(MBIT)
        newcomer.limit_downlink(0.5)
        assert await swarm.until(lambda: donor.disk.spool.sizes("fragment"), LINE_S)
        await donor.stop()
        again = donor.start_again()
        sent = downloads(again)
        assert await swarm.until(lambda: downloads(again) > sent, MINUTE)
        assert not any(newcomer.versions())

    tell(story)


def test_round_outlasts_its_deadline_while_its_bytes_advance(monkeypatch):
    async def story(swarm):
        friends = await found(swarm, 1, 1)
        for one in friends:
            one.uplink.mbit = 0.07
        version = max(friends[0].versions())
        assert await swarm.until(lambda: min(friends[0].versions()) > version + 1, 10 * MINUTE)
        assert friends[0].rounds[-1][1].contributors == 2

    monkeypatch.setattr("swarm.averaging.state.policy.MAX_WAIT_S", 25)
    tell(story)


@pytest.mark.parametrize("seed", range(3))
def test_invariants_hold_with_small_disks_and_slow_downlinks(seed):
    assert not outcome_of(replace(draw(seed), homes=True)).problem
