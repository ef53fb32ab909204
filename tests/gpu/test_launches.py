"""The host's share of a step and of a round: kernel launches, waits, and their forecasts."""

from dataclasses import replace

import pytest
import torch

from swarm.averaging.state import layout as buckets
from swarm.averaging.state.drift import Drift
from swarm.config import LoraConfig, PeerConfig
from swarm.data.base.batch import Batch
from swarm.model.compute.split_bf16 import split_parameters
from swarm.model.lora import base_digest, frozen_tensors, merged_tensor
from swarm.peer.join.model_sharing import BaseReader
from swarm.plan import measured
from swarm.plan.friends import home_line
from swarm.plan.needs import costs_of
from swarm.train.checks.device_check import fastest_mode, training_step_on
from swarm.train.held_model import build_held_model
from swarm.train.memory.planner import plan_holding
from tests.gpu.support import BATCH, LLAMA, error, gradient_of, prepared, tiny_run

GPU = torch.device("cuda")


def run_with(base, layers=2):
    run = tiny_run(config={**LLAMA, "num_hidden_layers": layers})
    return replace(run, model=replace(run.model, lora=base and LoraConfig(rank=4, base=base)))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("base", ["bf16", "nf4", None])
def test_a_block_launches_the_kernels_that_the_forecast_counts(meter, base):
    counted = []
    for layers in (2, 3):
        _, inner, _ = prepared(run_with(base, layers), "cuda")
        with meter.measure() as used:
            inner.forward_backward(replace(BATCH, tokens=BATCH.tokens.repeat(1, 2)))
        counted.append(used.launches)
    block = counted[1] - counted[0]
    assert block["_fused_rms_norm"] == block["_fused_rms_norm_backward"] == 2
    assert block["_foreach_copy_"] == (2 if base else 0)
    assert costs_of(run_with(base)).launches[0] == pytest.approx(block.total(), rel=0.15), block


def chats(rows, length):
    """Each 32 tokens have chats of 5, 9 and 16 tokens, and one of 2."""
    row = tuple(one for size in (5, 9, 16, 2) for one in ((0, 1), (-1, size - 1))) * (length // 32)
    return Batch(BATCH.tokens.view(rows, length), (row,) * rows)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "family",
    [
        {"model_type": "gemma3_text", "head_dim": 8, "sliding_window": 8},
        {"model_type": "qwen3_5_text", "head_dim": 16, "layer_types": ["linear_attention", "full_attention"]}
        | {f"linear_{kind}_head_dim": 8 for kind in ("key", "value")},
        {"model_type": "lfm2", "layer_types": ["conv", "full_attention"]},
    ],
    ids=lambda family: family["model_type"],
)
def test_chats_that_are_computed_separately_need_one_wait(meter, family):
    run = tiny_run(lora=True, config=LLAMA | family)
    step = training_step_on(run, GPU, fastest_mode(run, GPU))
    exact = gradient_of(prepared(run, "cpu")[1], chats(2, 32))
    assert error(gradient_of(step, chats(2, 32)), exact) < 0.05
    with meter.measure() as used:
        step.forward_backward(chats(2, 32))
    assert used.waits.total() == 1, used.waits


def test_chats_within_the_window_take_the_launches_of_a_model_without_one(meter):
    launches = []
    for window in (16, 64):
        run = tiny_run(lora=True, config=LLAMA | {"model_type": "mistral", "sliding_window": window})
        step = training_step_on(run, GPU, fastest_mode(run, GPU))
        step.forward_backward(chats(1, 64))  # the first pass also tests the kernels of nf4
        with meter.measure() as used:
            step.forward_backward(chats(1, 64))
        launches.append(used.launches)
    assert launches[0] == launches[1]


def test_losses_follow_those_of_the_cpu():
    losses = {"cuda": [], "cpu": []}
    for device, found in losses.items():
        _, inner, _ = prepared(tiny_run(lora=True, ramp_steps=1), device)
        for _ in range(4):
            found.append(inner.forward_backward(BATCH))
            inner.step(1e-2)
    assert losses["cuda"] == pytest.approx(losses["cpu"], abs=0.005) and losses["cpu"][-1] < losses["cpu"][0] - 0.05


@pytest.mark.parametrize("is_split", [False, True])
@pytest.mark.parametrize("bucket_values, waits", [(buckets.BUCKET_VALUES, 3), (1100, 7)])
def test_a_round_waits_for_each_bucket_and_not_for_each_adapter(meter, monkeypatch, is_split, bucket_values, waits):
    monkeypatch.setattr(buckets, "BUCKET_VALUES", bucket_values)
    held, inner, _ = prepared(run_with("bf16"), "cuda")
    split_parameters(inner.parameters.values() if is_split else [])
    layout = held.layouts[0]
    drift = Drift(layout, inner.parameters)
    change = torch.linspace(-1, 1, layout.numel)
    with meter.measure() as used:
        before = drift.read(0, layout.numel)
        drift.move(before, before + change, change.clone())
        drift.write_pending_updates()
    assert used.waits.total() == waits, used.waits
    torch.testing.assert_close(before, held.states[0].weights, rtol=0, atol=1e-4)
    torch.testing.assert_close(layout.flatten(inner.parameters), before + change, rtol=0, atol=1e-4)


def test_a_full_gpu_still_contributes_to_a_round(meter):
    held, inner, _ = prepared(run_with("bf16"), "cuda")
    with meter.limited(0):
        assert torch.equal(held.layouts[0].flatten(inner.parameters), held.states[0].weights)


@pytest.mark.parametrize("streamed_layers", [0, 2])
def test_nf4_in_the_layout_of_the_kernel_is_sent_hashed_and_merged_as_stored(streamed_layers):
    stored = build_held_model(run_with("nf4")).model
    placed = build_held_model(run_with("nf4"), device=GPU, streamed_layers=streamed_layers).model
    name = "model.layers.1.mlp.up_proj"
    codes = placed.get_submodule(name).base
    sent = BaseReader(lambda fragment: None).read(1, name, codes, slice(3, 99), torch.uint8)
    assert codes.dtype == torch.int8 and sent == stored.get_submodule(name).base[3:99].numpy().tobytes()
    assert base_digest(frozen_tensors(placed)) == base_digest(frozen_tensors(stored))
    assert torch.equal(merged_tensor(placed, f"{name}.weight"), merged_tensor(stored, f"{name}.weight"))


@pytest.mark.parametrize("family, layers, lora", [("llama", 3, True), ("gpt_neox", 1, False), ("gpt2", 2, True)])
def test_one_block_is_timed_in_both_passes(meter, monkeypatch, family, layers, lora):
    monkeypatch.setattr(measured, "TRIALS", 1)
    run = tiny_run(lora=lora, config={**LLAMA, "model_type": family, "num_hidden_layers": layers})
    with meter.measure() as used:
        assert measured.block_seconds(run, fastest_mode(run, GPU), GPU, tokens=50) > 0
    assert used.launches["_scaled_dot_product_flash_attention_for_cpu_backward"] == measured.PASSES_PER_TRIAL


def test_the_forecast_for_this_gpu_follows_the_time_of_a_block(monkeypatch):
    monkeypatch.setattr(measured, "block_seconds", lambda *_, **__: 0.01)
    monkeypatch.setattr(measured, "_product_flops", lambda *_, **__: 1e13)
    run = run_with("bf16", layers=4)
    plan = plan_holding(run, PeerConfig(), device=GPU, statuses={}, peer_id="")
    speed = measured.measure_tokens_per_s([plan], costs_of(run), BATCH, GPU, home_line(1e6))
    assert speed == pytest.approx(BATCH.numel() / 0.04, rel=0.01)
