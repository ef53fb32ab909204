import os
from collections import Counter
from dataclasses import replace
from unittest import mock

import pytest
import torch
from transformers import AttentionInterface

from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.data.base.batch import Batch
from swarm.model.compute import compile_trials, compiled
from swarm.train.fast_paths import may_gain_from_compiling
from swarm.train.held_model import CPU, build_held_model
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.memory.memory_planner import planner_of
from swarm.train.optim import muon
from swarm.train.step.training_step import TrainingStep
from tests.unit.train.step import cases, support

LLAMA = {
    "model_type": "llama",
    "num_hidden_layers": 2,
    "hidden_size": 16,
    "intermediate_size": 16,
    "num_attention_heads": 2,
    "num_key_value_heads": 1,
    "vocab_size": 1024,
}
TOKENS = torch.randint(1024, (1, 512), generator=torch.Generator().manual_seed(0))
PLAIN = [Batch(TOKENS)] * 3
PACKED = [Batch(TOKENS, (((0, first), (0, 512 - first)),)) for first in (100, 200, 300)]


def run_of(config=LLAMA, long_run=True):
    train = TrainConfig(512, batch_sequences=1, optimizer="muon")
    averaging = AveragingConfig(long_run=long_run)
    model = ModelConfig(config)
    return RunConfig("test", model, DataConfig(stdlib=True), fragments=1, train=train, averaging=averaging)


def losses_of(batches=PLAIN, recompute=False, **options):
    held = build_held_model(run_of())
    MemoryMode(recompute=recompute).prepare_model(held.model)
    inner = TrainingStep(held.stage, held.fragments, run_of(), **options)
    losses = []
    for batch in batches:
        losses.append(inner.forward_backward(batch))
        assert inner.step(0.1)
    return losses


class Machine:
    """Eager work takes a second, and each compiled call adds `extra_s` to that."""

    def __init__(self, home):
        self.home = home
        self.now = 0.0
        self.extra_s = -0.1
        self.compiler = lambda function: function
        self.calls = []
        self.caches = []
        self.said = []

    def clock(self):
        self.now += 1
        return self.now

    def compile(self, function):
        def call(*args, **kwargs):
            self.now += self.extra_s
            self.calls.append(function.__name__)
            return self.compiler(function)(*args, **kwargs)

        return call

    def train(self, steps_left=10_000, **options):
        trials = compile_trials.CompileTrials(
            CPU, self.home, remaining_tokens=lambda: 512 * steps_left, emit=lambda check: self.said.append(check.text)
        )
        return losses_of(trials=trials, **options)


@pytest.fixture
def machine(tmp_path, monkeypatch):
    found = Machine(tmp_path)
    monkeypatch.setattr(compile_trials, "thread_seconds", found.clock)
    monkeypatch.setattr(compiled, "_compile_once", found.compile)
    monkeypatch.setattr(muon, "fast_half_dtype", lambda device: torch.float32)
    monkeypatch.setattr(compiled, "set_cache", found.caches.append)
    monkeypatch.setattr(compiled, "missing_tool", lambda device: "")
    with mock.patch.dict(AttentionInterface._global_mapping):
        yield found


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("extra_s, verdict, steps", [(-0.1, "times as fast", 2), (0.1, "no faster", 0)])
def test_blocks_loss_and_optimizer_stay_compiled_only_if_that_is_faster(machine, extra_s, verdict, steps):
    machine.extra_s = extra_s
    assert machine.train() == losses_of()
    assert [text.endswith(verdict) for text in machine.said] == [False, True, True]
    passes = 1 + compile_trials.TIMED_PASSES + steps
    counts = [machine.calls.count(name) for name in ("plain_forward", "_loss_and_gradient", "_direction")]
    assert counts == [2 * passes] * 3, "the second chunk of the loss lacks one target, and is padded"
    assert machine.caches == [machine.home / compiled.CACHE_IN_HOME]


def test_a_run_that_ends_soon_is_not_compiled(machine):
    machine.train(steps_left=100)
    assert not machine.calls and not machine.said


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("fault", ["no g++", "results differ", "fails later"])
def test_after_a_fault_the_peer_trains_as_before_and_says_so_once(machine, fault):
    def compiler(function):
        if fault == "no g++" or (
            fault == "fails later" and len(machine.said) == 3 and function.__name__ != "_direction"
        ):
            raise OSError(fault)
        if fault == "results differ" and function.__name__ == "plain_forward":
            return lambda *args, **kwargs: function(*args, **kwargs) + 1
        return function

    machine.compiler = compiler
    assert machine.train() == losses_of()
    (complaint,) = [text for text in machine.said if "without torch.compile" in text]
    assert fault in complaint


@pytest.mark.parametrize("factors", [(-1, -1, 1), (0, 1, 1), (1, 2, 1)])
def test_a_wrong_gradient_of_queries_or_keys_is_found(machine, monkeypatch, factors):
    monkeypatch.setattr("swarm.pipeline.span.slice_compiled_attention", lambda: None)
    support.scale_attention_gradients(monkeypatch, factors, lambda query: compiled.is_enabled())
    trials = compile_trials.CompileTrials(CPU, machine.home, emit=machine.said.append, is_forced=True)
    losses_of(PLAIN[:1], trials=trials)
    assert "in one matrix" in machine.said[-1].text


@pytest.mark.slow
def test_dense_and_lazy_masks_each_get_a_trial(machine):
    machine.train(batches=[PACKED[0], Batch(TOKENS, (((0, 16),) * 32,))] * 2)
    assert [text.split()[0] for text in machine.said if "microbatches" in text] == ["packed", "masked"]


@pytest.mark.parametrize("is_cured", [True, False])
def test_after_a_failure_an_old_cache_is_emptied_once(machine, is_cured):
    library = machine.home / compiled.CACHE_IN_HOME / "empty.so"
    library.parent.mkdir(parents=True)
    library.touch()
    machine.compiler = lambda function: function if is_cured and not library.exists() else None
    machine.train()
    assert not library.exists() and ("without torch.compile" in " ".join(machine.said)) != is_cured


@pytest.mark.parametrize("name", ["USB Drive", "O'Brien"])
def test_a_path_that_the_compiler_cannot_take_is_not_its_cache(tmp_path, name):
    with mock.patch.dict(os.environ):
        compiled.set_cache(tmp_path / name)
        assert name not in os.environ.get("TORCHINDUCTOR_CACHE_DIR", "")


@pytest.mark.parametrize(
    "device, function, result, words",
    [
        ("cuda", "importlib.util.find_spec", None, "triton"),
        ("cpu", "sysconfig.get_path", "nowhere", "python3-dev"),
        ("cpu", "shutil.which", None, "g++"),
    ],
)
def test_a_missing_tool_is_named_instead_of_a_trial(tmp_path, device, function, result, words):
    said = []
    (tmp_path / "Python.h").touch()
    trials = compile_trials.CompileTrials(torch.device(device), tmp_path, emit=said.append, is_forced=True)
    with mock.patch("sysconfig.get_path", return_value=tmp_path), mock.patch(function, return_value=result):
        trials.try_if_due("work", pytest.fail)
    assert [words in event.text for event in said] == [True]


def test_remainders_of_steps_are_not_compiled(machine):
    machine.train(batches=[Batch(TOKENS[:, :8].expand(rows, -1)) for rows in (4, 5, 4, 5)], at_once=3)
    assert [text.split(":")[0] for text in machine.said[1:]] == ["microbatches of 3 x 8 tokens", "optimizer steps"]


def due_trials(machine, remaining):
    trials = compile_trials.CompileTrials(CPU, machine.home, remaining_tokens=remaining, emit=machine.said.append)
    with trials.timing(tokens=1), trials.running("work"):
        return trials


@pytest.mark.parametrize(
    ("steps", "remaining", "expected"),
    [
        ({"plain": 1, "masked": 1}, 500, {"plain", "masked"}),
        ({"plain": 1, "masked": 1}, 300, set()),
        ({"plain": 9, "masked": 1}, 500, {"plain"}),
    ],
)
def test_all_work_repays_the_compiler_and_each_kind_its_own_trial(machine, steps, remaining, expected):
    trials = compile_trials.CompileTrials(CPU, machine.home, remaining_tokens=lambda: remaining)
    for kind in Counter(steps).elements():
        with trials.timing(tokens=1), trials.running(kind):
            pass
    for kind in steps:
        trials.try_if_due(kind, lambda: [compiled.if_enabled(torch.ones)(2)])
    assert set(filter(trials.is_compiled, steps)) == expected


def test_an_overflow_postpones_the_trial(machine):
    trials = due_trials(machine, lambda: 1000)
    for value, is_compiled in (torch.inf, False), (torch.nan, False), (1.0, True):
        trials.try_if_due("work", lambda value=value: [compiled.if_enabled(torch.full)((2,), value)])
        assert trials.is_compiled("work") == is_compiled
    assert len(machine.said) == 2


def test_a_peer_that_is_stopped_during_a_compilation_skips_the_timing(machine):
    trials = due_trials(machine, lambda: 0 if machine.calls else 1000)
    trials.try_if_due("work", lambda: [compiled.if_enabled(torch.ones)(2)])
    assert machine.calls == ["ones"] and not trials.is_compiled("work")


@pytest.mark.nightly
@pytest.mark.parametrize("batches, recompute", [(PLAIN, True), (PACKED, False)], ids=["plain", "packed"])
def test_traced_steps_learn_the_same_and_other_texts_need_no_new_graph(machine, batches, recompute):
    def backend(graph, inputs):
        assert len(machine.said) < 3, "compiled after the trials"
        graphs.append(graph.code)
        return graph

    graphs = []
    torch.compiler.reset()
    machine.compiler = lambda function: torch.compile(function, backend=backend, dynamic=False)
    losses = machine.train(batches=batches, recompute=recompute)
    assert machine.said[-1].startswith("optimizer steps: compiled")
    assert sum("silu" in code for code in graphs) == 1, "one for all blocks"
    assert losses == pytest.approx(losses_of(batches), rel=1e-4)


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    "vocabulary, long_run, free_bytes, expected",
    [(20_000, True, 2**30, True), (1024, True, 2**30, False), (20_000, False, 2**30, False), (20_000, True, 0, False)],
)
def test_tiny_models_short_runs_and_full_machines_do_not_try(vocabulary, long_run, free_bytes, expected):
    run = run_of(LLAMA | {"vocab_size": vocabulary}, long_run)
    plan = planner_of(run, on_gpu=False, main_bytes=2**30 + free_bytes, gpu_bytes=0).plan_span((0, 1), "")
    assert may_gain_from_compiling(plan, build_held_model(run)) == expected
    on_mac = replace(plan, planner=replace(plan.planner, device_type="mps"))
    assert not may_gain_from_compiling(on_mac, build_held_model(run))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("way", support.WAYS)
def test_every_way_of_training_compiles_by_trial(machine, way):
    trials = compile_trials.CompileTrials(CPU, machine.home, remaining_tokens=lambda: 10**9)
    trained = support.WAYS[way](cases.run_of(), 4, trials=trials)
    losses = support.losses_of(trained, cases.CHATS, 3)
    assert losses == pytest.approx(support.losses_of(support.Whole(cases.run_of(), 4), cases.CHATS, 3), rel=1e-4)
    machine.calls.clear()
    trained.train(cases.CHATS)
    assert machine.calls == ["plain_forward"] * cases.LLAMA["num_hidden_layers"]
