"""Answers that share a prompt are computed as they would be alone, by a whole model and by a chain of stages."""

import itertools

import numpy as np
import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.data.examples.answer_rows import Continuation, pack_groups, weighted_batch
from swarm.data.examples.row_packing import to_batch
from swarm.errors import BadMessage, ConfigError
from swarm.model import chunked_loss
from swarm.model.objectives.sampling import sample_answers
from swarm.model.objectives.training_loss import loss_of, predictions_of
from swarm.pipeline import microbatch_codec
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.messages import MicrobatchRequest
from swarm.train.step.training_step import TrainingStep
from tests.unit.post_training.support import END, LLAMA, gradients_of, run_of, trained_model

PROMPTS = [(1, 2, 3, 4, 5), (1, 2, 3, 9), (1, 2, 3, 4, 5, 6, 7), (8,), (8, 1), (1, 7, 7)]
PAIRS = [
    (Continuation(prompt, tuple(range(20, 21 + number))), Continuation(prompt, (20, 40 + number, END)))
    for number, prompt in enumerate(PROMPTS)
]
ANSWERS = [answer for pair in PAIRS for answer in pair]
BATCH = to_batch(list(pack_groups(PAIRS, length=30, pad=END)))
GPTJ = {
    "model_type": "gptj",
    "n_layer": 3,
    "n_embd": 16,
    "n_head": 2,
    "vocab_size": 257,
    "initializer_range": 0.3,
    "rotary_dim": 4,
    "resid_pdrop": 0.5,
    "attn_pdrop": 0.5,
}
OTHER_KINDS = [
    pytest.param({**LLAMA, "num_key_value_heads": 2, **config}, marks=pytest.mark.slow)
    for config in (
        {"model_type": "lfm2", "layer_types": ["conv", "full_attention", "conv"], "block_auto_adjust_ff_dim": False},
        {"model_type": "mistral", "sliding_window": 4},
    )
]


def family(config):
    return config["model_type"]


def log_probs_alone(model, prompt, answer) -> torch.Tensor:
    logits = model(input_ids=torch.tensor([[*prompt, *answer]])).logits[0, len(prompt) - 1 : -1]
    return logits.log_softmax(1)[range(len(answer)), list(answer)]


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("config", [LLAMA, GPTJ, {**LLAMA, "vocab_size": 1024}, *OTHER_KINDS], ids=family)
def test_forked_answers_have_the_log_probabilities_and_gradients_of_separate_ones(config, monkeypatch):
    monkeypatch.setattr(chunked_loss, "CHUNK_TARGETS", 8)
    held = trained_model(run_of("dpo", model=config))
    held.model.eval()
    batch = weighted_batch(ANSWERS, range(len(ANSWERS)), max_length=40, pad=END)
    assert batch.numel() < sum(len(prompt) + len(answer) for prompt, answer in ANSWERS)
    assert [weight for row in batch.weights for weight in row] == list(range(len(ANSWERS)))
    results = []
    for found in (
        predictions_of(held.model, batch).log_probs(),
        torch.cat([log_probs_alone(held.model, *one) for one in ANSWERS]),
    ):
        held.model.zero_grad()
        (found * torch.linspace(-1, 1, len(found))).sum().backward()
        results.append((found.detach(), gradients_of(held)))
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    "row",
    [
        [(0, 6), (2, 0)],
        [(0, 3), (4, 0), (-1, 3)],
        [(0, 3), (2, 0), (0, 3)],
        [(2, 3), (2, 0), (-1, 3)],
        [(2, 0), (-1, 6)],
        [(0, 3), (2, 0), (1, 0), (-1, 3)],
        [(0, 3), (-1, 0), (-1, 3)],
    ],
)
def test_impossible_forks_are_refused(row):
    with pytest.raises(ValueError, match="segments"):
        Batch(torch.zeros(1, 6), (tuple(row),))
    with pytest.raises(BadMessage, match="segments"):
        microbatch_codec.decode_segments(np.array(row, dtype="<i4").tobytes(), (1, 6))


def stage_of(run, part) -> StageCompute:
    held = trained_model(run, part)
    parameters = {name: p for name, p in held.stage.held() if p.requires_grad}
    return StageCompute(held.stage, {f.index: f for f in held.fragments}, parameters, training_loss=loss_of(run))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(("cuts", "at_once"), [((0, 1, 2, 3), None), ((0, 2, 3), 1), ((0, 3), None)])
def test_stages_have_the_dpo_loss_and_gradients_of_the_whole_model(cuts, at_once):
    run = run_of("dpo", model=GPTJ, beta=0.3)
    held = trained_model(run)
    held.model.train()
    wanted = TrainingStep(held.stage, held.fragments, run, at_once=1).forward_backward(BATCH)
    spans = list(itertools.pairwise(cuts))
    stages, losses = [stage_of(run, span) for span in spans], []
    for key, batch in enumerate(BATCH.split(2)):
        values = batch.tokens
        for stage, (start, end) in zip(stages[:-1], spans, strict=False):
            stage.spans.oom_splitter.max_sequences = at_once
            sent = stage.forward(key, values, start=start, end=end, tokens=batch.numel(), segments=batch.segments)
            body = microbatch_codec.encode_batch(batch, vocabulary=257) + microbatch_codec.encode_values(sent, 32)
            request = MicrobatchRequest.model_construct(
                start=end, sequences=len(batch), length=30, bits=32, segments=batch.num_segments
            )
            batch, values = microbatch_codec.decode_microbatch(
                request, body, vocabulary=257, hidden=16, has_reference=True
            )
        stages[-1].spans.oom_splitter.max_sequences = at_once
        loss, gradient = stages[-1].loss(key, values, batch.tokens, start=cuts[-2], end=3, segments=batch.segments)
        for stage in reversed(stages[:-1]):
            gradient = stage.backward(key, gradient)
        for stage in stages:
            stage.gradients.accumulate(key)
        losses += [loss] * loss_of(run).count(batch)
    found = {name: g for one in stages for index in one.fragments for name, g in one.gradients.take(index)[0].items()}
    assert len(BATCH) > 2 and len(losses) == len(PAIRS) and sum(losses) / len(losses) == pytest.approx(wanted, abs=1e-5)
    torch.testing.assert_close(found, gradients_of(held), atol=1e-5, rtol=1e-4)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("objective", "phase"), [("dpo", {}), ("grpo", {"reward": "exact", "max_answer_tokens": 4})])
def test_a_stage_refuses_to_train_on_plain_text_and_still_measures_it(objective, phase):
    run, tokens = run_of(objective, **phase), torch.arange(8)[None]
    stage = stage_of(run, (0, 3))
    with pytest.raises(BadMessage, match="objective"):
        stage.loss(0, tokens, tokens, start=0, end=3)
    wanted = trained_model(run).model(input_ids=tokens, labels=tokens).loss.item()
    assert stage.loss(0, tokens, tokens, start=0, end=3, keep=False)[0] == pytest.approx(wanted)


def test_a_model_without_positions_is_refused():
    config = {"model_type": "mpt", "n_layers": 3, "d_model": 16, "n_heads": 2, "vocab_size": 257}
    run = run_of("grpo", model=config, reward="exact", max_answer_tokens=4)
    held = trained_model(run)
    with pytest.raises(ConfigError, match="cannot learn from preferences"):
        TrainingStep(held.stage, held.fragments, run)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("config", [LLAMA, GPTJ, *OTHER_KINDS], ids=family)
@pytest.mark.parametrize("prompts", [PROMPTS, PROMPTS[:3], PROMPTS[:1]], ids=["different", "shared", "one"])
def test_cached_sampling_has_the_probabilities_of_the_plain_model(config, prompts):
    model = trained_model(run_of("dpo", model=config)).model.eval()
    options = {"max_tokens": 4, "stops": range(0, 257, 4), "num_tokens": 257}
    groups = sample_answers(model, prompts, per_prompt=6, generator=torch.Generator().manual_seed(0), **options)
    greedy = sample_answers(model, prompts, per_prompt=2, generator=None, **options)
    for prompt, group, (likeliest, twin) in zip(prompts, groups, greedy, strict=True):
        assert len({tuple(answer.ids) for answer in group}) > 1 and likeliest == twin
        assert likeliest.ids[0] == model(input_ids=torch.tensor([prompt])).logits[0, -1].argmax()
        for answer in (*group, likeliest):
            assert all(token % 4 for token in answer.ids[:-1]) and (len(answer.ids) == 4 or answer.ids[-1] % 4 == 0)
            assert answer.nats == pytest.approx(-log_probs_alone(model, prompt, answer.ids).sum().item(), abs=1e-4)
