"""The first batch shows other targets only if nothing else can have changed its loss."""

import copy
import pickle

import pytest
import torch
from torch import nn

from swarm.api.loop.data_evidence import FirstBatch, are_larger

INPUTS = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))


def plain(model, inputs, targets):
    return (model(inputs) - targets).square().mean()


def with_derivative(model, inputs, targets):
    outputs = model(inputs.requires_grad_())
    (slope,) = torch.autograd.grad(outputs.sum(), inputs, create_graph=True)
    return (outputs + slope - targets).square().mean()


def with_two_passes(model, inputs, targets):
    return (model(inputs) - model(-inputs).detach() - targets).square().mean()


def with_sampling(model, inputs, targets):
    return (model(inputs) - torch.randn_like(targets)).square().mean()


def with_vmap(model, inputs, targets):
    return (torch.vmap(model)(inputs) - targets).square().mean()


def first_batch(loss, targets, earlier, seed):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(4, 4), nn.Tanh())
    hook = FirstBatch(model, earlier)
    pickle.dumps(copy.deepcopy(model))
    loss(model, INPUTS.clone(), targets).backward()
    hook.close()
    return hook


@pytest.mark.parametrize("loss", [plain, with_derivative, with_two_passes, with_sampling, with_vmap])
def test_other_weights_are_not_taken_for_other_targets(loss):
    noted = first_batch(loss, INPUTS, {}, seed=0).noted
    noted = noted if "gradient" in noted else {}
    verdicts = [first_batch(loss, targets, noted, seed=1).has_same_targets() for targets in (INPUTS, INPUTS.flip(0))]
    assert verdicts == ([True, False] if loss is plain else [None, None])


def test_gradients_are_larger_only_beyond_their_earlier_range():
    steady = (0.1 * torch.randn(400, generator=torch.Generator().manual_seed(0))).exp()
    falling, by_chapter = steady * torch.logspace(2, 0, 400), steady * (1 + torch.arange(400) // 20 % 2)
    doubled = torch.full((3,), 2.0)
    assert are_larger(doubled, steady) and not are_larger(steady[:3], steady)
    assert are_larger(20 * doubled, falling), "the first steps of a run do not count"
    assert not are_larger(doubled, by_chapter) and not are_larger(doubled, steady[:20])
