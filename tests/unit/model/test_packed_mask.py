"""Attention text by text is attention under the mask."""

import pytest
import torch

from swarm.model.compute import packed_mask
from swarm.model.compute.packed_mask import PackedMask, without_texts
from swarm.model.compute.segment_attention import attention_inputs
from swarm.model.recompute import recompute_blocks
from tests.unit.model.test_chunked_loss import small

SEGMENTS = (((0, 100), (-20, 50), (70, 200), (-3, 62), (100, 100)), ((1, 511), (0, 1)))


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


@pytest.mark.parametrize("row", [((2, 128),), ((2, 8),) * 64])
def test_short_rows_and_tiny_texts_keep_the_plain_mask(row):
    assert not isinstance(attention_inputs((row,), dtype=torch.float32)["attention_mask"], PackedMask)
