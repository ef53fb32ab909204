"""Attention text by text is attention under the mask."""

import pytest
import torch

from swarm.model.compute import packed_mask
from swarm.model.compute.packed_mask import PackedMask, without_texts
from swarm.model.compute.segment_attention import attention_inputs, segment_mask
from swarm.model.recompute import recompute_blocks
from tests.unit.model.test_chunked_loss import small

SEGMENTS = (((0, 100), (-20, 50), (70, 200), (-3, 62), (100, 100)), ((1, 511), (0, 1)))
SHORT_AND_FORKED = (
    ((1, 6), (3, 9), (1, 8), (4, 0), (-1, 5), (1, 30), (-4, 20), (1, 25), (10, 0), (-1, 15), (10, 10)),
    ((1, 8),) * 10 + ((20, 48),),
)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("family", ["gpt2", "gpt_neox", "gptj", "llama", "qwen3"])
@pytest.mark.parametrize("attention", ["sdpa", "eager"])
def test_logits_and_gradients_are_the_same(family, attention, monkeypatch):
    calls, attend = [], packed_mask._attend
    monkeypatch.setattr(packed_mask, "_attend", lambda *args: calls.append(1) or attend(*args))
    model, inputs = small(family).double(), attention_inputs(SEGMENTS, dtype=torch.float64)
    model.set_attn_implementation(attention)
    recompute_blocks(model.train(family != "gpt2"))  # which has dropout
    ids, found = torch.randint(1024, (2, 512)), []
    for mask in (inputs["attention_mask"], without_texts(inputs["attention_mask"])):
        logits = model(input_ids=ids, use_cache=False, **inputs | {"attention_mask": mask}).logits
        found.append((logits, torch.autograd.grad(logits.square().mean(), list(model.parameters()))))
    torch.testing.assert_close(*found, atol=1e-5, rtol=1e-5)
    assert bool(calls) == (attention == "sdpa")


def check_without_square_mask(model, segments):
    """The loss and gradients are those under the square mask, which the model does not need."""
    inputs, found = attention_inputs(segments, dtype=model.dtype, device=model.device), []
    ids = torch.randint(1024, inputs["position_ids"].shape).to(model.device)
    for mask in (inputs["attention_mask"], segment_mask(segments, dtype=model.dtype, device=model.device)):
        loss = model(input_ids=ids, labels=ids, use_cache=False, **inputs | {"attention_mask": mask}).loss
        found.append([values.cpu() for values in (loss, *torch.autograd.grad(loss, list(model.parameters())))])
    torch.testing.assert_close(*found, atol=1e-6, rtol=1e-4)
    assert not inputs["attention_mask"].build.cache_info().currsize


@pytest.mark.slow_repeats
@pytest.mark.parametrize("family", ["gpt2", "gpt_neox", "llama", "qwen3"])
@pytest.mark.parametrize("segments", [SEGMENTS, SHORT_AND_FORKED])
def test_no_square_mask_is_built(family, segments, monkeypatch):
    monkeypatch.setattr(packed_mask, "GROUP_TOKENS", 32)
    model = small(family)
    recompute_blocks(model.train(family != "gpt2"))
    check_without_square_mask(model, segments)


def test_other_uses_of_the_mask_see_its_values():
    mask, values = attention_inputs(SEGMENTS, dtype=torch.float32)["attention_mask"], segment_mask(SEGMENTS)
    assert torch.equal(torch.cat([mask, mask])[2:], values) and torch.equal(mask[:, :, :9], values[:, :, :9])
    assert torch.equal(torch.add(values * 0, other=mask), values) and mask.to("cpu") is mask
    assert torch.equal(mask.to(torch.float64), values.double())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "text", [((1, 16),), ((1, 2048),), ((1, 64), (32, 0), (-1, 64)), (*((1, 8),) * 2048, (2**14, 2**14))]
)
def test_a_row_of_32k_tokens_allocates_a_small_part_of_its_square(text):
    row = text * (2**15 // sum(length for _, length in text))
    with torch.profiler.profile(profile_memory=True) as profile:
        assert attention_inputs((row,), dtype=torch.bfloat16)["attention_mask"].shape == (1, 1, 2**15, 2**15)
    allocated = sum(max(0, event.self_cpu_memory_usage) for event in profile.events())
    assert 0 < allocated < 2 * 2**30 / 10


@pytest.mark.parametrize("row", [((2, 128),), ((2, 8),) * 64])
def test_short_rows_and_tiny_texts_keep_the_plain_mask(row):
    assert not isinstance(attention_inputs((row,), dtype=torch.float32)["attention_mask"], PackedMask)
