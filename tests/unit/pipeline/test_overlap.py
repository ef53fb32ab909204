"""An origin that runs ahead: stages stay busy, the last one has fresh weights, and tokens stay exact."""

import asyncio
import functools
import math
import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace
from unittest import mock
from unittest.mock import Mock

import pytest
import torch

from simulators.simulated_swarm import play
from swarm.averaging.gate import Gate
from swarm.averaging.state.contributor_history import HistoryEntry
from swarm.config import AveragingConfig, DataConfig, LoraConfig, ModelConfig, PhaseConfig, RunConfig, TrainConfig
from swarm.network.wire.records import PieceLimits
from swarm.private_data.member_text import PacedStream
from swarm.train.memory.memory_planner import planner_of
from swarm.train.memory.microbatches import own_in_flight, steps_ahead
from swarm.train.optim.step_size import OwnStep
from swarm.train.stage_steps import AdaptiveSteps
from swarm.train.trainer import DRAIN_S, Trainer
from tests.unit.pipeline import chains
from tests.unit.pipeline.test_pieces import LENGTH, SHAPE, STAGES, packed
from tests.unit.pipeline.test_prefix import Looking

PIECES, STEPS = 4, 12
LIMITS = PieceLimits(count=32, tokens=8 * LENGTH, overlaps=True)
LLAMA = {"model_type": "llama", "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": STAGES}


def run_of(*, steps=250, rows=1, lora=True, **averaging) -> RunConfig:
    adapters = LoraConfig(rank=2, base="fp32") if lora else None
    return RunConfig(
        name="overlap",
        model=ModelConfig(config={**LLAMA, "num_attention_heads": 2, "vocab_size": 260}, lora=adapters),
        data=DataConfig(files=["text.txt"]),
        train=TrainConfig(sequence_length=LENGTH, batch_sequences=rows, total_tokens=steps * rows * LENGTH),
        averaging=AveragingConfig(**{"adaptive": True, **averaging}),
        fragments=STAGES,
    )


class Stage(chains.Peer):
    """Takes the product's steps with SGD. It stands in for their updates and for the averager."""

    def __init__(self, world, name, index, *, run, limits=LIMITS, service_s=0.05) -> None:
        super().__init__(world, name, index, index + 1, service_s=service_s)
        self.chain.shape, self.chain.piece_limits = SHAPE, limits
        self.steps = AdaptiveSteps(run, self, self.compute, self, OwnStep(run, 8))
        self.compute.gradients.subscribe(self.steps.step_due)
        self.tokens, self.scales, self.ages, self.done = 0, [], [], []
        hand_back, forward, versions = self.chain.stage_runner._hand_back, self.compute.forward, {}

        def watched_forward(key, *args, **options):
            versions[key] = len(self.scales)
            return forward(key, *args, **options)

        def watched_hand_back(request, gradient):
            self.ages.append(request.step - 1 - versions.get(request.key, len(self.scales)))
            return hand_back(request, gradient)

        self.compute.forward, self.chain.stage_runner._hand_back = watched_forward, watched_hand_back

    gate = Gate()
    standby = SimpleNamespace(duty="training")
    history = ()

    def states(self):
        return [SimpleNamespace(fragment=self.first, contributor_history=self.history)]

    def holders(self):
        return [replace(one, pieces=self.world.peers[one.peer_id].chain.piece_limits) for one in super().holders()]

    def apply(self, fragment, gradients, *, tokens, targets, scale) -> bool:
        self.tokens += tokens
        if gradients:
            self.compute.before_write(fragment)
            self.scales.append(scale)
        for name, gradient in gradients.items():
            self.parameters[name].data -= 0.1 * gradient
        return True

    def on_step(self, loss, tokens):
        self.done.append(tokens)

    async def train(self, steps=STEPS, *, tuner=None) -> None:
        batches = [packed(seed=seed) for seed in range(steps)]
        origin, _ = self.origin([])

        def next_batch(rows):
            if len(batches) == 1:
                origin.end()
            return batches.pop(0)

        origin.stream = SimpleNamespace(may_wait=False, next_batch=next_batch)
        origin._tuner = tuner or SimpleNamespace(count=PIECES, record=lambda seconds, stages: None)
        await self.steps.originate(origin)
        await origin.finish()


@pytest.fixture(autouse=True)
def toy_with_attention(monkeypatch) -> None:
    monkeypatch.setattr(chains, "Toy", Looking)


def chain(run=None, *, last_limits=LIMITS, **options) -> list[Stage]:
    world, run = chains.World(STAGES, **{"seed": 1, **options}), run or run_of()
    first, middle = (Stage(world, name, index, run=run) for index, name in enumerate("ab"))
    return [first, middle, Stage(world, "c", 2, run=run, limits=last_limits)]


async def seconds_of(stages: list[Stage]) -> float:
    began = asyncio.get_running_loop().time()
    await stages[0].train()
    assert [stage.scales for stage in stages] == [[1.0] * STEPS] * STAGES
    assert [stage.tokens for stage in stages] == [STEPS * LENGTH] * STAGES
    return asyncio.get_running_loop().time() - began


@pytest.mark.slow
def test_stages_stay_busy_and_the_last_one_has_fresh_weights() -> None:
    async def scenario() -> None:
        stages = chain(delay_s=0.01)
        assert await seconds_of(stages) < 1.1 * STEPS * PIECES * 2 * 0.05
        assert [set(stage.ages) for stage in stages] == [{0, 1}, {0, 1}, {0}]

    play(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("steps", "delay_s", "oldest"),
    [(700, 0.2, 2), (700, 0.01, 1), (699, 0.2, 1)],
    ids=["long lines", "short lines", "short run"],
)
def test_a_third_step_is_in_flight_only_on_long_lines_and_in_a_run_that_can_afford_it(steps, delay_s, oldest) -> None:
    async def scenario() -> None:
        first, *_ = stages = chain(run_of(steps=steps), delay_s=delay_s)
        await first.train()
        assert max(first.ages) == oldest
        assert {(len(stage.scales), stage.tokens) for stage in stages} == {(STEPS, STEPS * LENGTH)}

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("rows", [2, 8])
def test_a_stage_keeps_no_more_rows_weights_and_gradients_than_two_microbatches_are_planned_for(rows) -> None:
    async def scenario() -> None:
        stages = chain(last_limits=LIMITS.model_copy(update={"tokens": rows * LENGTH}))
        seen = []

        def record(compute) -> None:
            graphs = compute.graphs._kept()
            separate = sum(one.is_separate for one in compute.gradients._pending.values())
            seen.append((sum(one.batch.numel() for one in graphs), len({one.weights for one in graphs}), separate))

        for stage in stages:
            stage.compute.gradients.subscribe(functools.partial(record, stage.compute))
        await seconds_of(stages)
        tokens, versions, separate = map(max, zip(*seen, strict=True))
        assert LENGTH < tokens <= 2 * LENGTH and (versions, separate) == (2, 0)

    play(scenario())


@pytest.mark.parametrize(("is_complete", "deadline_s", "passes"), [(False, DRAIN_S, 3), (True, 0.0, 0)])
def test_a_leaving_stage_finishes_its_microbatches_unless_the_run_is_complete(is_complete, deadline_s, passes) -> None:
    trainer = Mock(_worked_at=0.0, _drain_s=DRAIN_S)
    trainer._averager.is_complete.return_value = is_complete
    compute = trainer.serving.compute = SimpleNamespace(in_flight=3)
    trainer._work_for_others = lambda: setattr(compute, "in_flight", compute.in_flight - 1)
    Trainer.stop(trainer)
    Trainer._drain(trainer, deadline=math.inf)
    assert trainer.stop_origin.call_args.kwargs == {"deadline_s": deadline_s} and compute.in_flight == 3 - passes


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("run", "last_limits"),
    [(run_of(steps=249), LIMITS), (run_of(), LIMITS.model_copy(update={"overlaps": False}))],
    ids=["short run", "small stage"],
)
def test_a_pipeline_that_drains_has_only_fresh_weights(run, last_limits) -> None:
    async def scenario() -> None:
        stages = chain(run, last_limits=last_limits)
        await seconds_of(stages)
        assert [set(stage.ages) for stage in stages] == [{0}] * STAGES

    play(scenario())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("other_tokens", "ages"), [(100, {0}), (20, {0, 1})])
def test_an_origin_drains_if_another_one_does_a_similar_share_of_the_work(other_tokens, ages) -> None:
    async def scenario() -> None:
        stages = chain()
        stages[0].history = (HistoryEntry("a", 3, 100, 100), HistoryEntry("z", 3, other_tokens, 100))
        await seconds_of(stages)
        assert set(stages[0].ages) == ages

    play(scenario())


@pytest.mark.slow
def test_an_origin_drains_once_two_peers_share_a_stage() -> None:
    async def scenario() -> None:
        first, *_ = chain()
        Stage(first.world, "d", 1, run=run_of())
        await first.train()
        assert set(first.ages[: -4 * PIECES]) == {0, 1} and set(first.ages[-4 * PIECES :]) == {0}

    play(scenario())


def test_a_stage_that_cannot_overlap_waits_for_the_verdict_whatever_the_origin_asks() -> None:
    async def scenario() -> None:
        first, middle, last = chain(last_limits=None)
        await first.chain.run_own(1, packed(), step=1, ahead=1)
        assert (middle.scales, last.scales) == ([1.0], [])

    play(scenario())


def test_tokens_wait_for_a_slow_origin_until_it_is_two_steps_further() -> None:
    async def scenario() -> None:
        first, _, last = chain()
        for step, waiting in [(1, 1), (2, 2), (3, 2)]:
            await first.chain.run_own(step, packed(), step=step, ahead=1)
            await asyncio.sleep(200 if step > 1 else 0)
            await last.chain.forget_old()
            assert last.compute.in_flight == waiting and not last.tokens

    play(scenario())


@pytest.mark.slow
def test_the_tuner_gets_the_mean_time_of_steps_whose_neighbors_were_cut_alike() -> None:
    timings = []

    def record(seconds, stages) -> None:
        timings.append((tuner.count, stages, len(first.done) + 1, seconds))
        tuner.count = 4 if len(timings) < 2 else 5

    async def scenario() -> None:
        nonlocal first
        first = chain(delay_s=0.0)[0]
        await first.train(tuner=tuner)

    first, tuner = None, SimpleNamespace(count=4, record=record)
    play(scenario())
    assert timings[1:] == [(4, 2, 5, pytest.approx(0.4, abs=0.03)), (5, 2, 11, pytest.approx(0.5, abs=0.03))]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("seed", "steps"), [(0, 700), (1, 250), (2, 250), (3, 700)])
def test_each_token_counts_once_although_holders_die_and_freeze(seed, steps, monkeypatch) -> None:
    monkeypatch.setattr("swarm.pipeline.origin.ROUND_TRIP_SHARE", 0.0)
    monkeypatch.setattr("swarm.pipeline.origin.KEPT_PATHS", 1)  # so that steps overlap at each failure

    async def scenario() -> None:
        rng, run = random.Random(seed), run_of(steps=steps)
        stages = chain(run, seed=seed, twice=0.1)
        world = stages[0].world
        stages += [Stage(world, name, index, run=run) for index, name in enumerate("def")]
        origins, victims = stages[::STAGES], [rng.choice(stages[index::STAGES]) for index in (1, 2)]
        loop = asyncio.get_running_loop()
        loop.call_later(rng.uniform(0.5, 2), victims.pop(rng.randrange(2)).kill)
        loop.call_later(rng.uniform(0.5, 2), victims[0].freeze, 5.0)
        await asyncio.gather(*(origin.train() for origin in origins))
        await asyncio.sleep(10)
        credit = Counter()
        for stage in stages:
            stage.steps.step_rest()
            credit[stage.first] += stage.steps.weighted_tokens * STAGES
        assert [origin.done for origin in origins] == [[LENGTH] * STEPS] * 2
        assert credit == pytest.approx(dict.fromkeys(range(STAGES), 2 * STEPS * LENGTH))
        assert any(stage.router.num_failed for stage in stages)

    play(scenario())


def test_a_step_that_is_not_finite_in_the_first_stage_counts_nowhere() -> None:
    async def scenario() -> None:
        first, *others = chain()
        next(iter(first.compute.graphs.current_weights().leaves.values())).register_hook(lambda one: one * torch.nan)
        await first.train(2)
        assert not first.scales and all(one.isfinite().all() for one in first.parameters.values())
        assert [stage.tokens for stage in (first, *others)] == [0] * STAGES

    play(scenario())


@pytest.mark.parametrize(
    ("run", "ahead", "in_flight"),
    [
        (run_of(), 1, 2),
        (run_of(rows=8), 1, 8),
        (run_of(steps=700), 2, 3),
        (run_of(steps=249), 0, 1),
        (run_of(steps=249, rows=8), 0, 4),
        (run_of(long_run=True, lora=False), 0, 1),
        (run_of(lora=False), 0, 1),
        (run_of(adaptive=False), 0, 32),
    ],
)
def test_only_a_fine_tune_of_adapters_with_enough_steps_runs_ahead(run, ahead, in_flight) -> None:
    assert (steps_ahead(run), own_in_flight(run, 32)) == (ahead, in_flight)


def test_preferences_drain() -> None:
    run = run_of()
    objective = PhaseConfig(objective="dpo").spec
    pairs = SimpleNamespace(model=run.model, averaging=run.averaging, train=run.train, objective=objective)
    assert steps_ahead(pairs) == 0


@pytest.mark.parametrize(
    ("whole", "overflow", "mode", "expected"),
    [(1, 0, {}, False), (2, 0, {}, True), (1, 3, {}, True), (2, 0, {"offloads_layers": True}, False)],
)
def test_a_stage_overlaps_only_with_memory_for_a_second_microbatch(whole, overflow, mode, expected) -> None:
    planner = planner_of(run_of(), on_gpu=False, main_bytes=10**10, gpu_bytes=0).with_mode(**mode)
    assert planner.piece_limits([1], whole, overflow).overlaps == expected


def test_rows_count_as_read_before_their_step_ends() -> None:
    counted = []
    pacer = mock.Mock(count=counted.append)
    text = PacedStream(SimpleNamespace(may_wait=False, next_batch=lambda rows: packed(rows=rows)), mock.Mock(), pacer)
    assert len(text.next_batch(3)) == 3 and counted == [3 * LENGTH]
