"""`train.embedding_epsilon` and `embedding_rate`: other steps for the embedding and the head, and what they are for."""

from dataclasses import replace

import pytest
import torch

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.model.compute import split_bf16
from swarm.model.fragments import cut
from swarm.model.model_builder import build_model
from swarm.model.stage import Stage
from swarm.train.optim.adamw import ramp
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.step.training_step import TrainingStep

PLAIN = TrainConfig(betas=(0.5, 0.998))
DAMPED = replace(PLAIN, embedding_epsilon=1, embedding_rate=4)


def fall_of_rare_tokens(train):
    """Eight peers go on from the true logits, of which 990 are so rare that most peers never see them."""
    true = torch.cat([torch.full((10,), 0.09), torch.full((990,), 0.1 / 990)])
    rng, logits = torch.Generator().manual_seed(0), torch.nn.Parameter(true.log().repeat(8, 1))
    optimizer = FragmentOptimizer([logits], replace(train, weight_decay=0, clip_norm=0), by_token=[True])
    for _ in range(60):
        seen = torch.multinomial(true.expand(8, -1), 32, replacement=True, generator=rng)
        optimizer.zero_grad()
        (-logits.log_softmax(1).gather(1, seen).mean()).backward()
        optimizer.step(0.01)
    return float((true.log() - logits.detach().mean(0))[10:].mean())


def test_the_average_of_peers_does_not_underrate_rare_tokens():
    assert abs(fall_of_rare_tokens(DAMPED)) < fall_of_rare_tokens(PLAIN) / 5


@pytest.mark.parametrize("bits, halved", [(32, False), (8, False), (32, True)])
def test_the_step_is_adamw_with_a_share_of_the_clipped_gradient_as_epsilon(bits, halved):
    rng = torch.Generator().manual_seed(0)
    lm_head, gradient = torch.nn.Parameter(torch.zeros(100, 100)), torch.randn(100, 100, generator=rng)
    if halved:
        split_bf16.split_parameters([lm_head])
    optimizer = FragmentOptimizer([lm_head], DAMPED, bits=bits, by_token=[True])
    optimizer.set_gradients([gradient.clone()])
    assert optimizer.clip() > 50
    optimizer.step(0.01)
    wanted = -4 * 0.01 * ramp(1) * gradient / (gradient.abs() + gradient.square().mean().sqrt())
    assert torch.allclose(split_bf16.read_fp32(lm_head, 0, lm_head.numel()), wanted.view(-1), atol=1e-6)


def test_only_the_embedding_and_the_head_of_a_model_take_other_steps():
    config = {"model_type": "gptj", "n_layer": 2, "n_embd": 16, "n_head": 2, "rotary_dim": 4, "vocab_size": 257}

    def stepped(train):
        run = RunConfig("run", ModelConfig(config), DataConfig(stdlib=True), fragments=2, train=train)
        model = build_model(run)
        inner = TrainingStep(Stage.whole(model), cut(model, 2), run)
        inner.forward_backward(Batch(torch.arange(32).view(2, 16)))
        assert inner.step(0.01)
        return inner.parameters

    plain, damped = stepped(PLAIN), stepped(DAMPED)
    differing = {name for name in plain if not plain[name].equal(damped[name])}
    assert differing == {"transformer.wte.weight", "lm_head.weight", "lm_head.bias"}
