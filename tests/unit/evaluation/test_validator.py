"""When a peer measures its model, which checkpoint it keeps, and which one the commands then use."""

import dataclasses
import json
import math
import shlex
import signal
import threading
import time
from types import SimpleNamespace

import pytest
import torch

from swarm.averaging.state.control import NO_CHANGES, Changes
from swarm.checkpoint.scores.validation_record import (
    MAX_CURVE_POINTS,
    extend_curve,
    is_better,
    is_clearly_better,
    read_validations,
)
from swarm.cli import chat, evaluate, export
from swarm.data.files.local_files import LocalFiles
from swarm.data.text.tokenizer import load_tokenizer
from swarm.evaluation.held_out_evaluation import held_out_report
from swarm.evaluation.online.best_checkpoint import is_overfitting, keep_if_best, overfitting_warning
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.validator import Validator
from swarm.events import Bus, Check, Round, Validation, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.inference.local_model import LocalModel
from swarm.peer.result.own_result import result_of
from swarm.peer.result.result_file import save_result
from swarm.store.models import Wanted
from swarm.train.memory.memory_planner import planner_of
from swarm.ui.ending import ending_of, held_out_summary
from tests.features import tensors_of
from tests.unit.inference.support import GPTJ, make_home, make_weights, moved, recipe


def result(tokens, loss, right=0, questions=0, targets=400):
    return Validation(tokens, loss, right, questions, targets=targets, held_out="a")


def note(folder, weights, *results):
    for one in results:
        keep_if_best(
            RunStore(folder), one, [moved(state, tokens=one.swarm_tokens) for state in weights.states], run=weights.run
        )
    return read_validations(RunStore(folder))


@pytest.mark.parametrize(
    ("earlier", "later", "wins", "wins_clearly"),
    [
        ((2.0, 0, 0), (1.9, 0, 0), False, False),
        ((2.0, 0, 0), (2.03, 0, 0), True, False),
        (
            (1.95, 0, 15),
            (2.85, 1, 15),
            True,
            True,
        ),  # one lucky answer does not save a model that has memorized its text
        ((1.0, 9, 15), (0.9, 6, 15), False, False),  # three of 15 answers are noise
        ((1.0, 80, 100), (0.9, 72, 100), False, False),
        ((1.0, 80, 100), (0.9, 55, 100), True, True),
        ((0.2, 110, 150), (0.4, 113, 150), False, False),  # a classifier that has become confident
        ((2.0, 0, 0), (math.nan, 0, 0), True, True),
    ],
)
def test_the_loss_decides_unless_the_answers_differ_by_more_than_noise(earlier, later, wins, wins_clearly):
    earlier, later = result(10, *earlier), result(20, *later)
    assert (is_better(earlier, later), is_clearly_better(earlier, later)) == (wins, wins_clearly)


def test_a_long_curve_keeps_its_ends_and_few_samples():
    curve = ()
    for tokens in range(1000):
        curve = extend_curve(curve, dataclasses.replace(result(tokens, 1.0), samples=[{"prompt": "", "text": ""}]))
    tokens = [one.swarm_tokens for one in curve]
    assert len(curve) == MAX_CURVE_POINTS and (tokens[0], tokens[-1]) == (0, 999)
    assert max(after - before for before, after in zip(tokens, tokens[1:], strict=False)) <= 10
    assert curve[0].samples and curve[-1].samples and sum(bool(one.samples) for one in curve) <= 13
    assert extend_curve(curve, result(3, 2.0))[-1].swarm_tokens == 3, "after a rollback"


def test_a_record_without_a_curve_is_read(tmp_path):
    first, best, newest = ({"swarm_tokens": tokens, "loss": loss} for tokens, loss in ((0, 5), (10, 2), (20, 3)))
    (tmp_path / "validation.json").write_text(json.dumps(dict(held_out="a", first=first, best=best, newest=newest)))
    record = read_validations(RunStore(tmp_path))
    assert [(one.loss, one.held_out) for one in record.curve] == [(5, "a"), (2, "a"), (3, "a")] and record.prefers_best


def test_the_best_is_kept_and_exported(tmp_path, capsys):
    weights = make_weights(tmp_path)
    folder = make_home(tmp_path / "home", weights)
    command = [str(tmp_path / "out"), "--home", str(tmp_path / "home"), "--best", "--json"]
    note(folder, weights, result(0, 5.0))
    assert export.main(command) == 1 and "no best checkpoint" in capsys.readouterr().err
    record = note(folder, weights, result(10, 2.0), result(20, 1.5), result(30, 1.8), result(40, math.nan))
    assert not is_overfitting(record) and is_overfitting(note(folder, weights, result(50, 1.9)))
    assert export.main(command) == 0 and json.loads(capsys.readouterr().out)["tokens"] == 20
    assert len(list((folder / "best").iterdir())) == 1 and record.first.loss == 5.0


def test_a_collapse_is_not_called_overfitting(tmp_path):
    record = note(tmp_path, make_weights(tmp_path), result(0, 10.4), result(10, 3.0), result(20, 9.0), result(30, 9.0))
    text = overfitting_warning(record).text
    assert "collapsed" in text and "rollback" in text and "overfit" not in text


def test_a_model_that_never_improved_gets_other_advice(tmp_path):
    record = note(tmp_path, make_weights(tmp_path), result(0, 4.4), result(10, 5.5), result(20, 5.8), result(30, 5.9))
    assert is_overfitting(record) and "learning rate" in overfitting_warning(record).text
    assert "learning rate" in held_out_summary(record)[-1]


@pytest.mark.parametrize(("tokens", "loss", "is_told"), [(30, 3.6, False), (30, 9.0, True), (2500, 3.6, True)])
def test_before_the_last_phase_only_a_collapse_is_reported(tmp_path, tokens, loss, is_told):
    weights = make_weights(tmp_path, **recipe(tmp_path))
    results = result(0, 10.4), result(tokens - 20, 3.0), result(tokens - 10, loss), result(tokens, loss)
    assert is_overfitting(note(tmp_path, weights, *results), weights.run) == is_told


def test_a_checkpoint_of_an_earlier_phase_is_never_the_best(tmp_path):
    weights = make_weights(tmp_path, **recipe(tmp_path))
    assert note(tmp_path, weights, result(1000, 1.0), result(2000, 3.0), result(3000, 4.0)).best.swarm_tokens == 2000


def test_a_stored_result_overrules_this_peers_measurements_only_for_its_own_weights(tmp_path):
    weights, store = make_weights(tmp_path, tokens=100_000), RunStore(tmp_path)
    note(tmp_path, weights, result(0, 5.0), result(20, 2.0), result(100_000, 3.0))
    wanted = Wanted(weights.run.fragments)
    proposed = result_of(weights.run, store, weights.states, wanted)
    assert {tip.tokens for tip in proposed.best} == {20}
    save_result(store, proposed.model_copy(update={"best": []}))
    assert not result_of(weights.run, store, weights.states, wanted).best
    further = [moved(state, tokens=100_001) for state in weights.states]
    assert result_of(weights.run, store, further, wanted).best == proposed.best


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("tokens", "last_loss", "expected"),
    [
        (100_000, 3.0, 20),
        (100_000, 2.01, 100_000),
        (50_000, 3.0, 50_000),
    ],
    ids=["overfitted", "within noise", "not complete"],
)
def test_a_complete_run_leads_to_its_best_model(tmp_path, capsys, tokens, last_loss, expected):
    weights, home = make_weights(tmp_path, tokens=tokens), tmp_path / "home"
    note(make_home(home, weights), weights, result(0, 5.0), result(20, 2.0), result(tokens, last_loss))

    def answer(command, *words):
        assert command.main([*map(str, words), "--json"]) == 0
        out, err = capsys.readouterr()
        return json.loads(out), err

    exported, said = answer(export, tmp_path / "out", "--home", home)
    assert exported["tokens"] == expected and exported["is_best"] == ("--newest" in said) == (expected == 20)
    assert ("--best" in said) == (last_loss == 3.0 and expected != 20)
    with Home.open(home) as opened:
        steps = ending_of(weights.run, opened, tokens=tokens).next_steps
    assert ("--best" in shlex.split(steps["export it"])) == (last_loss == 3.0) and "--private" in steps["share it"]
    if expected == 20:
        assert answer(evaluate, home, "--sequences", 1)[0]["trained_tokens"] == 20
        assert answer(chat, home, "--prompt", "a", "--max-tokens", 1)[0]["trained_tokens"] == 20
        assert answer(chat, home, "--prompt", "a", "--max-tokens", 1, "--newest")[0]["trained_tokens"] == tokens
        assert answer(export, tmp_path / "out", "--home", home, "--newest")[0]["tokens"] == tokens
        assert chat.main([str(tmp_path / "out"), "--best"]) == 2


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("has_tasks", "vocabulary"), [(False, 300), (True, 300), (True, 1024)])
def test_a_peer_measures_the_loss_that_evaluate_reports(tmp_path, has_tasks, vocabulary):
    """From 1024 tokens on, logits are computed for targets only."""
    changes = {**recipe(tmp_path), "phases": [{"objective": "answers"}]} if has_tasks else {}
    weights = make_weights(tmp_path, model={"config": {**GPTJ, "vocab_size": vocabulary}}, **changes)
    run, model = weights.run, weights.load().model
    evaluator = Evaluator(Peer(tmp_path, weights))
    found = evaluator.validate(weights.states, evaluator.measurement(weights.states), None)
    report = held_out_report(run, LocalModel(model), load_tokenizer(run), vocabulary=vocabulary)
    assert found.loss == pytest.approx(report["nats_per_token"], abs=1e-4) and found.targets == report["tokens"]
    assert (found.questions > 0) == has_tasks and found.right == 0


class Peer:
    """As much of a `Participant` as a validator uses. Its rounds take no time."""

    def __init__(self, tmp_path, weights, *, new_swarm=True, others=0):
        self.run, self.bus, self.events, self._start = weights.run, Bus(), [], weights.states
        self.bus.listen(self.events.append)
        self.config = SimpleNamespace(no_validation=False, new_swarm=new_swarm, max_memory=None)
        self.trainer = None
        self.schedule = None
        self.home = SimpleNamespace(path=tmp_path)
        self.entry = SimpleNamespace(folder=tmp_path, store=RunStore(tmp_path), files=LocalFiles(), base_folder=None)
        self.reward = None
        self.plan = planner_of(self.run, on_gpu=False, main_bytes=10**10, gpu_bytes=0).plan_span((0, 2), "")
        self.tensors, self.alive_statuses = tensors_of(weights.held), dict.fromkeys(range(others + 1))
        self.changes = NO_CHANGES
        self.averager = self.run_view = SimpleNamespace(
            states=lambda: self._states, total_tokens=lambda: self.run.train.total_tokens, changes=lambda: self.changes
        )
        self.network = SimpleNamespace(
            peer_id="me",
            endpoint=SimpleNamespace(register_handler=lambda *_, **__: None),
            directory=SimpleNamespace(alive=dict),
        )
        self.is_complete = lambda: True
        self.commit(0)

    def commit(self, tokens, noise=0.0):
        """`noise` on the weights makes the model worse."""
        rng = torch.Generator().manual_seed(0)
        self._states = [
            dataclasses.replace(
                one, tokens=tokens, weights=one.weights + noise * torch.randn(one.weights.shape, generator=rng)
            )
            for one in self._start
        ]
        self.bus.emit(Round(0, 1, "", 1, 1, 0, 0, 0.0))

    def train(self, *rounds):
        with Validator(self) as running:
            for one in rounds:
                self.commit(*one)
            running.finish()
        return [event for event in self.events if isinstance(event, Validation)]


@pytest.fixture
def no_samples(monkeypatch):
    monkeypatch.setattr(Validator, "_samples", lambda *_, **__: [])


@pytest.mark.nightly
def test_even_the_quickest_run_is_measured_after_each_tenth_and_overfitting_is_told_once(
    tmp_path, no_samples, monkeypatch
):
    # The thread has a low priority, so the load of the machine would decide how many milestones fit into the limit.
    monkeypatch.setattr("swarm.evaluation.online.validator.BACKLOG_S", math.inf)
    peer = Peer(tmp_path, make_weights(tmp_path), others=3)
    results = peer.train(*((2_500 * step, max(0, step - 16) / 20) for step in range(1, 41)))
    assert [one.swarm_tokens for one in results] == list(range(0, 100_001, 10_000))
    assert list(read_validations(RunStore(tmp_path)).curve) == results and all(one.weights_time for one in results)
    [warning] = [event for event in peer.events if isinstance(event, Warning)]
    assert warning.topic == "overfitting" and "at 40k tokens" in warning.text and "--best" in warning.text


@pytest.mark.slow
def test_weights_that_a_rollback_discards_are_measured_only_at_the_end(tmp_path, no_samples):
    peer = Peer(tmp_path, make_weights(tmp_path))
    peer.changes = Changes(number=1, rollback_number=1)
    assert [one.swarm_tokens for one in peer.train((10_000,), (20_000,), (100_000,))] == [0, 100_000]


@pytest.mark.slow
def test_the_model_is_measured_if_and_only_if_the_plan_has_room_for_it(tmp_path, no_samples):
    weights = make_weights(tmp_path)

    def measured(*, validates):
        peer = Peer(tmp_path, weights)
        full = dataclasses.replace(peer.plan.memory_plan, main_limit_bytes=peer.plan.memory_plan.main_bytes)
        planner = dataclasses.replace(peer.plan.planner, validates=validates)
        peer.plan = dataclasses.replace(peer.plan, memory_plan=full, planner=planner)
        peer.alive_statuses = {"other": SimpleNamespace(held=lambda: [0])}
        return [one.swarm_tokens for one in peer.train((100_000,))], peer.events

    assert measured(validates=True)[0] == [0, 100_000]
    tokens, events = measured(validates=False)
    assert not tokens and any(isinstance(event, Check) and "no memory" in event.text for event in events)


@pytest.mark.slow
def test_the_best_checkpoint_survives_a_restart_and_a_change_of_the_text(tmp_path, no_samples):
    weights = make_weights(tmp_path)
    Peer(tmp_path, weights).train((10_000, 0.0), (20_000, 1.0))

    def restart(tokens):
        peer = Peer(tmp_path, weights)
        peer.commit(tokens, 1.0)
        peer.train()
        record, [manifest] = read_validations(RunStore(tmp_path)), tmp_path.glob("best/*/manifest.json")
        assert record.best.swarm_tokens == json.loads(manifest.read_text())["fragments"][0]["tokens"] == 10_000
        return record

    before = restart(30_000)
    assert [one.swarm_tokens for one in before.curve] == [0, 10_000, 20_000, 30_000]
    (tmp_path / "text.txt").write_text("Another text altogether. " * 500)
    after = restart(40_000)
    assert after.held_out != before.held_out and [one.swarm_tokens for one in after.curve] == [10_000, 40_000]


@pytest.mark.slow
def test_after_ctrl_c_in_the_last_measurement_close_waits_for_its_thread(tmp_path, monkeypatch):
    """A process that exits while a thread is inside torch aborts."""
    steps = []

    def measure(evaluator, *_, **__):
        time.sleep(0.3)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR2)
        time.sleep(0.3)
        steps.append("torch returns")
        evaluator.between()

    monkeypatch.setattr(Evaluator, "validate", measure)
    before = signal.signal(signal.SIGUSR2, signal.default_int_handler)
    running = Validator(Peer(tmp_path, make_weights(tmp_path)))
    try:
        with pytest.raises(KeyboardInterrupt):
            running.start()
            running.finish()
    finally:
        signal.signal(signal.SIGUSR2, before)
        running.close()
    assert steps == ["torch returns"]


def test_a_model_of_which_one_fragment_is_trained_is_not_reported_as_the_start(tmp_path, no_samples):
    peer = Peer(tmp_path, make_weights(tmp_path))
    peer._states[0] = dataclasses.replace(peer._states[0], tokens=500)
    assert [one.swarm_tokens for one in peer.train((100_000,))] == [100_000]


@pytest.mark.nightly
def test_large_best_checkpoints_are_spread_over_the_run(tmp_path, no_samples, monkeypatch):
    monkeypatch.setattr("swarm.evaluation.online.validator.BACKLOG_S", math.inf)
    weights = make_weights(tmp_path)
    written = []
    size = sum(state.num_bytes for state in weights.states)
    monkeypatch.setattr("swarm.host.hardware.write_budget.BEST_BYTES", 3.3 * size)
    monkeypatch.setattr(
        "swarm.evaluation.online.best_checkpoint.keep_best",
        lambda store, states: written.append(states[0].tokens),
    )
    Peer(tmp_path, weights).train(*[(tokens,) for tokens in (20_000, 40_000, 50_000, 70_000, 100_000)])
    assert written == [40_000, 70_000, 100_000]


@pytest.mark.slow
def test_only_the_last_best_checkpoint_may_exceed_the_budget_of_all_writes(tmp_path, no_samples, monkeypatch):
    monkeypatch.setattr("swarm.host.hardware.write_budget.ALL_WRITES.allows", lambda num_bytes: False)
    Peer(tmp_path, make_weights(tmp_path)).train((20_000,), (100_000, 1.0))
    assert read_validations(RunStore(tmp_path)).best.swarm_tokens == 100_000
