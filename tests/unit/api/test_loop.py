"""The parts of swarm.Optimizer that need no network: shared tensors and the run's settings."""

import copy
import dataclasses
import hashlib
import json
from pathlib import Path

import pytest
import torch
from torch import nn

import swarm
from swarm.api.loop.frozen_sample import FrozenSample
from swarm.api.loop.loop_run import check_same_model, draft_run
from swarm.api.loop.messages import Messages
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.api.loop.weight_copies import WeightCopies
from swarm.averaging.state import outer_step, policy, result_size
from swarm.averaging.state.layout import fragment_layout
from swarm.config import AccessConfig, canonical_json, load_run, run_from_json
from swarm.errors import ConfigError
from swarm.events import Check
from swarm.network.wire.keys import Keypair
from tests.plugins import installed_plugins

ROOT = Path(__file__).parents[3]


def cnn(width=4):
    return nn.Sequential(nn.Conv2d(2, width, 3), nn.BatchNorm2d(width), nn.Flatten(), nn.Linear(width * 4, 3))


def shared(model):
    return SharedTensors(model, torch.optim.SGD(model.parameters(), 0.1))


def run_of(model, **averaging):
    return draft_run(shared(model), name=None, steps=1000, round_steps=None, private=True, **averaging)


@pytest.mark.parametrize("layout", [torch.contiguous_format, torch.channels_last])
def test_states_carry_parameters_and_buffers_to_a_model_of_any_memory_format(layout):
    source, target = cnn(), cnn().to(memory_format=layout)
    source(torch.randn(8, 2, 4, 4))
    shared(target).load(shared(source).initial_states().values())
    for name, tensor in target.state_dict().items():
        if tensor.is_floating_point():
            torch.testing.assert_close(tensor, source.state_dict()[name])
    assert target[1].num_batches_tracked == 0 and target[0].weight.is_contiguous(memory_format=layout)


def test_a_round_cannot_make_a_variance_negative_and_reaches_a_replaced_buffer():
    model = cnn()
    tensors = shared(model)
    model[1].running_var = torch.full((4,), 0.25)
    tensors.read_model()
    tensors.parameters["1.running_var"].sub_(0.75)
    tensors.write_model()
    assert model[1].running_var.tolist() == [0.0625] * 4


def test_master_weights_move_with_a_round_and_moments_do_not():
    model = nn.Linear(8, 8)
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    state = optimizer.state[model.weight]
    state["master"], moment = model.weight.detach().double(), state["exp_avg"].clone()
    copies = WeightCopies(optimizer)
    model.weight.detach().add_(1)
    copies.follow()
    torch.testing.assert_close((state["master"].float(), state["exp_avg"]), (model.weight, moment))


def test_masks_counters_and_caches_stay_local():
    model = nn.Linear(2, 2)
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    model.register_buffer("count", torch.tensor(0))
    model.register_buffer("cache", torch.ones(2), persistent=False)
    assert set(shared(model).parameters) == {"weight", "bias"} and shared(model).config.buffer_fragment is None


def test_a_large_model_has_several_fragments_with_each_tensor_once(monkeypatch):
    monkeypatch.setattr("swarm.api.loop.shared_tensors.FRAGMENT_VALUES", 10)
    model = nn.Sequential(*(nn.Linear(8, 8) for _ in range(8)))
    names = [[tensor.name for tensor in fragment.tensors] for fragment in shared(model).fragments]
    assert list(map(len, names)) == [4] * 4 and {name for part in names for name in part} == set(model.state_dict())


def test_buffers_take_the_plain_mean_of_unequal_peers_whatever_its_size():
    model = cnn()
    run, tensors = run_of(model), shared(model)
    weights, buffers = tensors.initial_states().values()
    # three peers have each moved by 1; reducers divide the sum by the parallelism
    tokens, average = {"a": 20, "b": 5, "c": 5}, torch.full((fragment_layout(tensors.fragments[1]).numel,), 3 / 1.5)
    after = outer_step.advance(run, buffers, tokens, average, None)
    torch.testing.assert_close(buffers.weights - after.weights, torch.ones_like(average))
    assert result_size.size_limit(run, weights, [20]) < result_size.size_limit(run, buffers, [20]) == torch.inf


def test_an_outer_momentum_selects_diloco_and_leaves_buffers_their_plain_mean():
    model = cnn()
    run, tensors = run_of(model, outer_learning_rate=0.7, outer_momentum=0.9), shared(model)
    moves = []
    for state, fragment in zip(tensors.initial_states(1).values(), tensors.fragments, strict=True):
        layout = fragment_layout(fragment)
        after = outer_step.advance(run, state, {"a": 7, "b": 3}, torch.ones(layout.numel), layout)
        assert len(after.buffers) == outer_step.num_buffers(run) == 1
        moves.append(float((state.weights - after.weights).mean()))
    assert moves == pytest.approx([0.7 * 1.9, 1.0])


def test_a_script_names_plug_ins_but_not_a_method_without_inner_steps():
    with installed_plugins():
        run = run_of(cnn(), mode="sparseloco", codec="topk", codec_options={"k": 8})
    assert run.plugin_digests.keys() == {"method", "codec"}
    with pytest.raises(ConfigError, match="cannot use the method sync"):
        run_of(cnn(), mode="sync", bits=32)


def test_only_strangers_limit_a_scripts_steps():
    private, state = run_of(cnn()), shared(cnn()).initial_states()[0]
    owner, other = (Keypair(bytes([number] * 32)).peer_id for number in range(2))
    public = dataclasses.replace(private, access=AccessConfig(join="open", owner=owner))
    rounds = [(private, [owner, other]), (public, [owner]), (public, [owner, other])]
    limits = [result_size.size_limit(run, state, [4], members) for run, members in rounds]
    assert limits == [torch.inf, torch.inf, 6.4]
    assert [policy.round_bits(run, 0, alone=len(members) == 1) for run, members in rounds] == [4, 32, 4]


def test_the_loop_is_part_of_a_runs_id_only_if_it_has_one():
    run = run_of(cnn())
    assert run_from_json(canonical_json(run), run_id=run.run_id) == run and run.run_id != run_of(cnn(5)).run_id
    assert "loop" not in json.loads(canonical_json(load_run(ROOT / "peers/runs/demo.yaml")))


def test_frozen_parameters_match_in_any_dtype_and_keep_their_released_digest():
    def sample(values, name="weight"):
        return FrozenSample({name: values})

    values = torch.randn(2000, generator=torch.Generator().manual_seed(0)) * torch.logspace(-9, 2, 2000)
    samples = [sample(one) for one in (values, values.bfloat16(), values.half(), values.bfloat16().half())]
    assert samples[0].digest == samples[1].digest != samples[2].digest
    assert all(one.is_close(other.content) for one in samples for other in samples)
    for other in (sample(values * 1.02), sample(values[1:]), sample(values, "height")):
        assert not samples[0].is_close(other.content)
    assert sample(torch.ones(1)).digest == hashlib.sha256(b"weight\x00\x00\x80\x3f").hexdigest()[:32]


def test_a_model_that_differs_from_the_runs_is_refused():
    model = cnn()
    model[0].requires_grad_(False)
    run, wider, renamed = run_of(model), cnn(5), nn.Sequential(copy.deepcopy(model))
    for same in (nn.DataParallel(model), copy.deepcopy(model).bfloat16()):
        check_same_model(run, shared(same).config)
    for other, why in [(wider, "has Sequential with 59 trained"), (renamed, "other names")]:
        with pytest.raises(ConfigError, match=why):
            check_same_model(run, shared(other).config)
    with pytest.raises(ConfigError, match="does not belong to a training script"):
        check_same_model(load_run(ROOT / "peers/runs/demo.yaml"), shared(model).config)


@pytest.mark.parametrize("mark", ["_fsdp_flattened", "_is_flat_param", "ds_id"])
def test_a_model_of_fsdp1_or_deepspeed_is_refused(mark):
    model = cnn()
    setattr(model[0].weight, mark, True)
    with pytest.raises(ConfigError, match=r"(?s)FSDP1 or DeepSpeed.*0.weight.*FSDP2"):
        shared(model)


@pytest.mark.parametrize(
    ("change", "what"),
    [
        ({"model": nn.LazyLinear(2)}, "has no values"),
        ({"model": nn.Linear(2, 2, device="meta")}, "has no values"),
        ({"model": nn.Linear(2, 2).requires_grad_(False)}, "no parameter that requires gradients"),
        ({"model": nn.Linear(2, 2)}, "2 of the optimizer's parameters are not in the model"),
        ({"model": "resnet"}, "must be a torch.nn.Module"),
        ({"optimizer": torch.optim.SGD}, "must be a torch.optim.Optimizer"),
        ({"steps": 0}, "steps must be a positive integer"),
        ({"steps_per_round": 2.5}, "steps_per_round must be a positive integer"),
        ({"start_step": -1}, "start_step must be a non-negative integer"),
        ({"steps_per_epoch": 0}, "steps_per_epoch must be a positive integer"),
        ({"run_name": "My Run"}, "name must be"),
        ({"hom": "x"}, "did you mean home"),
        ({"join": "hello"}, "not a join command"),
    ],
)
def test_a_wrong_argument_is_refused_before_anything_is_stored(change, what, tmp_path):
    model = nn.Linear(2, 2)
    arguments = {"model": model, "optimizer": torch.optim.SGD(model.parameters(), 0.1), "steps": 9} | change
    with pytest.raises(ConfigError, match=what):
        swarm.Optimizer(**arguments, home=tmp_path / "home")
    assert not (tmp_path / "home").exists()


@pytest.mark.parametrize("example", ["plain_loop.py", "node_loop.py", "trl_sft.py"])
def test_an_example_joins_with_at_most_five_added_lines(example):
    lines = (ROOT / "examples" / example).read_text().splitlines()
    rest = "\n".join(line for line in lines if not line.endswith("# added"))
    compile(rest, example, "exec")
    assert len(lines) - len(rest.splitlines()) <= 5 and "swarm" not in rest


def test_a_line_that_a_script_prints_names_its_subject(capsys):
    Messages(progress=True)(Check("mailbox", "leaving the model after 20 tokens there", 0.0))
    assert capsys.readouterr().err == "swarm: mailbox: leaving the model after 20 steps there\n"
