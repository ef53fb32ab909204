"""Muon: what its iterations make of a matrix, how long its steps are, in every precision."""

from dataclasses import replace

import pytest
import torch

from swarm.config import DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.model.compute import split_bf16
from swarm.model.fragments import cut
from swarm.model.model_builder import build_model
from swarm.train.optim.adamw import RAMP_STEPS
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.optim.muon import Muon, orthogonal

TRAIN = TrainConfig(learning_rate=0.01, weight_decay=0.1, optimizer="muon")


def drawn(*shape: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("shape", [(48, 48), (30, 120), (120, 30), (1, 64)])
@pytest.mark.parametrize("scale", [1e-30, 1e-12, 1.0, 1e6, 1e30])
def test_all_directions_become_equally_long_and_none_turns(shape: tuple[int, int], scale: float) -> None:
    matrix = drawn(*shape)
    left, sizes, right = torch.linalg.svd(matrix, full_matrices=False)
    seen = left.T @ orthogonal(matrix * scale) @ right.T
    clear = sizes > 0.05 * sizes.max()  # five iterations cannot lift what is nearly nothing
    assert clear.sum() > 0.9 * len(sizes)
    lengths = seen.diagonal()[clear]
    assert 0.6 < lengths.min() and lengths.max() < 1.3
    assert (seen - torch.diag(seen.diagonal())).abs().max() < 1e-3


def test_zero_gradient_gives_zero_update() -> None:
    assert not orthogonal(torch.zeros(8, 16)).any()


@pytest.mark.parametrize("shape", [(64, 64), (64, 256), (256, 64)])
def test_a_step_moves_weights_as_far_as_adamw_does(shape: tuple[int, int]) -> None:
    """0.2 learning rates each, in the root of the mean square; so both take the same learning rate."""
    parameter = torch.nn.Parameter(torch.zeros(shape))
    Muon([parameter], replace(TRAIN, weight_decay=0.0), bits=32).step([drawn(*shape)], 0.01)
    assert 0.7 < parameter.detach().square().mean().sqrt() / (0.2 * 0.01) < 1.2


@pytest.mark.parametrize("momentum, direction", [(0.5, 1), (0.95, -1)])
def test_a_lower_momentum_follows_a_reversed_gradient_sooner(momentum: float, direction: int) -> None:
    parameter = torch.nn.Parameter(torch.zeros(8, 8))
    muon = Muon([parameter], replace(TRAIN, muon_momentum=momentum), bits=32)
    muon.step([3 * torch.eye(8)], 0.0)
    muon.step([-torch.eye(8)], 0.01)
    assert parameter.trace().sign() == direction


@pytest.mark.parametrize("bits", [8, 32])
def test_the_vector_rate_applies_only_to_vectors(bits: int) -> None:
    parameters = [torch.nn.Parameter(torch.zeros(shape)) for shape in ((8,), (8, 8))]
    optimizer = FragmentOptimizer(parameters, replace(TRAIN, vector_rate=0.25, ramp_steps=1), bits=bits)
    for parameter in parameters:
        parameter.grad = torch.ones_like(parameter)
    optimizer.step(0.01)
    assert [parameter.mean().item() for parameter in parameters] == pytest.approx([-0.0025, -0.01], rel=0.01)


def test_weights_decay_and_momentum_goes_on() -> None:
    parameter, gradient = torch.nn.Parameter(torch.ones(8, 8)), drawn(8, 8)
    muon = Muon([parameter], TRAIN, bits=32)
    muon.step([torch.zeros(8, 8)], 0.01)
    assert torch.allclose(parameter, torch.full((8, 8), 1 - 0.01 * 0.1))
    muon.step([gradient], 0.01)
    before = parameter.detach().clone()
    muon.step([torch.zeros(8, 8)], 0.01)
    moved = before * (1 - 0.01 * 0.1) - parameter.detach()
    assert torch.nn.functional.cosine_similarity(moved.view(-1), orthogonal(gradient).view(-1), dim=0) > 0.99


@pytest.mark.nightly
@pytest.mark.parametrize("bits", [8, 32])
def test_a_matrix_whose_gradients_have_ended_comes_to_rest(bits: int) -> None:
    """An expert that no token goes to any more: its momentum fades through all that fp32 can hold."""
    parameter = torch.nn.Parameter(torch.zeros(8, 16))
    muon = Muon([parameter], replace(TRAIN, weight_decay=0.0), bits=bits)
    muon.step([drawn(8, 16)], 0.01)
    for _ in range(700):
        muon.step([torch.zeros(8, 16)], 0.01)
    rested = parameter.detach().clone()
    for _ in range(1500):
        muon.step([torch.zeros(8, 16)], 0.01)
    assert rested.isfinite().all() and rested.any()
    assert torch.allclose(parameter, rested, atol=1e-5)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("bits", "halved", "limit"), [(8, False, 0.02), (32, True, 0.02), (8, True, 0.02)])
def test_rounded_steps_go_where_exact_ones_go(bits: int, halved: bool, limit: float) -> None:
    ours, theirs = ([torch.nn.Parameter(drawn(240, 200) * 0.1), torch.nn.Parameter(torch.zeros(64))] for _ in range(2))
    began = theirs[0].detach().clone()
    if halved:
        split_bf16.split_parameters(ours)
    both = [
        FragmentOptimizer(own, TRAIN, bits=count, hidden=[True, False]) for count, own in ((bits, ours), (32, theirs))
    ]
    for number in range(20):
        for optimizer in both:
            optimizer.set_gradients([drawn(240, 200, seed=number), drawn(64, seed=number)])
            optimizer.clip()
            optimizer.step(0.01)
    mine, exact = split_bf16.read_fp32(ours[0], 0, 48_000).view(240, 200), theirs[0].detach()
    assert (mine - exact).norm() < limit * (exact - began).norm()


def test_only_matrices_within_blocks_have_it_and_only_where_the_run_says_so() -> None:
    gptj = {
        "model_type": "gptj",
        "n_layer": 2,
        "n_embd": 64,
        "n_head": 4,
        "rotary_dim": 8,
        "n_positions": 64,
        "vocab_size": 257,
        "bos_token_id": 256,
        "eos_token_id": 256,
    }
    run = RunConfig(name="test", model=ModelConfig(config=gptj), data=DataConfig(stdlib=True), fragments=2)
    names = {
        tensor.name: tensor.is_hidden_matrix for fragment in cut(build_model(run), 2) for tensor in fragment.tensors
    }
    assert names["transformer.h.0.attn.q_proj.weight"] and names["transformer.h.1.mlp.fc_out.weight"]
    others = ["wte.weight", "h.0.ln_1.weight", "h.0.mlp.fc_in.bias"]
    assert not any(names[name] for name in ["lm_head.weight", *(f"transformer.{name}" for name in others)])
    parameters = [torch.nn.Parameter(drawn(16, 16)), torch.nn.Parameter(drawn(16, 16))]
    gradients = [torch.diag(torch.arange(16.0)) for _ in parameters]
    for kind in ("muon", "adamw"):
        before = [parameter.detach().clone() for parameter in parameters]
        optimizer = FragmentOptimizer(parameters, replace(TRAIN, optimizer=kind), hidden=[True, False])
        optimizer.set_gradients([gradient.clone() for gradient in gradients])
        optimizer.step(0.01)
        one, other = (then - now.detach() for then, now in zip(before, parameters, strict=True))
        length = 0.01 / RAMP_STEPS
        assert other.diagonal()[1:].sub(length).abs().max() < 0.3 * length, "AdamW steps are of one length"
        assert (one.diagonal()[1:].sub(length).abs().max() < 0.3 * length) == (kind == "adamw")


@pytest.mark.parametrize("rank", [1, 8, 64])
def test_a_stack_of_wide_matrices_gets_what_each_would_get_as_a_square_one(rank):
    torch.manual_seed(0)
    stack = torch.randn(3, 64, rank) @ torch.randn(3, rank, 256) * torch.tensor([1e-9, 1, 1e6])[:, None, None]
    for matrix, found in zip(stack, orthogonal(stack), strict=True):
        square = orthogonal(torch.cat([matrix, torch.zeros(192, 256)]))[:64]
        assert (found - square).norm() < 0.01 * square.norm()
