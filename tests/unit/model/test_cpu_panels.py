"""A frozen base in the layout of the CPU's matrix kernel computes what it does without."""

import copy

import pytest
import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.model.base import cpu_panels, frozen_matrix
from swarm.model.lora import frozen_tensors
from swarm.model.objectives.training_loss import predictions_of
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.planner import plan_holding

pytestmark = pytest.mark.skipif(not cpu_panels.has_panel_kernel(), reason="FBGEMM needs an x86 CPU with AVX2")
CONFIG = {
    "model_type": "phi",  # all of its matrices have a bias
    "num_hidden_layers": 2,
    "hidden_size": 256,
    "intermediate_size": 300,
    "num_attention_heads": 4,
    "vocab_size": 2100,
}


def run_with(**config):
    model = ModelConfig({**CONFIG, **config}, lora=LoraConfig(rank=2, base="bf16"))
    return RunConfig("test", model, DataConfig(stdlib=True), fragments=2, train=TrainConfig(sequence_length=16))


def plan(run, **config):
    return plan_holding(run, PeerConfig(**config), device=CPU, statuses={}, peer_id="")


@pytest.mark.slow
def test_loss_gradients_and_logits_stay_and_the_plan_counts_the_panels():
    run = run_with()
    plain, planned = build_held_model(run).model, plan(run)
    for name, parameter in plain.named_parameters():
        if name.endswith(("lora_b", "bias")):
            parameter.data.normal_(std=0.05)
    fast = copy.deepcopy(plain)
    planned.planner.memory_mode.prepare_model(fast)
    weights = sum(tensor.numel() for _, tensor in frozen_tensors(fast) if cpu_panels.panels_of(tensor))
    assert weights == 256 * (2 * (4 * 256 + 2 * 300) + 2100) and len(cpu_panels.panels_of(fast.lm_head.weight)) == 2
    assert [row.num_bytes for row in planned.memory_plan.rows if "arranged" in row.what] == [4 * weights]

    batch, found = Batch(torch.randint(2100, (2, 16))), []
    for model in (plain, fast):
        loss = predictions_of(model, batch).cross_entropy()
        gradients = torch.autograd.grad(loss, [one for one in model.parameters() if one.requires_grad])
        found.append((loss, gradients, model(input_ids=batch.tokens).logits))
    torch.testing.assert_close(*found, atol=5e-6, rtol=1e-4)


@pytest.mark.slow
def test_panels_are_only_for_a_whole_model_with_memory_to_spare():
    run = run_with(intermediate_size=2**16)
    roomy = plan(run).planner
    assert roomy.memory_mode.has_panels
    tight = plan(run, max_memory=roomy.memory_of(range(2), 1).main_bytes - 1).planner
    assert tight.memory_mode == roomy.with_mode(has_panels=False).memory_mode
    for config in ({"fragments": "0:1"}, {"compile": True}):
        assert not plan(run, **config).planner.memory_mode.has_panels


@pytest.mark.parametrize("value, is_exact", [(0.5, True), (1e-9, True), (0.1, False), (1e5, False), (torch.nan, False)])
@pytest.mark.parametrize("position", [(0, 0), (200, 3), (-1, -1)])
def test_values_that_float16_would_change_get_no_panels(value, is_exact, position):
    values = torch.ones(256, 600)
    assert 2 * cpu_panels.CHECKED_VALUES < values.numel()
    values[position] = value
    cpu_panels.add_panels(values, 100)
    assert len(cpu_panels.panels_of(values)) == 3 * is_exact


@pytest.mark.parametrize("shape", [(0,), (), (1,), (2, 3)])
def test_panels_accept_inputs_of_any_shape(shape):
    values, inputs = torch.randn(256, 256).bfloat16(), torch.randn(*shape, 256)
    cpu_panels.add_panels(values)
    found = frozen_matrix.product(inputs, frozen_matrix.plain_matrix(values))
    torch.testing.assert_close(found, inputs @ values.float().T, atol=1e-4, rtol=1e-4)


def test_panels_of_an_nf4_matrix_add_little_to_its_quantization_error():
    weight, inputs = 0.02 * torch.randn(256, 320), torch.randn(8, 320)
    matrix = frozen_matrix.freeze_matrix(weight, "nf4")
    exact = frozen_matrix.product(inputs, matrix)
    cpu_panels.add_decoded_panels(matrix.values, frozen_matrix.values_of(matrix, torch.float32))
    assert 0 < (frozen_matrix.product(inputs, matrix) - exact).norm() < (inputs @ weight.T - exact).norm() / 100
