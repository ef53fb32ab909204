"""Steps of DPO and GRPO on a GPU."""

import json

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.data.rewards.reward import RewardSource
from swarm.data.rewards.rollouts import RolloutSampler
from swarm.data.text.tokenizer import load_tokenizer
from swarm.train.step.grpo import GrpoStep
from swarm.train.step.training_step import TrainingStep
from tests.unit.post_training.support import gradients_of, run_of, trained_model
from tests.unit.post_training.test_losses import BATCH

pytestmark = pytest.mark.slow


def test_dpo_has_the_loss_and_gradients_of_the_cpu():
    run, results = run_of("dpo"), []
    for device in ("cpu", "cuda"):
        held = trained_model(run)
        held.model.to(device)
        loss = TrainingStep(held.stage, held.fragments, run).forward_backward(BATCH)
        results.append((loss, {name: gradient.cpu() for name, gradient in gradients_of(held).items()}))
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("autocast, needs_float16", [(False, False), (True, False), (True, True)])
def test_grpo_samples_and_steps(tmp_path, autocast, needs_float16):
    (tmp_path / "mine.py").write_text("def score(completion_ids): return [ids[0] for ids in completion_ids]")
    source = RewardSource.read(f"{tmp_path}/mine.py:score")
    run = run_of("grpo", reward=source.name, reward_digest=source.digest, max_answer_tokens=3)
    held, sampler = trained_model(run), RolloutSampler(run, load_tokenizer(run), source)
    held.model.to("cuda")
    records = tuple(
        json.dumps({"prompt": text, "completion": "", "answer": "", "asked": text, "row": {}}) for text in ("ab", "acd")
    )
    inner = GrpoStep(held.stage, held.fragments, run, sampler, autocast=autocast, at_once=1)
    if needs_float16:
        inner.compute.precision.use_float16()
    sample, sizes = sampler.sample, []

    def recording(*args, **options):
        assert torch.is_autocast_enabled("cuda") == (autocast and not needs_float16), "sampling must not overflow"
        sizes.append(options["at_once"])
        return sample(*args, **options)

    sampler.sample = recording
    try:
        assert inner.forward_backward(Batch(torch.zeros(2, 64), records=records)) > 0
    finally:
        inner.close()
    assert all(gradient.is_cuda and gradient.any() for gradient in gradients_of(held).values())
    assert sizes == [2], "the limit of a backward pass does not apply to sampling"
    assert inner.stats.no_signal == 0 and inner.step(1e-3)
