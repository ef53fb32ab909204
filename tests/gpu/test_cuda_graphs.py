"""Passes and Muon's steps that are replayed from CUDA graphs. The stand-in has no speed, so a launch takes a second."""

import gc
from dataclasses import replace

import pytest
import torch

from swarm.config import PeerConfig
from swarm.data.base.batch import Batch
from swarm.model.adapters.token_rows import add_token_rows, reset_token_rows
from swarm.model.compute import compile_trials, cuda_graphs
from swarm.model.compute.compile_trials import CompileTrials
from swarm.model.replayed_pass import can_replay
from swarm.peer.join.first_part import plan_part
from swarm.train.checks.precision_check import PrecisionCheck
from swarm.train.fast_paths import trials_of
from swarm.train.step.training_step import TrainingStep
from tests.gpu.support import BATCH, LLAMA, error, gradient_of, prepared, tiny_run

CUDA = torch.device("cuda")
CONFIG = LLAMA | {"head_dim": 8}
AMPLE_BYTES = 2**40


def chats(seed, *lengths):
    """Two rows with chats of these lengths, of which a third is the prompt, and then padding."""
    row = [segment for length in lengths for segment in ((0, 1), (-(length // 3), length - 1))]
    rest = 32 - sum(lengths)
    row += [(rest, rest)] * bool(rest)
    return Batch(torch.randint(1024, (2, 32), generator=torch.Generator().manual_seed(seed)), (tuple(row),) * 2)


CHATS = [chats(0, 12, 20), chats(1, 9, 8, 15), chats(2, 6, 7), chats(3, 21, 11)]
PLAIN = [Batch(one.tokens) for one in CHATS]


@pytest.fixture(autouse=True)
def launches_take_time(meter, monkeypatch):
    monkeypatch.setattr(compile_trials.time, "perf_counter", lambda: meter.overall.launches.total())
    monkeypatch.setattr(compile_trials, "TIMED_PASSES", 3)


class Replaying:
    def __init__(self, run, *, spare_bytes=AMPLE_BYTES, steps_left=1000, at_once=0, recompute=False):
        self.said = []
        held, _, self.mode = prepared(run, "cuda")
        if recompute:
            replace(self.mode, recompute=True).prepare_blocks(held.model, CUDA)
        self.model = held.model
        self.trials = CompileTrials(
            CUDA,
            remaining_tokens=lambda: 64 * steps_left,
            emit=lambda check: self.said.append(check.text),
            spare_bytes=spare_bytes,
        )
        options = {"autocast": self.mode.autocast, "trials": self.trials, "at_once": at_once}
        self.step = TrainingStep(held.stage, held.fragments, run, **options)

    def warm(self, batch=CHATS[0]):
        for _ in range(2):
            self.step.forward_backward(batch)
        return self


def with_trained_adapters(step):
    generator = torch.Generator().manual_seed(0)
    for name, weight in step.parameters.items():
        if "lora_b" in name:
            weight.data.copy_(0.02 * torch.randn(weight.shape, generator=generator))
    return step


@pytest.mark.slow
@pytest.mark.parametrize(
    "lora, batches, options",
    [(True, CHATS, {}), (False, PLAIN, {}), (True, CHATS, {"at_once": 1}), (False, CHATS, {"recompute": True})],
    ids=["adapters", "all weights", "two microbatches", "recomputed"],
)
def test_other_texts_than_the_captured_ones_get_their_own_loss_and_gradient(meter, lora, batches, options):
    run = tiny_run(lora=lora, config=CONFIG)
    plain = with_trained_adapters(prepared(run, "cuda")[1])
    peer = Replaying(run, **options)
    with_trained_adapters(peer.step)
    peer.warm(batches[0])
    assert "replayed" in peer.said[0] and peer.trials.is_replaying
    for batch in batches[1:]:
        assert peer.step.forward_backward(batch) == pytest.approx(plain.forward_backward(batch), rel=1e-3)
        assert error(gradient_of(peer.step, batch), gradient_of(plain, batch)) < 0.03
    with meter.measure() as used:
        peer.step.forward_backward(batches[-1])
    assert used.launches["graph"] == (2 if "at_once" in options else 1)
    assert used.launches.total() < 40 and used.waits.total() == 1


@pytest.mark.slow
def test_replayed_steps_of_muon_learn_the_same():
    run = tiny_run(config=CONFIG, optimizer="muon", ramp_steps=1)
    plain, peer = prepared(run, "cuda")[1], Replaying(run)
    batches = [CHATS[0], CHATS[1]] * 3
    expected = [plain.train(batch, 0.01) for batch in batches]
    assert [peer.step.train(batch, 0.01) for batch in batches] == pytest.approx(expected, rel=3e-3)
    assert expected[-1] < 0.9 * expected[1]
    assert [text.split(",")[0] for text in peer.said][1:] == ["optimizer steps: replayed"]


def test_a_microbatch_that_cannot_be_replayed_adds_to_the_same_gradient():
    run = tiny_run(config=CONFIG)
    plain, peer = prepared(run, "cuda")[1], Replaying(run, at_once=1).warm()
    with_prefix, of_chats = ((8, 20), (4, 12)), CHATS[1].segments[0]
    for rows in (with_prefix, of_chats), (of_chats, with_prefix):
        batch = Batch(BATCH.tokens, rows)
        assert error(gradient_of(peer.step, batch), gradient_of(plain, batch)) < 0.03
    assert peer.trials.is_replaying


def test_trained_rows_of_tokens_do_not_wait_for_the_device():
    peer = Replaying(tiny_run(lora=True, config=CONFIG))
    for layer in peer.model.get_input_embeddings(), peer.model.get_output_embeddings():
        add_token_rows(layer, [3, 5])
        reset_token_rows(layer)
    assert peer.warm().trials.is_replaying, peer.said


@pytest.mark.parametrize("fault", ["waits", "is wrong", "fails later"])
def test_after_a_fault_the_peer_trains_as_before_and_says_so_once(fault):
    run = tiny_run(config=CONFIG)
    plain, peer = prepared(run, "cuda")[1], Replaying(run)

    def hook(_, __, hidden):
        if fault == "waits":
            float(hidden.detach().sum())
        if cuda_graphs.is_enabled() and fault == "fails later" and peer.said:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return hidden * 2 if cuda_graphs.is_enabled() and fault == "is wrong" else hidden

    peer.model.model.norm.register_forward_hook(hook)
    peer.warm()
    for batch in CHATS:
        assert error(gradient_of(peer.step, batch), gradient_of(plain, batch)) < 1e-6 or not peer.said[1:]
    assert sum("without CUDA graphs" in text for text in peer.said) == 1
    assert not len(peer.trials.graphs) and peer.step.compute.oom_splitter.max_sequences == 2


def test_a_run_that_ends_soon_has_no_trial():
    assert not Replaying(tiny_run(config=CONFIG), steps_left=50).warm().said


def test_graphs_that_are_no_faster_are_freed(monkeypatch):
    monkeypatch.setattr(compile_trials, "REPLAY_SPEEDUP", 1e6)
    peer = Replaying(tiny_run(config=CONFIG)).warm()
    assert "no faster" in peer.said[0] and not len(peer.trials.graphs)


@pytest.mark.parametrize("spare_bytes, is_freed", [(0, True), (AMPLE_BYTES, False)])
def test_other_work_gets_the_memory_of_the_graphs_if_the_plan_has_no_more(meter, spare_bytes, is_freed):
    peer = Replaying(tiny_run(config=CONFIG), spare_bytes=spare_bytes).warm()
    expected = gradient_of(peer.step, CHATS[1])
    gc.collect()
    before = meter.allocated_bytes
    peer.trials.graphs.make_room()
    assert (meter.allocated_bytes < before - 50_000) == is_freed
    assert torch.equal(gradient_of(peer.step, CHATS[1]), expected)
    peer.step.forward_backward(Batch(BATCH.tokens, (((8, 20), (4, 12)),) * 2))
    assert bool(len(peer.trials.graphs)) != is_freed


def test_the_precision_check_discards_graphs_since_it_may_change_the_model():
    run = tiny_run(config=CONFIG)
    peer = Replaying(run).warm()
    check = PrecisionCheck(run, peer.mode, CUDA)
    check.control(peer.step.compute)
    check._check(peer.step.stage, range(2), BATCH.tokens[:1], Batch(BATCH.tokens[:1]))
    assert not len(peer.trials.graphs)


@pytest.mark.parametrize(
    "changes, segments",
    [
        ({"attention_dropout": 0.1}, None),
        ({"rope_parameters": {"rope_type": "dynamic", "factor": 2.0, "rope_theta": 1e4}}, None),
        ({"model_type": "mistral", "sliding_window": 16}, None),
        ({}, (((8, 32),),) * 2),
        ({}, (((0, 1), (-9, 19), (9, 0), (-1, 12)),) * 2),
    ],
    ids=["dropout", "dynamic positions", "text beyond the window", "prefix", "fork"],
)
def test_what_needs_other_kernels_is_not_replayed(changes, segments):
    model = prepared(tiny_run(config=CONFIG | changes), "cuda")[0].model
    assert not can_replay(model, Batch(BATCH.tokens, segments))


@pytest.mark.parametrize(
    "capability, free_bytes, is_asked, expected",
    [(8, 2**30, True, True), (7, 2**30, True, False), (8, 0, True, False), (8, 2**30, False, False)],
    ids=["--compile", "no flash attention", "full card", "default"],
)
def test_a_peer_tries_graphs_only_if_asked_and_with_the_kernels_and_the_memory(
    meter, tmp_path, monkeypatch, capability, free_bytes, is_asked, expected
):
    meter.capability = capability
    run = tiny_run(lora=True, config=CONFIG)
    plan = plan_part(run, PeerConfig(no_validation=True, compile=is_asked), CUDA, statuses={}, peer_id="")
    needed = replace(plan.needed, gpu_limit_bytes=plan.needed.gpu_bytes + free_bytes)
    monkeypatch.setattr(type(plan), "needed", needed)
    held = prepared(run, "cuda")[0]
    trials = trials_of(plan, held, CUDA, tmp_path, remaining_tokens=lambda: 0, emit=print)
    assert trials.may_replay == expected
