"""Packed rows without a square mask on a GPU."""

import pytest
import torch

from swarm.model.compute import packed_mask
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.recompute import recompute_blocks
from tests.unit.model.compute.test_compact_rows import small
from tests.unit.model.test_packed_mask import SEGMENTS, SHORT_AND_FORKED, check_without_square_mask


@pytest.mark.parametrize(("segments", "mean_text"), [(SEGMENTS, 32), (SEGMENTS, 512), (SHORT_AND_FORKED, 512)])
def test_the_loss_and_gradients_are_those_under_the_square_mask(monkeypatch, segments, mean_text):
    monkeypatch.setattr(packed_mask, "GPU_MEAN_TEXT", mean_text)
    monkeypatch.setattr(packed_mask, "GROUP_TOKENS", 32)
    model = small("llama", vocab_size=1024, num_hidden_layers=1).to("cuda")
    recompute_blocks(model.train())
    check_without_square_mask(model, segments)


def test_groups_work_under_autocast_and_the_host_never_waits(meter, monkeypatch):
    monkeypatch.setattr(packed_mask, "GROUP_TOKENS", 32)
    model = small("llama", vocab_size=1024, num_hidden_layers=1).to("cuda")
    ids = torch.randint(1024, (2, 128)).to("cuda")
    with torch.autocast("cuda", torch.float16):
        with meter.measure() as used:
            inputs = model_inputs(model, SHORT_AND_FORKED)
            grouped = model(input_ids=ids, use_cache=False, **inputs).logits
        inputs["attention_mask"] = packed_mask.without_texts(inputs["attention_mask"])
        square = model(input_ids=ids, use_cache=False, **inputs).logits
    assert used.launches and not used.waits
    torch.testing.assert_close(grouped.cpu(), square.cpu(), atol=2e-3, rtol=2e-3)
