"""The remedy of the precision check for a model that is wrong in bfloat16 and right in float16."""

import importlib.util
import math
from dataclasses import replace

import pytest
import torch

from swarm.config import PeerConfig
from swarm.model.compute.fp32_parts import use_fp32_parts
from swarm.model.skeleton import build_skeleton
from swarm.train.checks import precision_check
from swarm.train.checks.precision_check import REPEAT_S
from swarm.train.held_model import slow_attention_note
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.memory.planner import plan_holding
from swarm.train.serving import stage_compute
from tests.gpu.support import LLAMA, tiny_run
from tests.gpu.test_precision_check import (
    AUTOCAST,
    GPU,
    LORA,
    OFFLOADED,
    SPLIT,
    UNSEEN,
    Peer,
    assert_right,
    exact_outcome,
    large_hidden_states,
    large_scores,
)

pytestmark = pytest.mark.slow


@torch.no_grad()
def offset(model):
    """The hidden states have an offset beside which bfloat16 has too few bits, and float16 enough."""
    model.base_model.layers[0].mlp.dense_4h_to_h.bias += 8


@torch.no_grad()
def overflow(model):
    """One unit is so far from active that its input exceeds the range of float16."""
    model.base_model.layers[1].mlp.dense_h_to_4h.bias[0] = -(2**17)


def both(model):
    offset(model)
    overflow(model)


def record_products(model):
    """The type of the first MLP's result, for each time that it is computed."""
    dtypes = []
    model.base_model.layers[0].mlp.act.register_forward_hook(lambda _, __, result: dtypes.append(result.dtype))
    return dtypes


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [LORA, SPLIT, OFFLOADED])
def test_float16_products_come_before_all_of_fp32(mode):
    peer = Peer(mode, offset)
    assert peer.events[0].text.startswith("computing products in float16") and not peer.check.is_model_right
    products = record_products(peer.model)
    assert_right(peer, exact_outcome(mode, offset))
    assert set(products) == {torch.float16}
    peer.wait_and_pass(REPEAT_S)
    assert len(peer.events) == 1


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("share, remedy", [(1.0, "attention (layer 2) in fp32"), (0.0, "products in float16")])
def test_float16_products_replace_many_modules_in_fp32(monkeypatch, share, remedy):
    @torch.no_grad()
    def moderate_scores(model):
        large_scores(model)
        model.base_model.layers[1].attention.query_key_value.bias.view(2, 3, 16)[:, 1, 8:] = 128

    monkeypatch.setattr(precision_check, "FP32_SHARE", share)
    assert remedy in Peer(AUTOCAST, moderate_scores).events[0].text


@pytest.mark.nightly
def test_a_model_that_overflows_in_the_check_computes_in_fp32():
    peer = Peer(LORA, both)
    assert peer.events[0].text.startswith("computing all layers in fp32")
    assert_right(peer, exact_outcome(LORA, both))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("mode", [LORA, SPLIT, OFFLOADED])
def test_a_step_that_overflows_is_repeated_in_fp32(mode):
    peer, warnings = Peer(mode, offset), []
    peer.step.compute.precision._warn = warnings.append
    overflow(peer.model)
    assert_right(peer, exact_outcome(mode, both))
    products = record_products(peer.model)
    peer.wait_and_pass(REPEAT_S)
    products.clear()
    peer.outcome()
    assert set(products) == {torch.float32} and len(warnings) == 1 and "overflows in float16" in warnings[0]


@pytest.mark.nightly
def test_a_later_verdict_does_not_undo_the_fallback_to_fp32():
    peer = Peer(LORA, offset)
    overflow(peer.model)
    peer.outcome()
    precision = peer.step.compute.precision
    precision.use_float16()
    assert not precision.is_enabled


@pytest.mark.nightly
def test_a_repeated_check_leaves_wrong_float16_even_if_bfloat16_has_become_right():
    peer = Peer(LORA, offset)
    peer.model.base_model.layers[0].mlp.dense_4h_to_h.bias.data -= 8
    overflow(peer.model)
    peer.wait_and_pass(REPEAT_S)
    assert peer.events[1].text.startswith("computing all layers in fp32")


@pytest.mark.nightly
def test_a_repeated_check_leaves_float16_if_it_no_longer_suffices():
    peer = Peer(LORA, offset)
    large_hidden_states(peer.model)
    peer.wait_and_pass(REPEAT_S)
    assert peer.events[1].text.startswith("computing all layers in fp32")
    assert_right(peer, exact_outcome(LORA, lambda model: (offset(model), large_hidden_states(model))))


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("request_kind", ["loss", "logits"])
def test_a_stage_repeats_a_score_that_overflows(request_kind):
    def score(peer):
        compute = stage_compute(peer.step)
        if request_kind == "loss":
            return compute.loss(0, UNSEEN.tokens, UNSEEN.tokens, start=0, end=2, keep=False)[0]
        return float(compute.logits(UNSEEN.tokens, start=0, end=2, positions=4).logsumexp(-1).mean())

    peer = Peer(SPLIT, offset)
    overflow(peer.model)
    assert score(peer) == pytest.approx(score(Peer(MemoryMode(), both, device=torch.device("cpu"))), rel=1e-3)


@torch.no_grad()
def test_a_model_that_is_measured_repeats_what_overflows_and_generates_in_fp32():
    peer = Peer(LORA, offset)
    use_fp32_parts(peer.model, {})
    peer.check.widen(peer.model)
    products = record_products(peer.model)
    for use_cache in (False, True):
        peer.model(input_ids=UNSEEN.tokens.to(GPU), use_cache=use_cache)
    overflow(peer.model)
    assert math.isfinite(peer.model(input_ids=UNSEEN.tokens.to(GPU), use_cache=False).logits.sum())
    assert products == [torch.float16, torch.float32, torch.float16, torch.float32]


@pytest.mark.nightly
@pytest.mark.parametrize("has_room, passes", [(True, 1), (False, 2)])
def test_layers_are_recomputed_only_without_room(has_room, passes):
    peer = Peer(LORA, offset, has_room_for_float16=has_room)
    peer.outcome()  # it finds the loss scale
    products = record_products(peer.model)
    assert_right(peer, exact_outcome(LORA, offset))
    assert len(products) == passes


def test_a_plan_that_fills_the_gpu_has_no_room_for_float16():
    run = tiny_run(lora=True, config=LLAMA | {"num_hidden_layers": 16})
    plan = plan_holding(run, PeerConfig(), device=GPU, statuses={}, peer_id="")
    full = replace(plan, planner=replace(plan.planner, gpu_bytes=plan.needed.gpu_bytes))
    assert plan.has_room_for_float16 and not full.has_room_for_float16


def test_the_package_for_linear_attention_is_named_where_it_would_help(monkeypatch):
    hybrid = {"model_type": "qwen3_5_text", "layer_types": ["linear_attention", "full_attention"]}
    model, llama = (build_skeleton(tiny_run(config=LLAMA | changes)) for changes in (hybrid, {}))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: None)
    assert "flash-linear-attention" in slow_attention_note(model, GPU)
    assert not slow_attention_note(llama, GPU) and not slow_attention_note(model, torch.device("cpu"))
    monkeypatch.setattr(importlib.util, "find_spec", lambda name: object())
    assert not slow_attention_note(model, GPU)
