"""Prefix trees on a GPU."""

import pytest
import torch

from swarm.data.base.batch import Batch
from swarm.model.compute import tree_attention
from swarm.model.objectives.training_loss import predictions_of
from tests.unit.model.compute.test_compact_rows import CHATS, small


@pytest.mark.parametrize("fewest_in_a_block", [3, 512])
def test_the_loss_and_gradients_are_those_of_a_cpu_and_the_host_never_waits(meter, monkeypatch, fewest_in_a_block):
    monkeypatch.setattr(tree_attention, "GPU_MEAN_TEXT", fewest_in_a_block)
    found = []
    for device in ("cpu", "cuda"):
        model = small("llama", vocab_size=1024, num_hidden_layers=1).to(device)
        with meter.measure() as used:
            loss = predictions_of(model, Batch(*CHATS)).cross_entropy()
            gradients = torch.autograd.grad(loss, list(model.parameters()))
        found.append([values.cpu() for values in (loss, *gradients)])
    assert used.launches and not used.waits
    torch.testing.assert_close(*found, atol=1e-5, rtol=1e-5)
