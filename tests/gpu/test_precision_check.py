"""The comparison of a run's own weights in 16 bits with fp32, and the features that only a GPU uses."""

import math
import threading
from dataclasses import replace

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.cli import doctor
from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.errors import ConfigError
from swarm.evaluation.online.evaluator import Evaluator
from swarm.events import Bus, Check, Warning
from swarm.host.hardware.device import choose_device
from swarm.host.hardware.device_faults import COPY_STREAMS, STAGE_CODEC, faults_of
from swarm.host.hardware.memory import precision_check_bytes
from swarm.model.compute import split_bf16
from swarm.model.compute.fp32_parts import is_fp32_part
from swarm.pipeline.span import Microbatch
from swarm.testing.gpu import kernels
from swarm.train.checks import device_check, precision_check
from swarm.train.checks.feature_checks import check_features
from swarm.train.checks.precision_check import REPEAT_S, PrecisionCheck
from swarm.train.checks.precision_verdict import Difference
from swarm.train.checks.span_comparison import SpanComparison
from swarm.train.memory.memory_modes import MemoryMode, memory_modes
from swarm.train.memory.memory_planner import planner_of
from swarm.train.serving import stage_compute
from swarm.train.step.training_step import TrainingStep
from tests.gpu.support import LLAMA, check_activation_codec, error, events_of, flat, run_file, tiny_run, train_in_stages
from tests.swarm.support import peers_in_process, wait_until, write_run

GPU = torch.device("cuda")
NEOX = LLAMA | {"model_type": "gpt_neox", "num_attention_heads": 2}
UNSEEN = Batch(torch.randint(1024, (1, 32), generator=torch.Generator().manual_seed(1)), (((1, 20), (1, 12)),))
AUTOCAST = MemoryMode(autocast=True)
SPLIT = MemoryMode(uses_bf16=True, recompute=True)
OFFLOADED = MemoryMode(uses_bf16=True, offloads_layers=True)
LORA = MemoryMode(uses_bf16=True, autocast=True, adapters=True)


@torch.no_grad()
def large_scores(model):
    """As in Pythia: all keys of layer 2 share a large component, which softmax ignores. Rotation does not reach it."""
    bias = model.base_model.layers[1].attention.query_key_value.bias.view(2, 3, 16)
    bias[:, 0, 8:] = 4
    bias[:, 1, 8:] = 256


@torch.no_grad()
def large_logits(model):
    """All logits lie near 1,024."""
    model.base_model.final_layer_norm.weight[0] = 0
    model.base_model.final_layer_norm.bias[0] = 32
    model.get_output_embeddings().weight.mul_(10)[:, 0] = 32


@torch.no_grad()
def large_hidden_states(model):
    """They have a common offset, which each norm removes."""
    model.base_model.layers[0].mlp.dense_4h_to_h.bias += 64


class Peer:
    def __init__(self, mode, change=lambda model: None, *, device=GPU, part=None, config=NEOX, **options):
        self.run = tiny_run(lora=mode.adapters, config=config)
        held = MemoryMode().build_model(self.run, torch.device("cpu"), part=part, with_states=False)
        change(held.model)
        mode.prepare_model(held.model, device)
        self.model = held.model
        self.step = TrainingStep(held.stage, held.fragments, self.run, **mode.step_options(device))
        self.events = []
        self.now = 0.0
        self.check = PrecisionCheck(
            self.run, mode, device, bus=Bus(self.events.append), clock=lambda: self.now, **options
        )
        self.check.control(self.step.compute)
        self.check.check_first_stage(held.stage, None)

    def wait_and_pass(self, seconds, inputs=UNSEEN.tokens):
        self.now += seconds
        stage = self.step.stage
        self.check.before_pass(stage, range(stage.start, stage.end), Microbatch(UNSEEN, self.step.loss, inputs))

    def parts(self):
        return [name.removeprefix("gpt_neox.") for name, one in self.model.named_modules() if is_fp32_part(one)]

    def outcome(self):
        found = {}

        def keep(complete):
            for index in complete:
                weights = self.step.fragments[index].weights
                found.update({name: one.grad.float().cpu() for name, one in weights.items() if ".layers." in name})

        loss = self.step.run(UNSEEN, keep).loss
        return loss, torch.cat([found[name].flatten() for name in sorted(found) if found[name].ndim == 2])


def exact_outcome(mode, change=lambda model: None):
    return Peer(MemoryMode(adapters=mode.adapters), change, device=torch.device("cpu")).outcome()


def assert_right(peer, exact):
    loss, gradient = peer.outcome()
    assert loss == pytest.approx(exact[0], rel=1e-3) and error(gradient, exact[1]) < 0.1


def fail_all_remedies(monkeypatch):
    for comparison in "overall", "in_float16":
        monkeypatch.setattr(SpanComparison, comparison, lambda self, parts: Difference(gradient=1.0))


def spoil(monkeypatch, broken, change, applies=lambda result: result.dtype == torch.bfloat16):
    compute = kernels._compute

    def wrong(operator, name, args, options):
        result = compute(operator, name, args, options)
        return change(result) if name == broken and applies(result) else result

    monkeypatch.setattr(kernels, "_compute", wrong)


def test_a_model_that_is_right_in_bfloat16_keeps_its_mode():
    peer = Peer(SPLIT)
    [event] = peer.events
    assert isinstance(event, Check) and event.text.startswith("bfloat16 is right") and not peer.parts()
    assert peer.check.is_model_right and all(one.grad is None for one in peer.model.parameters())


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "mode, change, parts",
    [
        (AUTOCAST, large_scores, ["layers.1.attention"]),
        (LORA, large_scores, ["layers.1.attention"]),
        (OFFLOADED, large_logits, ["lm_head"]),
        (SPLIT, large_logits, ["lm_head"]),
    ],
)
def test_only_the_parts_that_differ_compute_in_fp32(mode, change, parts):
    peer = Peer(mode, change)
    assert peer.parts() == parts and not peer.check.is_model_right
    assert_right(peer, exact_outcome(mode, change))


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [OFFLOADED, SPLIT, LORA])
def test_hidden_states_that_need_fp32_get_it(mode):
    peer = Peer(mode, large_hidden_states)
    assert peer.events[0].text.startswith("computing all layers in fp32")
    assert_right(peer, exact_outcome(mode, large_hidden_states))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "operator, factor",
    [
        pytest.param("gelu", 12, id="a multiplier applied twice"),
        pytest.param("gelu_backward", -1, id="a negated gradient"),
        pytest.param("gelu_backward", math.nan, id="NaN"),
    ],
)
def test_a_planted_fault_is_found_and_avoided(monkeypatch, operator, factor):
    spoil(monkeypatch, operator, lambda result: result.mul_(factor))
    peer = Peer(AUTOCAST)
    assert peer.parts() == ["layers.0.mlp", "layers.1.mlp"] and "mlp (layers 1-2) in fp32" in peer.events[0].text
    assert_right(peer, exact_outcome(AUTOCAST))


def test_weights_that_are_not_finite_get_no_verdict():
    peer = Peer(AUTOCAST, lambda model: model.base_model.final_layer_norm.bias.data.fill_(math.nan))
    [event] = peer.events
    assert isinstance(event, Warning) and "not finite in fp32" in event.text and not peer.check.is_model_right


def fail_comparisons(monkeypatch, error):
    def fail(*arguments):
        raise error

    monkeypatch.setattr(precision_check, "SpanComparison", fail)


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    "mode, error",
    [(SPLIT, torch.OutOfMemoryError()), (OFFLOADED, RuntimeError("no kernel")), (LORA, TypeError("no such type"))],
)
def test_a_check_that_cannot_run_leads_to_fp32_until_it_can(monkeypatch, mode, error):
    with monkeypatch.context() as patch:
        fail_comparisons(patch, error)
        peer = Peer(mode, large_scores)
    assert "all layers in fp32" in peer.events[0].text
    assert_right(peer, exact_outcome(mode, large_scores))
    peer.wait_and_pass(REPEAT_S)
    assert peer.parts() == ["layers.1.attention"] and peer.step.compute.dtype == torch.bfloat16


def test_a_later_stage_whose_check_cannot_run_computes_its_first_row_in_fp32(monkeypatch):
    fail_comparisons(monkeypatch, torch.OutOfMemoryError())
    last = Peer(SPLIT, part=(1, 2))
    last.wait_and_pass(0, torch.ones(1, 32, 32, device=GPU))
    assert "layers.1" in last.parts() and last.step.compute.dtype == torch.float32


def test_a_model_that_no_remedy_makes_right_is_refused(monkeypatch):
    fail_all_remedies(monkeypatch)
    with pytest.raises(ConfigError, match="--weights fp32"):
        Peer(AUTOCAST)


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [AUTOCAST, OFFLOADED])
def test_scores_that_grow_during_training_are_found_by_a_repeated_check(mode):
    peer = Peer(mode)
    peer.wait_and_pass(REPEAT_S)
    large_scores(peer.model)
    peer.wait_and_pass(REPEAT_S - 1)
    assert not peer.parts() and len(peer.events) == 1
    peer.wait_and_pass(1)
    assert peer.parts() == ["layers.1.attention"] and not peer.check.is_model_right
    peer.wait_and_pass(REPEAT_S)
    assert peer.parts() == ["layers.1.attention"] and len(peer.events) == 2


@pytest.mark.slow
def test_a_repeated_check_leaves_the_microbatches_in_flight_right(monkeypatch):
    monkeypatch.setattr(precision_check, "FP32_SHARE", 1.0)  # the MLP is most of a stage

    def gradient_of(first, between):
        compute = stage_compute(first.step)
        first.check.control(compute.spans, compute.graphs)
        compute.pass_check = first.check
        hidden = compute.forward(0, UNSEEN.tokens, start=0, end=1, tokens=32)
        between()
        compute.backward(0, torch.ones_like(hidden))
        compute.gradients.accumulate(0)
        return flat(compute.gradients.take(0)[0].values())

    def repeat():
        with pytest.MonkeyPatch.context() as patch:
            spoil(patch, "gelu", lambda result: result.mul_(12))
            peer.wait_and_pass(REPEAT_S)

    peer = Peer(replace(AUTOCAST, recompute=True), part=(0, 1))
    exact = gradient_of(Peer(MemoryMode(), part=(0, 1)), lambda: None)
    assert error(gradient_of(peer, repeat), exact) < 0.05 and peer.parts() == ["layers.0.mlp"]


def test_a_full_card_postpones_a_repeated_check_twice(meter):
    peer = Peer(AUTOCAST)
    for is_given_up in (False, False, True):
        with meter.limited(0):
            peer.wait_and_pass(REPEAT_S)
        assert bool(peer.parts()) == is_given_up
    assert "too little memory is free" in peer.events[-1].text


@pytest.mark.parametrize("begin", [lambda: choose_device("cuda", 0), lambda: Peer(MemoryMode())])
def test_fp32_is_never_tf32(begin):
    torch.set_float32_matmul_precision("high")
    torch.backends.cudnn.allow_tf32 = True
    begin()
    assert not torch.backends.cuda.matmul.allow_tf32 and not torch.backends.cudnn.allow_tf32


@pytest.mark.nightly
@pytest.mark.parametrize("mode", [AUTOCAST, SPLIT, OFFLOADED, LORA])
def test_the_plan_has_room_for_the_check(meter, mode):
    """A wide model with short rows, whose step needs less than a layer in fp32."""
    wide = LLAMA | {"hidden_size": 512, "intermediate_size": 2048, "num_key_value_heads": 4}
    peer = Peer(mode, config=wide)
    with meter.measure() as used:
        before = meter.allocated_bytes
        peer.wait_and_pass(REPEAT_S)
    planner = planner_of(peer.run, on_gpu=True, main_bytes=2**40, gpu_bytes=2**40)
    planner = replace(planner, memory_mode=mode, device_type="cuda")
    needed = precision_check_bytes(*planner.workload_of(range(2), 0))
    assert used.peak_bytes - before <= needed <= 3 * (used.peak_bytes - before)
    rows = planner.memory_of(range(2), 0).rows
    transient = ("activations", "temporary", "extra for the precision", "two fragments", "gradient of one", "inputs of")
    assert sum(row.num_bytes for row in rows if row.what.startswith((*transient, "attention masks"))) >= needed


@pytest.mark.slow
def test_a_later_stage_checks_the_first_row_that_reaches_it():
    first = Peer(AUTOCAST, part=(0, 1))
    last = Peer(AUTOCAST, large_scores, part=(1, 2))
    assert len(first.events) == 1 and not last.events
    compute = stage_compute(last.step)
    compute.pass_check = last.check
    hidden = stage_compute(first.step).forward(0, UNSEEN.tokens, start=0, end=1, tokens=32, keep=False)
    for key in range(2):
        compute.loss(key, hidden, UNSEEN.tokens, start=1, end=2)
    assert last.parts() == ["layers.1.attention"] and len(last.events) == 1


@pytest.mark.slow
def test_the_row_of_a_stranger_neither_prevents_a_verdict_nor_outlasts_the_peer(tmp_path, monkeypatch):
    monkeypatch.setattr(precision_check, "is_pretrained", lambda run: True)
    mode = replace(AUTOCAST, home=str(tmp_path))
    first = Peer(AUTOCAST, part=(0, 1))
    hidden = stage_compute(first.step).forward(0, UNSEEN.tokens, start=0, end=1, tokens=32, keep=False)

    def parts_after(change, *rows):
        last = Peer(mode, change, part=(1, 2))
        for row in rows:
            last.check.before_pass(last.step.stage, range(1, 2), Microbatch(UNSEEN, last.step.loss, row.to(GPU)))
        assert [type(event) for event in last.events] == [Check]
        return last.parts()

    assert parts_after(lambda model: None, hidden) == []
    assert parts_after(large_scores, torch.full_like(hidden, math.inf), hidden) == ["layers.1.attention"]


@pytest.mark.slow
def test_a_verdict_is_stored_for_the_next_start_and_the_doctor(tmp_path, monkeypatch, meter, capsys):
    monkeypatch.setattr(precision_check, "is_pretrained", lambda run: True)
    mode = replace(AUTOCAST, home=str(tmp_path))
    first = Peer(mode, large_logits)
    with meter.measure() as used:
        again = Peer(mode, large_logits)
    assert again.parts() == first.parts() == ["lm_head"] and not used.launches["mm"]
    doctor.main(["--home", str(tmp_path)])
    assert f"layers 1-2, on Stand-in GPU: {first.events[0].text}" in " ".join(capsys.readouterr().out.split())


@pytest.mark.nightly
def test_a_peer_on_a_bfloat16_base_scores_as_in_fp32(tmp_path, monkeypatch):
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    torch.manual_seed(1)  # The remedy depends on the weights.
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**NEOX))
    large_logits(model)
    model.save_pretrained(tmp_path / "model")
    run = write_run(tmp_path, model={"config": None, "source": str(tmp_path / "model"), "lora": {"rank": 4}})
    losses = []
    for device in ("cpu", "cuda"):
        with peers_in_process() as make:
            peer = make(tmp_path / device, new_swarm=True, run=str(run), device=device)
            peer.join()
            evaluator, states = Evaluator(peer.participant), peer.participant.averager.states()
            evaluator.measure_result(states)
            losses.append(evaluator.scorecard(states).scores[0].before)
    assert losses[1] == pytest.approx(losses[0], rel=2e-3)
    [line] = [event.text for event in events_of(peer, Check) if event.name == "precision"]
    assert line.startswith("computing lm_head in fp32")


@pytest.mark.nightly
def test_each_stage_of_a_pipeline_avoids_a_fault_in_its_layers(tmp_path, monkeypatch):
    monkeypatch.setattr(precision_check, "FP32_SHARE", 1.0)  # the MLP is most of a stage
    verdicts = []
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    monkeypatch.setattr(PrecisionCheck, "report", lambda self, verdict, seconds: verdicts.append(verdict))
    spoil(monkeypatch, "silu_backward", lambda result: result.mul_(math.nan))
    train_in_stages(tmp_path, "cuda", "cuda")
    assert [one.fp32_parts for one in verdicts] == [{"model.layers.0.mlp": 0}, {"model.layers.1.mlp": 1}]


@pytest.mark.nightly
def test_a_peer_repeats_the_check_and_stops_if_no_remedy_is_left(tmp_path, monkeypatch):
    monkeypatch.setattr(device_check, "CHECK_CASES", ())
    monkeypatch.setattr(precision_check, "REPEAT_S", 0.0)
    monkeypatch.setattr(precision_check, "REPEAT_SHARE", math.inf)
    with peers_in_process() as make:
        peer = make(tmp_path / "home", new_swarm=True, run=run_file(tmp_path), device="cuda")
        peer.join()
        fail_all_remedies(monkeypatch)
        peer.participant.start()
        wait_until(lambda: peer.participant.trainer.error, timeout_s=60, what="the refusal")
        with pytest.raises(ConfigError, match="--weights fp32"):
            peer.participant.leave_reason()
        assert not peer.participant.trainer.tokens


@pytest.mark.slow
def test_a_sound_device_uses_all_features():
    check_features(GPU)
    assert not faults_of(GPU)


@pytest.mark.nightly
def test_a_copy_that_arrives_late_is_found_and_avoided(monkeypatch, tmp_path):
    compute = kernels._compute

    def late(operator, name, args, options):
        is_async = name == "copy_" and args[2:] == [True] and threading.current_thread().name.startswith("copier")
        return args[0].zero_() if is_async else compute(operator, name, args, options)

    monkeypatch.setattr(kernels, "_compute", late)
    monkeypatch.setattr(device_check, "CHECK_CASES", device_check.CHECK_CASES[-1:])
    said = []
    device, _, config = device_check.choose_checked_device(PeerConfig(), tmp_path, said.append)
    assert (device.type, config.weights, list(faults_of(GPU))) == ("cuda", "auto", [COPY_STREAMS])
    assert "without copy streams, since a copy arrives late" in said[0].text


@pytest.mark.slow
def test_wrong_rounding_and_a_wrong_codec_are_avoided(monkeypatch):
    monkeypatch.setattr(split_bf16, "_random_bytes", lambda count, _: torch.zeros(count, dtype=torch.uint8, device=GPU))
    spoil(monkeypatch, "erf", torch.Tensor.neg_, lambda result: True)
    spoil(monkeypatch, "erf_", torch.Tensor.neg_, lambda result: True)
    check_features(GPU)
    assert STAGE_CODEC in faults_of(GPU)
    check_activation_codec("cuda")
    modes = list(memory_modes(tiny_run(), PeerConfig(), GPU, round_bytes=0))
    assert {mode.optimizer_bits for mode in modes} == {32, 8} and not any(mode.uses_bf16 for mode in modes)
