"""The stand-in behaves like a GPU in the ways that other tests rely on."""

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention
from transformers import AutoConfig, AutoModelForCausalLM

from tests.gpu.support import LLAMA, error, flat


def test_values_and_gradients_are_those_of_the_cpu():
    values = torch.randn(4, 8, requires_grad=True)
    moved = values.detach().cuda().requires_grad_()
    for one in (values, moved):
        (one @ one.T).tanh().sum().backward()
    assert moved.grad.is_cuda and torch.equal(moved.grad.cpu(), values.grad)


def test_operands_on_two_devices_are_refused():
    with pytest.raises(RuntimeError, match="same device"):
        torch.ones(2, device="cuda") + torch.ones(2)
    with pytest.raises(TypeError):
        torch.ones(2, device="cuda").numpy()


def test_autocast_follows_the_rules_of_cuda():
    values = torch.ones(2, 2, device="cuda")
    with torch.autocast("cuda", torch.float16):
        assert ((values @ values).dtype, (values @ values).softmax(0).dtype) == (torch.float16, torch.float32)


def test_launches_and_bytes_are_counted(meter):
    values = torch.ones(256, device="cuda")
    with meter.measure() as used:
        (values + values).view(16, 16)
        torch._foreach_mul_([values, values], 2.0)
    assert used.launches == {"add": 1, "_foreach_mul_": 1} and used.traffic["add"] == 3 * 1024 and not used.waits


@pytest.mark.parametrize(
    "work, waits",
    [
        (lambda values: values.sum().item(), 1),
        (lambda values: values.cpu(), 1),
        (lambda values: values[values > 0], 1),
        (lambda values: torch.ones(2).cuda(), 1),
        (lambda values: torch.ones(2).to("cuda", non_blocking=True), 0),
    ],
)
def test_waits_are_counted(meter, work, waits):
    values = torch.ones(4, device="cuda")
    with meter.measure() as used:
        work(values)
    assert used.waits.total() == waits


def test_memory_runs_out_and_comes_back(meter):
    with meter.limited(6000):
        first = torch.ones(1024, device="cuda")
        with pytest.raises(torch.OutOfMemoryError):
            first.clone()
        del first
        assert torch.ones(1024, device="cuda").sum() == 1024


@pytest.mark.parametrize("dtype, keeps_scores", [(torch.bfloat16, False), (torch.float32, True)])
def test_grouped_attention_is_fused_only_by_flash_attention(meter, dtype, keeps_scores):
    query, key = (torch.ones(1, heads, 128, 4, device="cuda", dtype=dtype, requires_grad=True) for heads in (4, 2))
    before = meter.allocated_bytes
    result = scaled_dot_product_attention(query, key, key, is_causal=True, enable_gqa=True)
    assert result.requires_grad and (meter.allocated_bytes - before > 4 * 128 * 128) == keeps_scores


@pytest.mark.slow
@pytest.mark.parametrize(
    "family, options",
    [
        ("qwen3_moe", {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 32}),
        ("lfm2", {"layer_types": ["conv", "full_attention"]}),
    ],
)
def test_experts_and_convolutions_have_the_gradients_of_the_cpu(family, options):
    sizes = {key: value for key, value in LLAMA.items() if key != "model_type"}
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(family, **sizes, **options))
    gradients = []
    for device in ("cpu", "cuda"):
        ids = torch.arange(8, device=device)[None]
        loss = model.to(device)(input_ids=ids, labels=ids, use_cache=False).loss
        gradients.append(flat(torch.autograd.grad(loss, list(model.parameters()))))
    assert error(*gradients) < 1e-4
