"""Steps that are cut into pieces: stages overlap, and train exactly as one process does."""

import asyncio
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from swarm.config import AveragingConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.errors import BadMessage
from swarm.model.compute.segment_attention import attention_inputs, targets_of
from swarm.model.objectives.training_loss import CROSS_ENTROPY, DpoLoss
from swarm.network.wire.records import PieceLimits
from swarm.pipeline.admission import check_size
from swarm.pipeline.downstream import ModelShape
from swarm.pipeline.messages import MicrobatchRequest
from swarm.pipeline.origin_tuning import PieceTuner
from swarm.pipeline.pieces import cut, in_pipeline_order
from swarm.train.optim.step_size import OwnStep
from swarm.train.stage_steps import AdaptiveSteps
from tests.unit.pipeline import chains
from tests.unit.pipeline.test_prefix import Looking, play
from tests.unit.pipeline.toy import HIDDEN, VOCABULARY
from tests.unit.train.step.support import Books

LENGTH, STAGES, RATE = 32, 3, 0.3
CHATS = ((0, 1), (-2, 4), (0, 1), (-1, 3), (-2, 5), (0, 1), (-1, 2), (2, 6), (0, 4), (5, 5))
"""examples of 5, 9, 3, 6 and 4 tokens, and padding"""
SHAPE = ModelShape(STAGES, HIDDEN, VOCABULARY, LENGTH, LENGTH, LENGTH)
ROOMY = PieceLimits(count=16, tokens=LENGTH)


def packed(segments=CHATS, *, rows=1, seed=0) -> Batch:
    tokens = torch.randint(VOCABULARY, (rows, LENGTH), generator=torch.Generator().manual_seed(seed))
    return Batch(tokens, segments and (segments,) * rows)


@pytest.mark.parametrize(
    ("batch", "count", "loss", "sizes"),
    [
        (packed(), 1, CROSS_ENTROPY, [32]),
        (packed(), 2, CROSS_ENTROPY, [13, 14]),
        (packed(), 16, CROSS_ENTROPY, [3, 5, 9, 6, 4]),
        (packed(rows=3), 2, CROSS_ENTROPY, [32, 64]),
        (packed(rows=2), 4, CROSS_ENTROPY, [13, 14, 14, 13]),
        (packed(None, rows=2), 16, CROSS_ENTROPY, [32, 32]),
        (packed(((32, 32),)), 4, CROSS_ENTROPY, [32]),
        (packed(((0, 1), (-9, 12), (9, 0), (-1, 3)) * 2), 4, DpoLoss(0.1), [16, 16]),
        (packed(((0, 1), (-3, 7)) * 4), 4, DpoLoss(0.1), [16, 16]),
    ],
)
def test_rows_are_cut_only_between_examples(batch, count, loss, sizes) -> None:
    pieces = in_pipeline_order(cut(batch, count, loss))
    assert [piece.batch.numel() for piece in pieces] == sizes
    assert sum(piece.counted_tokens for piece in pieces) == batch.numel()
    assert sum(loss.count(piece.batch) for piece in pieces) == loss.count(batch)


def test_a_piece_cannot_count_as_more_than_its_rows() -> None:
    request = MicrobatchRequest(origin="a" * 20, number=1, start=1, sequences=1, length=4, counted_tokens=LENGTH + 1)
    with pytest.raises(BadMessage, match="counts as 33 tokens"):
        check_size(request, SHAPE)


def test_the_tuner_follows_the_fixed_cost_of_a_piece() -> None:
    tuner = PieceTuner()
    for fixed_s, best in [(0.0, 16), (0.06, 4), (2.0, 1), (0.06, 4)]:
        used = Counter()
        for _ in range(600):
            used[tuner.count] += 1
            tuner.record((tuner.count + 1) * (1 / tuner.count + fixed_s))
        assert used.most_common(1)[0][0] == best


def test_long_steps_try_each_number_of_pieces_once() -> None:
    tuner, used = PieceTuner(), []
    for _ in range(7):
        used.append(tuner.count)
        tuner.record({1: 30, 2: 25, 4: 35}[tuner.count])
    assert used == [2, 2, 4, 1, 2, 2, 2]


def test_timings_from_a_congested_start_are_forgotten() -> None:
    tuner = PieceTuner()
    for seconds in (74, 19.5, 19.9, 23.7):
        tuner.record(seconds)
    for _ in range(10):
        tuner.record({1: 10, 2: 7, 4: 5, 8: 4.5, 16: 5}[tuner.count])
    assert tuner.count == 8


class SgdStage(chains.Peer):
    def __init__(self, world, name, index, limits, *, verdict_delay_s=0.0) -> None:
        super().__init__(world, name, index, index + 1)
        self.chain.shape, self.chain.piece_limits, self.chain.max_in_flight = SHAPE, limits, 1
        self.books, self.lengths, self.most_at_once, self._verdict_delay_s = Books(), [], 0, verdict_delay_s
        run = SimpleNamespace(
            train=TrainConfig(sequence_length=LENGTH, batch_sequences=1), averaging=AveragingConfig(), fragments=STAGES
        )
        self.compute.gradients.subscribe(AdaptiveSteps(run, self, self.compute, self.books, OwnStep(run, 8)).step_due)

    def holders(self):
        return [replace(one, pieces=self.world.peers[one.peer_id].chain.piece_limits) for one in super().holders()]

    def apply(self, fragment, gradients, *, tokens, **_) -> bool:
        self.books.trained_fragment(fragment, tokens)
        assert not self.compute.in_flight, "their gradients would be stale"
        for name, gradient in gradients.items():
            self.parameters[name].data -= RATE * gradient
        return True

    async def answer(self, asker, method, header, body):
        if method == "microbatch":
            self.lengths.append(header["length"])
        if method == "verdicts":
            self.most_at_once = max(self.most_at_once, self.chain.count_using([self.first]))
            await asyncio.sleep(self._verdict_delay_s)
        return await super().answer(asker, method, header, body)


async def train(first: SgdStage, batches: list[Batch]) -> list[tuple[float, int]]:
    origin, _ = first.origin([])
    origin._tuner = SimpleNamespace(count=8, record=lambda seconds, stages: None)
    results = []
    for batch in batches:
        ahead = await origin.wait_for_steps(0)
        await origin.send_step([batch], CROSS_ENTROPY, ahead=ahead, on_done=lambda *result: results.append(result[:2]))
    await origin.finish()
    return results


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("limits", "verdict_delay_s", "at_once"),
    [
        (ROOMY, 0.0, 4),
        (PieceLimits(count=16, tokens=4 * LENGTH), 0.6, 5),
        (PieceLimits(count=2, tokens=LENGTH, multiple=8), 0.0, 2),
        (None, 0.0, 1),
    ],
    ids=["roomy", "late verdicts", "small GPU", "no pieces"],
)
def test_stages_overlap_and_reach_the_weights_of_one_process(limits, verdict_delay_s, at_once, monkeypatch) -> None:
    monkeypatch.setattr(chains, "Toy", Looking)
    batches, whole, losses = [packed(seed=seed) for seed in range(4)], Looking(STAGES), []
    optimizer = torch.optim.SGD(whole.parameters(), RATE)
    for batch in batches:
        inputs = attention_inputs(batch.segments, dtype=torch.float32)
        loss = whole.mean_loss(
            whole(batch.tokens, start=0, end=STAGES, **inputs), targets_of(batch.tokens, batch.segments)
        )
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        losses.append(loss.item())

    async def scenario() -> None:
        world = chains.World(STAGES, seed=1)
        first, middle = SgdStage(world, "a", 0, ROOMY), SgdStage(world, "b", 1, ROOMY)
        last = SgdStage(world, "c", 2, limits, verdict_delay_s=verdict_delay_s)
        assert await train(first, batches) == [(pytest.approx(loss, rel=1e-4), LENGTH) for loss in losses]
        assert at_once <= last.most_at_once <= (limits.count if limits else 1)
        assert not any(length % (limits.multiple if limits else LENGTH) for length in last.lengths)
        torch.testing.assert_close(first.parameters | middle.parameters | last.parameters, dict(whole.held()))

    play(scenario())


def test_gradients_wait_for_a_slow_origin_until_it_begins_another_step(monkeypatch) -> None:
    monkeypatch.setattr(chains, "Toy", Looking)

    async def scenario() -> None:
        world = chains.World(STAGES, seed=2)
        limits = PieceLimits(count=2, tokens=2 * LENGTH)
        first, _, last = (SgdStage(world, name, index, limits) for index, name in enumerate("abc"))
        for step in (1, 2):
            await first.chain.run_own(step, packed(), step=step)
            await asyncio.sleep(200)
            await last.chain.forget_old()
            assert last.compute.in_flight == 1

    play(scenario())


@pytest.mark.slow
def test_two_holders_of_a_stage_step_only_between_the_steps_of_the_origin(monkeypatch) -> None:
    monkeypatch.setattr(chains, "Toy", Looking)

    async def scenario() -> None:
        world = chains.World(STAGES, seed=2)
        first, _, *last = (SgdStage(world, name, min(index, 2), ROOMY) for index, name in enumerate("abcd"))
        await train(first, [packed(seed=seed) for seed in range(12)])
        steps = [len(peer.books.told) for peer in last]
        assert all(steps) and sum(steps) >= 11

    play(scenario())
