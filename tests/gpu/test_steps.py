"""Inner steps on a GPU: precision, host waits, and what happens when memory runs out."""

import dataclasses

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.host.hardware.device import limit_device_memory
from swarm.model.compute import loss_scale
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.graph_store import GraphBudget
from swarm.testing.gpu import kernels
from swarm.train.memory.memory_modes import NextMode
from tests.gpu.support import BATCH, LLAMA, check_second_moment_floor, error, flat, gradient_of, prepared, tiny_run
from tests.seeds import slow
from tests.unit.model.parts_support import COMMON_FAMILIES


def exact_gradient(run):
    return gradient_of(prepared(run, "cpu")[1])


@pytest.mark.parametrize(
    "capability, lora, description, bound",
    [
        (8, True, "fp32 adapters on bfloat16, 32-bit moments", 0.03),
        slow(8, False, "fp32 weights, 32-bit moments, products in bfloat16", 0.02),
        (7, False, "fp32 weights, 32-bit moments, products in float16 with loss scaling", 0.003),
        slow(7, True, "fp32 weights, 32-bit moments, products in float16 with loss scaling", 0.003),
        slow(6, False, "fp32 weights, 32-bit moments", 1e-5),
    ],
)
def test_each_generation_of_cards_gets_its_fastest_precision(meter, capability, lora, description, bound):
    meter.capability, run = capability, tiny_run(lora=lora)
    _, inner, mode = prepared(run, "cuda")
    gradient = gradient_of(inner)
    assert mode.description == description and gradient.dtype == torch.float32
    assert error(gradient, exact_gradient(run)) < bound


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "capability, options, segments",
    [
        (8, {"lora": True}, (((1, 20), (1, 12)),) * 2),
        (7, {"embedding_epsilon": 1.0}, None),
        slow(8, {"lora": True}, None),
        slow(8, {"optimizer": "muon"}, (((4, 20), (4, 12)),) * 2),
    ],
)
def test_a_step_waits_for_the_gpu_once(meter, capability, options, segments):
    meter.capability = capability
    _, inner, _ = prepared(tiny_run(**options), "cuda")
    for _ in range(2):  # the first step copies tables to the device
        with meter.measure() as used:
            inner.forward_backward(Batch(BATCH.tokens, segments))
            assert inner.step(1e-3)
    assert used.waits.total() == 1, used.waits


@pytest.mark.parametrize("capability", [7, slow(6), slow(8)])
def test_grouped_attention_is_fused_on_each_generation_of_cards(meter, capability):
    meter.capability = capability
    _, inner, _ = prepared(tiny_run(), "cuda")
    with meter.measure() as used:
        inner.forward_backward(BATCH)
    assert used.launches[kernels.ATTENTION] == LLAMA["num_hidden_layers"]


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("family", sorted(COMMON_FAMILIES))
def test_each_family_gives_the_gradient_of_the_cpu(meter, family):
    meter.capability = 6
    sizes = {"rotary_dim": 4} if family == "gptj" else {"pad_token_id": 0}
    config = {**LLAMA, "model_type": family, "num_key_value_heads": 4, **sizes}
    gradients = []
    for device in ("cuda", "cpu"):
        held, inner, _ = prepared(tiny_run(config=config), device)
        held.model.eval().base_model.training = True  # no dropout in the blocks
        torch.manual_seed(0)
        gradients.append(gradient_of(inner))
    assert error(*gradients) < 1e-4


@pytest.mark.slow
def test_an_overflow_repeats_the_pass_with_a_smaller_scale(meter, monkeypatch):
    meter.capability = 7
    monkeypatch.setattr(loss_scale, "MAX_SCALE", 2.0**30)
    _, inner, _ = prepared(tiny_run(), "cuda", pytest.fail)
    assert error(gradient_of(inner), exact_gradient(tiny_run())) < 0.003 and inner.step(1e-3)
    assert 1 < inner.compute.precision.scale < 2.0**30


@pytest.mark.slow
def test_a_model_that_overflows_in_the_forward_pass_continues_in_fp32(meter):
    meter.capability, said = 7, []
    held, inner, _ = prepared(tiny_run(), "cuda", said.append)
    held.model.model.layers[0].mlp.down_proj.weight.data.mul_(1e8)
    for _ in range(2):
        assert gradient_of(inner).isfinite().all()
    assert len(said) == 1 and "continuing in fp32" in said[0]


@pytest.mark.slow
def test_a_gradient_that_is_never_finite_skips_the_step_and_keeps_the_scale(meter):
    meter.capability = 7
    held, inner, _ = prepared(tiny_run(), "cuda")
    held.model.model.norm.weight.data.fill_(torch.nan)
    inner.forward_backward(BATCH)
    assert (
        not inner.step(1e-3)
        and inner.compute.precision.is_scaled
        and inner.compute.precision.scale == loss_scale.MAX_SCALE
    )


@pytest.mark.slow
@pytest.mark.parametrize("capability, lora, bound", [(7, False, 0.003), (8, True, 0.03)])
def test_stages_give_the_gradient_of_the_cpu(meter, monkeypatch, capability, lora, bound):
    meter.capability, run = capability, tiny_run(lora=lora)
    monkeypatch.setattr(loss_scale, "MAX_SCALE", 2.0**24)
    held, inner, _ = prepared(run, "cuda")
    compute = StageCompute(held.stage, dict(enumerate(held.fragments)), inner.parameters, spans=inner.compute)
    hidden = compute.forward(0, BATCH.tokens, start=0, end=1, tokens=BATCH.numel())
    compute.backward(0, compute.loss(1, hidden.cpu(), BATCH.tokens, start=1, end=2)[1].cpu())
    found = {}
    for index in (0, 1):
        compute.gradients.accumulate(index)
        found |= compute.gradients.take(index)[0]
    assert error(flat(found[name] for name in inner.parameters), exact_gradient(run)) < bound


@pytest.mark.slow
@pytest.mark.parametrize("capability, bound", [(7, 0.003), (8, 0.03)])
def test_stages_compute_a_packed_row_as_a_tree(meter, capability, bound):
    meter.capability, run = capability, tiny_run(lora=True)
    ids, segments = BATCH.tokens[:1, :16].repeat(1, 2), (((0, 16), (0, 10), (6, 6)),)
    held, inner, _ = prepared(run, "cuda")
    fragments, found = dict(enumerate(held.fragments)), {}
    compute = StageCompute(held.stage, fragments, inner.parameters, spans=inner.compute, uses_trees=True)
    hidden = compute.forward(0, ids, start=0, end=1, tokens=32, segments=segments, ids=ids).cpu()
    assert not hidden[0, -6:].any()
    compute.backward(0, compute.loss(1, hidden, ids, start=1, end=2, segments=segments)[1].cpu())
    for index in (0, 1):
        compute.gradients.accumulate(index)
        found |= compute.gradients.take(index)[0]
    exact = gradient_of(prepared(run, "cpu")[1], Batch(ids, segments))
    assert error(flat(found[name] for name in inner.parameters), exact) < bound


@pytest.mark.slow
def test_evicted_microbatches_take_no_memory_on_the_gpu(meter):
    held, inner, _ = prepared(tiny_run(), "cuda")
    compute = StageCompute(held.stage, dict(enumerate(held.fragments)), inner.parameters, spans=inner.compute)
    compute.graphs.budget = GraphBudget(1, BATCH.numel(), 0)

    def peak_bytes(in_flight):
        with meter.measure() as used:
            for key in range(in_flight):
                hidden = compute.forward(key, BATCH.tokens, start=0, end=1, tokens=BATCH.numel()).cpu()
            for key in range(in_flight):
                compute.backward(key, hidden)
            for key in range(in_flight):
                compute.gradients.accumulate(key)
        assert compute.gradients.take(0)[1] == in_flight * BATCH.numel()
        return used.peak_bytes

    assert peak_bytes(3) == peak_bytes(12)


@pytest.mark.nightly
def test_running_out_of_memory_leads_to_the_next_mode_with_the_same_gradient(meter):
    said, batch = [], Batch(BATCH.tokens.repeat(1, 4))
    held, inner, mode = prepared(tiny_run(lora=True, config={**LLAMA, "num_hidden_layers": 8}), "cuda", said.append)
    inner.compute.oom_splitter.next_mode = NextMode(mode, lambda: held.model, inner.fragments)
    exact = gradient_of(inner, batch)
    with meter.measure() as one_sequence:
        gradient_of(inner, batch.split(1)[0])
    with meter.limited(int(0.9 * (one_sequence.peak_bytes - meter.allocated_bytes))):
        assert error(gradient_of(inner, batch), exact) < 0.01
    assert [text.partition("continuing with ")[2] for text in said] == [
        "1 of a microbatch's sequences at once",
        "activation recomputation",
    ]
    with meter.limited(0), pytest.raises(torch.OutOfMemoryError):
        inner.forward_backward(batch)


@pytest.mark.slow
def test_the_last_mode_has_8_bit_moments(meter):
    said = []
    held, inner, mode = prepared(tiny_run(config={**LLAMA, "hidden_size": 128}), "cuda", said.append)
    inner.compute.oom_splitter.next_mode = NextMode(
        dataclasses.replace(mode, recompute=True), lambda: held.model, inner.fragments
    )
    row = BATCH.split(1)[0]
    inner.forward_backward(row)
    inner.step(1e-3)
    inner.fragments.zero_grad()
    with meter.measure() as needed:
        inner.forward_backward(row)
    inner.fragments.zero_grad()
    with meter.limited(int(0.9 * (needed.peak_bytes - meter.allocated_bytes))):
        inner.forward_backward(row)
    assert inner.step(1e-3) and said == ["out of memory: continuing with 8-bit moments"]


def test_max_memory_is_enforced_by_the_allocator(meter):
    limit_device_memory(torch.device("cuda"), meter.allocated_bytes + 10_000)
    torch.ones(1000, device="cuda")
    with pytest.raises(torch.OutOfMemoryError):
        torch.ones(3000, device="cuda")


def test_8_bit_second_moments_have_the_floor_of_the_cpu():
    check_second_moment_floor("cuda")
