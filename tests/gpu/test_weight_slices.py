"""Weights that are loaded in slices, or read layer by layer, reach the device without a whole copy."""

import pytest
import torch

from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.model.objectives.training_loss import predictions_of
from swarm.model.tensors import named_tensors
from swarm.model.weights import initial_weights
from swarm.train.held_model import build_held_model
from swarm.train.state_weights import state_reader
from tests.gpu.support import BATCH, tiny_run


@pytest.mark.parametrize("small_values", [0, 10**9])
def test_split_weights_are_built_on_the_device(meter, monkeypatch, small_values):
    monkeypatch.setattr(initial_weights, "SMALL_MODEL_VALUES", small_values)
    held = build_held_model(tiny_run(), device=torch.device("cuda"), splits_weights=True)
    wanted = build_held_model(tiny_run(), splits_weights=True)
    assert not any(tensor.is_cpu for _, tensor in named_tensors(held.model))
    for one, other in zip(held.model.parameters(), wanted.model.parameters(), strict=True):
        assert one.rest.device == one.device and one.cpu().equal(other) and one.rest.cpu().equal(other.rest)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_weights_in_main_memory_are_validated_on_the_device(meter, dtype):
    held = build_held_model(tiny_run())
    read = state_reader(held.layouts, held.states.values())
    model = LayerwiseModel(tiny_run(), dict(named_tensors(held.model)), read, torch.device("cuda"), dtype)
    found = model.predict([*BATCH.split(1)], 1024, lambda: None).log_probs
    torch.testing.assert_close(found, predictions_of(held.model, BATCH).log_probs(), atol=0.02, rtol=0)
    wanted = held.model(BATCH.tokens[:1]).logits[0, -1]
    torch.testing.assert_close(model.next_logits(BATCH.tokens[0].tolist()), wanted, atol=0.02, rtol=0)
