"""Phases and the learning rate follow the work that was done, also before it is committed."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.methods import method_of
from swarm.config import PhaseConfig
from swarm.launch.run_warnings import schedule_warnings
from swarm.peer.run_survey import _trained_tokens
from swarm.train.schedule import TrainingSchedule
from tests.unit.averaging.live_swarm import play_live
from tests.unit.averaging.test_amendments import amend

PHASES = [PhaseConfig(tokens=6000), PhaseConfig()]


def test_phase_begins_before_the_first_commit_and_never_goes_back(make_run, layout, keys):
    run = replace(make_run(tokens_per_round=10**7, max_round_s=3600), phases=PHASES)

    async def scenario():
        world = World(run, layout, seed=1)
        peers = [Peer(world, key) for key in keys[:3]]
        for peer in peers:
            peer.start()
        averager = peers[0].averager
        schedule = TrainingSchedule(averager)
        assert run.phase_at(schedule.phase_tokens()) == 0
        while sum(peer.trained for peer in peers) < 9000:
            await asyncio.sleep(0.5)
        assert averager.swarm_tokens() == 0 and peers[0].trained < 6000
        assert run.phase_at(schedule.phase_tokens()) == 1
        averager.estimated_tokens = lambda: 0  # as if the others had left with their work
        assert run.phase_at(schedule.phase_tokens()) == 1

    play(scenario())


@pytest.mark.parametrize(("settings", "phase"), [({}, 1), ({"mode": "sync", "bits": 32}, 0)])
def test_a_shorter_length_moves_the_next_phase_forward_except_in_sync_runs(make_run, layout, keys, settings, phase):
    run = replace(make_run(**settings), phases=PHASES)

    async def scenario():
        peer = Peer(World(run, layout, seed=1), keys[0])
        peer.start()
        peer.averager.estimated_tokens = lambda: 3000
        peer.averager.total_tokens = lambda: run.train.total_tokens // 2
        assert run.phase_at(TrainingSchedule(peer.averager).phase_tokens()) == phase

    play(scenario())


def test_others_are_believed_up_to_the_real_length_of_a_round(make_run):
    history = [SimpleNamespace(peer_id=name, version=3, tokens=5000) for name in "abc"]
    pace = method_of(make_run(tokens_per_round=1000)).pace
    assert pace.credible_tokens([SimpleNamespace(contributor_history=history)]) == 15_000


def test_decay_counts_pending_work_and_does_not_wait_for_a_commit():
    async def scenario(swarm):
        owner, other = await swarm.begin(2, seconds=20)
        committed = owner.averager.swarm_tokens()
        for peer in (owner, other):
            peer.averager.trained(5000)
        assert _trained_tokens(swarm.run, [owner.status(), other.status()]) >= committed + 10_000
        rate = TrainingSchedule(owner.averager).learning_rate()
        amend(owner, total_tokens=owner.averager.estimated_tokens() + 100)
        assert TrainingSchedule(owner.averager).learning_rate() < rate / 2

    play_live(scenario)


@pytest.mark.parametrize(
    ("phases", "warmup", "round_tokens", "message"),
    [
        (PHASES, 100, 500, ""),
        ([], 100, 10**6, ""),
        ([], 9000, 500, "warm-up of 9,000 tokens outlasts the run"),
        (PHASES, 7000, 500, "warm-up of 7,000 tokens outlasts phase 1"),
        (PHASES, 100, 3000, "round of 3,000 tokens outlasts phase 2"),
    ],
)
def test_warmup_or_round_that_outlasts_its_phase_is_reported(make_run, phases, warmup, round_tokens, message):
    run = make_run({"total_tokens": 8000, "warmup_tokens": warmup}, tokens_per_round=round_tokens)
    warnings = list(schedule_warnings(replace(run, phases=phases)))
    assert len(warnings) == bool(message) and message in "".join(warnings)
