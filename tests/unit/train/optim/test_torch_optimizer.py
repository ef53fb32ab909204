"""Optimizers of torch's kind as inner optimizers: their steps, their saved state, and their memory."""

import copy

import pytest
import torch

from swarm.config import DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig, plugins
from swarm.errors import ConfigError
from swarm.train.memory.memory_modes import memory_modes
from swarm.train.memory.offload_modes import can_offload
from swarm.train.optim.fragment_optimizer import FragmentOptimizer
from swarm.train.optim.torch_optimizer import state_bytes
from tests.plugins import installed_plugins

NAMES = [name for name, entry in plugins.built_in("optimizer").items() if entry.module == "torch.optim"]
OPTIONS = {"sgd": {"momentum": 0.9, "dampening": 0.5}, "lion": {"betas": [0.8, 0.9]}}


@pytest.fixture(autouse=True, scope="module")
def _lion():
    with installed_plugins():
        yield


def config(name, **changes):
    return TrainConfig(optimizer=name, ramp_steps=1, clip_norm=0.0, learning_rate=0.01, **changes)


def test_every_optimizer_of_torch_has_a_name_unless_it_needs_a_closure_or_sparse_gradients():
    classes = {name for name, one in vars(torch.optim).items() if isinstance(one, type)} - {"Optimizer"}
    assert {name for name in classes if name.lower() not in plugins.built_in("optimizer")} == {"LBFGS", "SparseAdam"}
    assert TrainConfig(optimizer="RMSprop").optimizer_spec.torch_class is torch.optim.RMSprop


@pytest.mark.parametrize("name", [*NAMES, "lion"])
def test_steps_equal_those_of_a_plain_loop_also_after_a_resume(name):
    torch.manual_seed(0)
    train = config(name, optimizer_options=OPTIONS.get(name, {}))
    weights = [torch.nn.Parameter(torch.randn(6, 4)), torch.nn.Parameter(torch.randn(4))]
    plain = copy.deepcopy(weights)
    groups = [{"params": plain[:1], "weight_decay": train.weight_decay}, {"params": plain[1:], "weight_decay": 0.0}]
    reference = train.optimizer_spec.torch_class(groups, lr=0.01, **train.optimizer_options)
    optimizer = FragmentOptimizer(weights, train)
    optimizer.state()  # a state that is looked at, but not restored, must leave no trace
    for step in range(6):
        if step == 3:
            saved = [tensor.clone() for tensor in optimizer.state()]
            optimizer = FragmentOptimizer(weights, train)
            for tensor, values in zip(optimizer.state(), saved, strict=True):
                assert (tensor.shape, tensor.dtype) == (values.shape, values.dtype)
                tensor.copy_(values)
        for one, other in zip(weights, plain, strict=True):
            other.grad = torch.randn_like(other)
            one.grad = other.grad.clone()
        optimizer.step(0.01)
        reference.step()
    assert all(map(torch.equal, weights, plain, strict=True))


@pytest.mark.parametrize(
    ("name", "options", "bytes_per_value"),
    [
        ("sgd", {}, 0),
        ("sgd", {"momentum": 0.9}, 4),
        ("adam", {"amsgrad": True}, 12),
        ("lion", {}, 4),
        ("adafactor", {}, 0),
    ],
)
def test_the_state_of_a_large_matrix_is_measured(name, options, bytes_per_value):
    measured = state_bytes((50_000, 4096), config(name, optimizer_options=options))
    assert measured / (50_000 * 4096) == pytest.approx(bytes_per_value, abs=0.1)


@pytest.mark.parametrize("lora", [None, LoraConfig()])
def test_only_memory_modes_with_fp32_state_and_trained_weights_are_planned(lora):
    run = RunConfig("a", ModelConfig(source="some/model", lora=lora), DataConfig(stdlib=True), train=config("sgd"))

    def modes(**options):
        found = {"round_bytes": 1, "problem": lambda *_, **__: "", "fast_bf16": True}
        return list(memory_modes(run, PeerConfig(**options), torch.device("cpu"), **found))

    assert {(mode.optimizer_bits, mode.splits_weights, mode.may_use_eight_bits) for mode in modes()} == {
        (32, False, False)
    }
    assert not can_offload(run)
    for options in [{"optimizer_bits": "8"}, {"optimizer_bits": "0"}, *([] if lora else [{"weights": "bf16"}])]:
        with pytest.raises(ConfigError, match="its optimizer sgd keeps"):
            modes(**options)
