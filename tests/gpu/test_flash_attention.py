"""Packed rows in one call of flash attention, and cards or builds without it."""

import pytest
import torch

from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.model.chunked_loss import lm_head_loss, target_states
from swarm.model.compute import packed_mask
from swarm.model.compute.flash_attention import has_varlen_attention
from swarm.model.compute.grouped_attention import fuse_grouped_attention
from swarm.model.recompute import recompute_blocks
from swarm.testing.gpu import kernels
from swarm.train.checks import device_check
from swarm.train.optim.muon import orthogonal
from tests.unit.model.compute.test_compact_rows import small

GPU = torch.device("cuda")
TEXTS = (((0, 20), (1, 10), (-2, 30), (4, 4)), ((0, 7), (0, 57)))
PREFIXED = (((5, 20), (0, 44)), ((0, 7), (0, 57)))
BACKWARD = "_flash_attention_backward"


def gradient_of(model, segments, *, autocast):
    batch = Batch(torch.randint(1024, (2, 64), generator=torch.Generator().manual_seed(0)), segments)
    with torch.autocast("cuda", torch.bfloat16, enabled=autocast):
        loss = lm_head_loss(model, *target_states(model, batch))
    return torch.cat([one.flatten() for one in torch.autograd.grad(loss, list(model.parameters()))])


@pytest.mark.parametrize(
    ("family", "segments", "autocast", "calls"),
    [("llama", TEXTS, True, 1), ("gpt2", TEXTS, True, 1), ("llama", TEXTS, False, 0), ("llama", PREFIXED, True, 0)],
)
def test_causal_texts_in_16_bits_take_one_call_and_match_the_cpu(meter, monkeypatch, family, segments, autocast, calls):
    monkeypatch.setattr(packed_mask, "LONG_ROW", 64)
    model = small(family, vocab_size=1024, num_hidden_layers=1)
    recompute_blocks(model.train(family != "gpt2"))
    exact = gradient_of(model, segments, autocast=False)
    model.to(GPU)
    with meter.measure() as used:
        found = gradient_of(model, segments, autocast=autocast)
    assert used.launches[BACKWARD] == calls and used.launches[f"{kernels.ATTENTION}_backward"] == 1 - calls
    assert not used.waits
    assert (found.cpu() - exact).norm() < 0.03 * exact.norm()


def test_grouped_attention_stays_fused_in_a_build_without_flash_attention(meter, monkeypatch):
    monkeypatch.setattr(torch.backends.cuda, "is_flash_attention_available", lambda: False)
    device_check.set_fast_half_dtype(GPU, torch.bfloat16)
    meter.capability = 7  # the stand-in chooses its kernel by this
    fuse_grouped_attention()
    model = small("llama", vocab_size=1024, num_hidden_layers=1, num_key_value_heads=1).to(GPU)
    with meter.measure() as used:
        gradient_of(model, None, autocast=True)
    assert used.launches[kernels.ATTENTION] == 1 and not has_varlen_attention(GPU)


@pytest.mark.parametrize("fault", ["", "differs", "fails"])
def test_device_check_turns_off_faulty_flash_attention_only(tmp_path, monkeypatch, fault):
    compute = kernels._compute

    def faulty(operator, name, args, options):
        result = compute(operator, name, args, options)
        if name == BACKWARD and fault == "fails":
            raise RuntimeError("no kernel image is available")
        if name == BACKWARD and fault == "differs":
            result[1].mul_(0.5)
        return result

    monkeypatch.setattr(kernels, "_compute", faulty)
    monkeypatch.setattr(device_check, "_problem", lambda *_: "")
    said = []
    device, _, config = device_check.choose_checked_device(PeerConfig(), tmp_path, said.append)
    assert (device.type, config.weights) == ("cuda", "auto")
    assert has_varlen_attention(GPU) == (not fault)
    assert [fault in warning.text for warning in said] == [True] * bool(fault)


def test_muon_uses_float16_on_a_card_without_bfloat16(meter):
    meter.capability = 7
    matrix = 1e-6 * torch.randn(128, 512, generator=torch.Generator().manual_seed(0))
    exact = orthogonal(matrix)
    assert 1e-4 < (orthogonal(matrix.to(GPU)).cpu() - exact).norm() / exact.norm() < 0.01
