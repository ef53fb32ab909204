"""Autocast, compiled blocks and kept graphs give the gradients of a plain step, whole and in stages."""

import functools
from pathlib import Path

import pytest
import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.events import Warning
from swarm.model.compute import compiled
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.recompute import plain_forward
from swarm.train.held_model import build_held_model
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.serving import stage_compute
from swarm.train.step.training_step import TrainingStep

GPTJ = {
    "model_type": "gptj",
    "n_layer": 2,
    "n_embd": 32,
    "n_head": 2,
    "rotary_dim": 4,
    "vocab_size": 1024,
    "bos_token_id": 0,
    "eos_token_id": 0,
}
BATCH = Batch(torch.randint(1024, (3, 16), generator=torch.Generator().manual_seed(0)), (((3, 9), (2, 7)),) * 3)


def prepared(mode, lora, **options):
    run = RunConfig("test", ModelConfig(GPTJ, lora=lora), DataConfig(stdlib=True), fragments=2, train=TrainConfig(16))
    held = build_held_model(run)
    mode.prepare_model(held.model)
    return held, TrainingStep(held.stage, held.fragments, run, autocast=mode.autocast, **options)


def whole(mode, lora=None, **options):
    _, inner = prepared(mode, lora, **options)
    inner.forward_backward(BATCH)
    return torch.cat([parameter.grad.flatten() for parameter in inner.parameters.values()])


def in_stages(mode, lora=None, **options):
    _, inner = prepared(mode, lora, at_once=1, **options)
    compute = stage_compute(inner, keeps_parts=mode.recompute)
    hidden = compute.forward(0, BATCH.tokens, start=0, end=1, tokens=BATCH.numel(), segments=BATCH.segments)
    compute.backward(0, compute.loss(1, hidden, BATCH.tokens, start=1, end=2, segments=BATCH.segments)[1])
    found = {}
    for index in (0, 1):
        compute.gradients.accumulate(index)
        found |= compute.gradients.take(index)[0]
    return torch.cat([found[name].flatten() for name in inner.parameters])


def error(gradient, lora=None):
    exact = whole(MemoryMode(), lora)
    return float((gradient - exact).norm() / exact.norm())


@pytest.mark.slow_repeats
@pytest.mark.parametrize("step", [whole, in_stages])
@pytest.mark.parametrize("lora", [None, LoraConfig()])
@pytest.mark.parametrize(
    "mode",
    [
        MemoryMode(autocast=True),
        MemoryMode(autocast=True, recompute=True),
        MemoryMode(uses_bf16=True),
    ],
)
def test_bfloat16_differs_only_by_rounding(step, lora, mode):
    gradient = step(mode, lora)
    assert 1e-4 < error(gradient, lora) < 0.02
    assert (gradient.dtype == torch.float32) == bool(mode.autocast or lora or step is in_stages)


class Counted:
    """Counts the forwards of the first block, and runs out of memory in one of them."""

    def __init__(self, fails_at=None):
        self.count, self._fails_at = 0, fails_at

    def __call__(self, block, *args, **kwargs):
        if block.attn.layer_idx == 0:
            self.count += 1
            if self.count == self._fails_at:
                raise torch.OutOfMemoryError
        return plain_forward(block, *args, **kwargs)


def test_a_recomputed_block_goes_forward_twice_for_each_part(monkeypatch):
    forward = Counted()
    monkeypatch.setattr("swarm.model.recompute.plain_forward", forward)  # those without a graph count, too
    assert error(in_stages(MemoryMode(recompute=True))) < 1e-5
    assert forward.count == 2 * len(BATCH)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("fails_at, passes", [(2, 3), (5, 2)], ids=["forward", "backward"])
def test_graphs_that_do_not_fit_together_are_made_one_by_one(monkeypatch, fails_at, passes):
    forward = Counted(fails_at)
    monkeypatch.setattr("swarm.model.recompute.plain_forward", forward)
    assert error(in_stages(MemoryMode(recompute=True))) < 1e-5
    assert forward.count == fails_at + passes * len(BATCH)


def compiler(monkeypatch, backend, warn):
    torch.compiler.reset()
    monkeypatch.setattr(torch, "compile", functools.partial(torch.compile, backend=backend))
    monkeypatch.setattr(compiled, "_compile_once", functools.cache(compiled.compile_static))
    monkeypatch.setattr(compiled, "set_cache", lambda folder: None)
    monkeypatch.setattr(compiled, "missing_tool", lambda device: "")
    monkeypatch.setattr("swarm.pipeline.span.slice_compiled_attention", lambda: None)
    return CompileTrials(
        torch.device("cpu"), Path(), emit=lambda event: isinstance(event, Warning) and warn(event.text), is_forced=True
    )


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("step, recompute", [(whole, False), (in_stages, True)])
def test_blocks_are_compiled(monkeypatch, step, recompute):
    graphs = []
    trials = compiler(monkeypatch, lambda graph, _, options: graphs.append(graph) or graph, pytest.fail)
    assert error(step(MemoryMode(recompute=recompute), trials=trials)) < 1e-5
    assert len(graphs) == 1, "one for all blocks"


@pytest.mark.slow
def test_without_a_compiler_the_peer_says_so_once_and_trains(monkeypatch):
    def missing(graph, inputs, options):
        raise FileNotFoundError("no g++")

    said = []
    assert error(whole(MemoryMode(), trials=compiler(monkeypatch, missing, said.append))) == 0
    assert len(said) == 1 and "torch.compile failed" in said[0] and "no g++" in said[0]


def test_a_peers_model_learns_through_the_fast_gelu():
    held, _ = prepared(MemoryMode(), None)
    found = held.model.transformer.h[0].mlp.act(torch.ones(1, requires_grad=True))
    assert "SigmoidGelu" in found.grad_fn.name()
