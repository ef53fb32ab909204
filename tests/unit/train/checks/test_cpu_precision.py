"""The choice of a CPU's precision. The trials are real, and only their times are injected."""

import pytest
import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.model.compute import packed_mask
from swarm.model.compute.cpu_attention import has_fp32_attention
from swarm.train.checks import cpu_precision
from swarm.train.checks.cpu_precision import BF16, FP32, MIXED, fastest_cpu_precision
from swarm.train.checks.device_check import CHECK_MODEL, fastest_mode, training_step_on
from swarm.train.held_model import CPU
from swarm.train.memory.planner import plan_holding


def run_of(base=None, width=64):
    config = CHECK_MODEL | {"vocab_size": 1024, "num_hidden_layers": 1, "hidden_size": width}
    model = ModelConfig(config=config, lora=base and LoraConfig(base=base))
    return RunConfig("x", model, DataConfig(stdlib=True), fragments=1, train=TrainConfig(sequence_length=128))


@pytest.fixture(autouse=True)
def fast_products(monkeypatch):
    monkeypatch.setattr(cpu_precision, "cpu_bf16_slowdown", lambda: 0.2)
    monkeypatch.setattr(cpu_precision, "SMALLEST_WIDTH", 64)
    monkeypatch.setattr(cpu_precision, "TIMED_TOKENS", 16)
    yield
    cpu_precision._fastest.cache_clear()
    FP32.apply()


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("base", "bf16_s", "mixed_s", "error", "chosen"),
    [
        pytest.param(None, 0.4, 0.5, 0, BF16, id="fast attention"),
        pytest.param(None, 0.7, 0.5, 0, MIXED, id="slow attention"),
        pytest.param("bf16", 1.5, 0.5, 0, MIXED, id="adapters"),
        pytest.param("nf4", 0.4, 0.5, 0, BF16, id="nf4"),
        pytest.param(None, 0.9, 0.9, 0, FP32, id="too little gain"),
        pytest.param(None, 0.4, 0.5, 0.2, FP32, id="wrong gradients"),
    ],
)
def test_plan_has_the_fastest_correct_precision(monkeypatch, base, bf16_s, mixed_s, error, chosen):
    real = cpu_precision._try

    def injected(run, precision):
        gradient = real(run, precision).gradient * (1 + error * (precision != FP32))
        return cpu_precision._TimedStep({FP32: 1.0, BF16: bf16_s, MIXED: mixed_s}[precision], gradient)

    monkeypatch.setattr(cpu_precision, "_try", injected)
    mode = plan_holding(run_of(base), PeerConfig(), device=CPU, statuses={}, peer_id="").planner.memory_mode
    assert ("bfloat16" in mode.description) == (chosen != FP32)
    assert has_fp32_attention() == (chosen == MIXED)


@pytest.mark.parametrize(
    ("run", "weights", "slowdown"),
    [(run_of(width=32), "auto", 0.2), (run_of(), "fp32", 0.2), (run_of("fp32"), "auto", 0.2), (run_of(), "auto", 1)],
)
def test_nothing_is_timed_where_bfloat16_cannot_apply(monkeypatch, run, weights, slowdown):
    monkeypatch.setattr(cpu_precision, "cpu_bf16_slowdown", lambda: slowdown)
    monkeypatch.setattr(cpu_precision, "_try", lambda *_: pytest.fail("timed"))
    assert fastest_cpu_precision(run, weights) == FP32


@pytest.mark.slow_repeats
@pytest.mark.parametrize("base", [None, "bf16"])
@pytest.mark.parametrize(
    "row", [((0, 120), (0, 8)), ((0, 16),) * 8, ((4, 16),) * 8], ids=["square", "tree in blocks", "groups"]
)
def test_attention_in_fp32_works_under_every_kind_of_mask(monkeypatch, base, row):
    monkeypatch.setattr(packed_mask, "GROUP_TOKENS", 32)
    batch = Batch(torch.arange(128)[None], (row,))
    gradients = []
    for precision in (FP32, MIXED):
        precision.apply()
        inner = training_step_on(run_of(base), CPU, fastest_mode(run_of(base), CPU))
        inner.forward_backward(batch)
        gradients.append(torch.cat([one.grad.flatten() for one in inner.parameters.values()]))
    assert 0 < (gradients[1] - gradients[0]).norm() < 0.03 * gradients[0].norm()
