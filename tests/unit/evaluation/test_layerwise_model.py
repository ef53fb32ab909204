"""A model that is read layer by layer has the scores of one in memory."""

import itertools
import math
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch

from swarm.averaging.state.global_state import stored_state
from swarm.averaging.state.state_store import StateStore
from swarm.data.base.batch import Batch
from swarm.evaluation import layerwise_model
from swarm.evaluation.dataset import Subset
from swarm.evaluation.layerwise_model import LayerwiseModel
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.online import evaluator as evaluator_module
from swarm.evaluation.online.evaluator import NOT_GENERATED, Evaluator
from swarm.evaluation.online.stored_model import WORD_FOR_WORD, StoredModelScorer
from swarm.events import Check, Warning
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.inference.local_model import LocalModel
from swarm.model.objectives.training_loss import predictions_of
from swarm.model.tensors import named_tensors
from swarm.peer.phase import PeerPhase
from swarm.train.boundary import Boundary
from swarm.train.held_model import CPU, build_held_model, load_states
from swarm.train.meter import TrainingMeter
from swarm.train.state_weights import state_reader
from tests.unit.evaluation.test_validator import Peer
from tests.unit.inference.support import make_weights, moved
from tests.unit.model.test_initial_weights import run_of
from tests.unit.post_training.support import write_rows

IDS = torch.randint(3, 257, (2, 12), generator=torch.Generator().manual_seed(0))
BATCHES = [Batch(IDS[:1]), Batch(IDS[1:], (((0, 1), (-2, 4), (0, 7)),))]


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("family", "fragments"), [("llama", 2), ("gptj", 2), ("gpt2", 2), ("opt", 2), ("gemma2", 2), ("mixtral", 1)]
)
def test_predictions_equal_those_of_the_whole_model(family, fragments, monkeypatch):
    monkeypatch.setattr(layerwise_model, "HEAD_SLICE_ROWS", 100)
    monkeypatch.setattr(layerwise_model, "HEAD_TARGETS", 8)
    run = replace(run_of(family), fragments=fragments)
    held = build_held_model(run)
    states = [moved(state, tokens=1) for state in held.states.values()]
    counts = Counter()

    def read(name, start, end):
        counts[name] += end - start
        return state_reader(held.layouts, states)(name, start, end)

    model = LayerwiseModel(run, dict(named_tensors(held.model)), read, CPU)
    found = model.predict(BATCHES, 150, lambda: None)
    passes = {counts[name] / one.numel() for name, one in held.model.named_parameters() if ".1." in name}
    assert passes == {1 if fragments > 1 else len(BATCHES)}
    load_states(held, states)
    whole = LocalModel(held.model)
    wanted = torch.cat([predictions_of(held.model, batch).log_probs() for batch in BATCHES])
    torch.testing.assert_close(found.log_probs, wanted)
    assert found.greedy_ids[:11].equal(held.model(IDS[:1]).logits[0, :-1, :150].argmax(1))
    for ids in [5, 200], [5, 200, 7]:
        torch.testing.assert_close(model.next_logits(ids), whole.next_logits(ids))


def test_a_staged_model_whose_head_cannot_be_sliced_predicts_the_same():
    run = replace(run_of("llama"), fragments=2)
    held = build_held_model(run)
    read = state_reader(held.layouts, [moved(state, tokens=1) for state in held.states.values()])
    model = LayerwiseModel(run, dict(named_tensors(held.model)), read, CPU)
    wanted = model.predict(BATCHES, 150, lambda: None)
    model._lm_head_form = None
    found = model.predict(BATCHES, 150, lambda: None)
    torch.testing.assert_close(found.log_probs, wanted.log_probs)
    assert not model.reads_between_blocks


@pytest.fixture
def weights(tmp_path):
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"Is {n} fine?", "completion": " yes"} for n in range(60)])
    sources = {"rows": {"format": "chat", "files": [str(rows)], "held_out_percent": 30}}
    return make_weights(tmp_path, data=None, train={"sequence_length": 64}, sources=sources)


def peer_with(folder, weights, **mode):
    folder.mkdir(exist_ok=True)
    peer = Peer(folder, weights)
    peer.device = CPU
    peer.plan = replace(peer.plan, planner=peer.plan.planner.with_mode(**mode))
    return peer


def scorecard_of(peer, weights):
    evaluator = Evaluator(peer)
    evaluator.measure_result(weights.states)
    return evaluator.scorecard(weights.states)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("mode", [{"offloads_layers": True}, {"retention": FILE_RETENTION}])
def test_the_scorecard_is_the_same_without_a_second_copy(tmp_path, weights, monkeypatch, mode):
    wanted = scorecard_of(peer_with(tmp_path / "a", weights), weights)
    monkeypatch.delattr(evaluator_module, "model_with_states")
    monkeypatch.delattr(StoredModelScorer, "load")
    found = scorecard_of(peer_with(tmp_path / "b", weights, **mode), weights)
    assert found.samples == wanted.samples != []
    for one, other in zip(found.scores, wanted.scores, strict=True):
        assert one.model_dump() == pytest.approx(other.model_dump(), abs=2e-4)


def test_other_initial_weights_are_not_taken_for_the_original(weights):
    stored = StoredModelScorer(replace(weights.run, seed=99), weights.states, None, CPU)
    assert stored.by_layer(torch.float32, is_original=True) is None


def test_slow_reading_skips_generation_and_says_so(tmp_path, weights, monkeypatch):
    monkeypatch.setattr(layerwise_model, "time", SimpleNamespace(monotonic=itertools.count(0, 10).__next__))
    peer = peer_with(tmp_path, weights, offloads_layers=True)
    card = scorecard_of(peer, weights)
    assert [event.text for event in peer.events if isinstance(event, Check)] == [NOT_GENERATED]
    assert card.warnings == [WORD_FOR_WORD] and (card.scores[0].name, card.scores[0].before) == ("answers right", 0)


def test_an_aborted_pass_does_not_make_reading_seem_fast(tmp_path, weights, monkeypatch):
    monkeypatch.setattr(layerwise_model, "time", SimpleNamespace(monotonic=itertools.count().__next__))
    model = Evaluator(peer_with(tmp_path, weights, offloads_layers=True))._held_model(weights.states)
    model.predict(BATCHES, 150, lambda: None)
    whole_s = model.read_s
    with pytest.raises(TimeoutError):
        model.predict(BATCHES, 150, Mock(side_effect=TimeoutError))
    assert model.read_s == whole_s > 0


@pytest.mark.parametrize("seconds", [0, math.inf])
def test_a_pass_has_all_rows_unless_time_may_run_out(tmp_path, weights, monkeypatch, seconds):
    passes = []
    predict = LayerwiseModel.predict
    monkeypatch.setattr(LayerwiseModel, "predict", lambda *args: (predict(*args), passes.append(1))[0])
    evaluator = Evaluator(peer_with(tmp_path, weights, offloads_layers=True))
    subset = Subset(evaluator.held_out.for_scorecard.losses, [])
    covered = evaluator.measure(weights.states, evaluator.original, subset, seconds)
    assert passes == [1] and covered.losses and (covered == subset) == (seconds > 0)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("copies", [1.5, 2])
def test_the_best_checkpoint_leaves_room_for_the_next_one(tmp_path, weights, monkeypatch, copies):
    free = copies * sum(state.num_bytes for state in weights.states)
    monkeypatch.setattr("swarm.evaluation.online.validator.free_bytes", lambda _: free)
    peer = peer_with(tmp_path, weights, retention=FILE_RETENTION)
    peer.averager.states = lambda: [one.with_vectors(stored_state(0, one.vectors).vectors) for one in peer._states]
    assert peer.train((50_000,), (100_000,))[-1].swarm_tokens == 100_000
    assert peer.entry.store.best.exists() == (copies == 2)
    assert sum(isinstance(event, Warning) for event in peer.events) == (copies < 2)


def measure_beside_training(peer, weights, subset, monkeypatch, *, may_compile=False, is_training=True):
    """Returns the measurement of a replayed state, and the threads that have read and computed its blocks."""
    read_by = set()
    computed_by = set()
    loaded = LayerwiseModel._loaded

    def noting_threads(model, block):
        is_read = any(parameter in model._unread for parameter in block.parameters())
        thread = "training" if threading.current_thread() is threading.main_thread() else "validation"
        (read_by if is_read else computed_by).add(thread)
        return loaded(model, block)

    monkeypatch.setattr(LayerwiseModel, "_loaded", noting_threads)
    monkeypatch.setattr(evaluator_module, "_has_idle_cores", lambda: False)
    store = StateStore(FILE_RETENTION)
    states = [one.with_vectors(store.next_vectors(one, lambda window, *_: window)) for one in weights.states]
    peer.trainer = TrainingMeter()
    peer.trainer.may_compile = may_compile
    peer.phase = PeerPhase.ACTIVE
    peer.boundary = Boundary()
    peer.boundary.begin_training()
    evaluator = Evaluator(peer)
    evaluator.budget.is_training = is_training
    found = Measurement(evaluator.held_out.dataset)
    with ThreadPoolExecutor(1) as pool:
        measured = pool.submit(evaluator.measure, states, found, subset, math.inf)
        while not measured.done():
            peer.boundary.run_pending(wait_s=0.01)
    assert measured.result() == found.covered(subset)
    return found, read_by, computed_by


def measured_at_rest(peer, weights, subset):
    evaluator = Evaluator(peer)
    wanted = Measurement(evaluator.held_out.dataset)
    evaluator.measure(weights.states, wanted, subset, math.inf)
    return wanted


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(
    ("has_memory", "may_compile", "reader", "computer"),
    [
        (True, False, "validation", "validation"),
        (True, True, "validation", "training"),
        (False, False, "training", "training"),
    ],
)
def test_outer_steps_are_repeated_outside_the_training_thread(
    tmp_path, weights, monkeypatch, has_memory, may_compile, reader, computer
):
    peer = peer_with(
        tmp_path, weights, retention=FILE_RETENTION, offloads_layers=True, validates_concurrently=has_memory
    )
    subset = Subset(Evaluator(peer).held_out.for_scorecard.losses, [])
    wanted = measured_at_rest(peer, weights, subset)
    found, read_by, computed_by = measure_beside_training(peer, weights, subset, monkeypatch, may_compile=may_compile)
    assert found.covered(subset) == subset and found.log_probs == wanted.log_probs
    assert (read_by, computed_by) == ({reader}, {computer})


@pytest.mark.nightly(after=2)
@pytest.mark.parametrize(
    ("may_compile", "is_training", "reader"),
    [(False, True, "validation"), (True, True, None), (True, False, "training")],
)
def test_answers_repeat_no_outer_step_on_a_thread_that_trains(
    tmp_path, weights, monkeypatch, may_compile, is_training, reader
):
    peer = peer_with(tmp_path, weights, retention=FILE_RETENTION, validates_concurrently=True)
    subset = Subset([], Evaluator(peer).held_out.for_scorecard.answers[:2])
    wanted = measured_at_rest(peer, weights, subset)
    found, read_by, _ = measure_beside_training(
        peer, weights, subset, monkeypatch, may_compile=may_compile, is_training=is_training
    )
    said = [event.text for event in peer.events if isinstance(event, Check)]
    if reader is None:
        assert (found.answers, said) == ({}, [NOT_GENERATED]) and "training" not in read_by
    else:
        assert found.answers == wanted.answers != {} and not said and read_by == {reader}


def test_a_device_for_one_thread_leaves_replayed_weights_to_the_cpu(tmp_path, weights, monkeypatch):
    peer = peer_with(tmp_path, weights, retention=FILE_RETENTION, offloads_layers=True, validates_concurrently=True)
    subset = Subset(Evaluator(peer).held_out.for_scorecard.losses, [])
    wanted = measured_at_rest(peer, weights, subset)
    peer.device = torch.device("mps")  # any use of it fails
    found, read_by, computed_by = measure_beside_training(peer, weights, subset, monkeypatch)
    assert found.log_probs == wanted.log_probs and read_by == computed_by == {"validation"}


@pytest.mark.parametrize("blocks_training", [False, True])
def test_answers_beside_a_step_stay_within_the_plan_of_a_gpu(tmp_path, weights, monkeypatch, blocks_training):
    peer = peer_with(tmp_path, weights)
    full = replace(peer.plan.memory_plan, gpu_limit_bytes=peer.plan.memory_plan.gpu_bytes + 1000)
    evaluator = Evaluator(peer)
    evaluator.budget.is_training = True
    evaluator._device = torch.device("cuda")
    monkeypatch.setattr(peer, "plan", SimpleNamespace(memory_plan=full))
    assert (evaluator._unplanned_bytes(blocks_training=blocks_training) > 1000) == blocks_training
