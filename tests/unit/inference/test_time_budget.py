"""Scoring on a slow machine, with a clock that advances at each forward pass."""

import contextlib
import itertools
from types import SimpleNamespace

import pytest

from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation import measurement
from swarm.evaluation.dataset import make_dataset
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.shared_scorecard import SharedScorecard
from swarm.evaluation.online.time_budget import TimeBudget
from swarm.evaluation.online.validator import Validator
from swarm.events import Activity, Bus, Progress
from swarm.participant.node import PeerPhase
from swarm.train.loop.boundary import Boundary
from swarm.train.loop.meter import TrainingMeter
from swarm.train.storage.scorecard import read_scorecard
from tests.unit.inference.support import adapted, make_weights, moved
from tests.unit.inference.test_shared_scorecard import finish, make_peer
from tests.unit.inference.test_validator import Peer
from tests.unit.post_training.support import write_rows

RUN_S, PASS_S = 1_500, 3
THINKING = (
    "{% for m in messages %}{{ m.role }}: {% if m.role == 'assistant' %}<think>\n{{ m.reasoning_content or '' }}\n"
    "</think>\n\n{% endif %}{{ m.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant: {% endif %}"
)


@pytest.fixture
def weights(tmp_path):
    rows = write_rows(tmp_path / "rows.jsonl", [{"prompt": f"Is {n} fine?", "completion": " yes"} for n in range(999)])
    sources = {"rows": {"format": "chat", "files": [str(rows)], "held_out_percent": 20}}
    return make_weights(
        tmp_path, **adapted(tmp_path / "base"), data=None, train={"sequence_length": 64}, sources=sources
    )


@pytest.mark.ci
def test_a_slow_machine_scores_fewer_rows_within_its_share_and_says_so(tmp_path, weights):
    peer, now, said = make_peer(tmp_path / "ada", weights, {}, "Ada"), [0.0], []
    evaluator = Evaluator(peer)
    evaluator.budget = budget = TimeBudget(peer, clock=lambda: now[-1])
    evaluator.between = lambda: now.append(now[-1] + PASS_S)
    peer.bus.emit(Progress(0, 0, 1.0, weights.run.train.total_tokens / RUN_S, 1))
    peer.bus.listen(said.append)
    results, last_s = [evaluator.validate(weights.states, evaluator.original, None)], budget.spent_s
    for milestone in range(1, 11):
        now.append(now[-1] + RUN_S / 10)
        if milestone == 10 or budget.allows(last_s):
            states, began_s = [moved(state, tokens=milestone) for state in weights.states], budget.spent_s
            results.append(evaluator.validate(states, evaluator.measurement(states), results[0]))
            last_s = budget.spent_s - began_s
    evaluator.measure_result(states)
    card = evaluator.scorecard(states)
    assert budget.spent_s < 0.15 * now[-1] and len(results) > 2
    assert len({(one.held_out, one.targets) for one in results}) == 1 and results[0].left_out > 100
    assert card.scores[-1].rows > len(results[0].rows["loss"]) and card.verdict
    assert "losses are left out for lack of time" in card.warnings[0]
    assert said[0].text.startswith("for the scores of the original (")


@pytest.mark.ci
def test_an_interrupted_scorecard_keeps_its_rows(tmp_path, weights):
    peer, passes = make_peer(tmp_path / "ada", weights, {}, "Ada"), itertools.count()
    scorecard = SharedScorecard(peer)

    def interrupt():
        if next(passes) == 4:
            raise KeyboardInterrupt

    scorecard.evaluator.between = interrupt
    with pytest.raises(KeyboardInterrupt):
        finish(scorecard, weights)
    card = read_scorecard(peer.entry.folder)
    assert card.scores[0].rows >= 8 and "left out" in card.warnings[0] and not card.verdict


def test_a_stop_ends_the_baseline_at_the_next_pass_and_the_next_start_continues_it(tmp_path, monkeypatch):
    peer, passes, predict = Peer(tmp_path, make_weights(tmp_path)), [], measurement.predictions_of
    monkeypatch.setattr(measurement, "predictions_of", lambda *args: passes.append(1) or predict(*args))
    with contextlib.closing(Validator(peer, should_stop=lambda: len(passes) == 2)) as validator:
        validator.finish()
    assert len(passes) == 2
    (first,) = peer.train()
    assert len(passes) == len(first.rows["loss"]) > 2 and len(first.samples) == 3


def test_a_measurement_on_the_training_thread_waits_while_the_peer_stops_training(tmp_path, monkeypatch):
    monkeypatch.setattr("torch.get_num_threads", lambda: 10_000)
    weights = make_weights(tmp_path)
    peer, rows = Peer(tmp_path, weights), []
    peer.trainer, peer.boundary = TrainingMeter(), Boundary()
    evaluator, phases = Evaluator(peer), iter([PeerPhase.ACTIVE, PeerPhase.LEAVING, PeerPhase.LEAVING])

    def advance():
        peer.phase = next(phases, PeerPhase.STOPPED)
        rows.append(len(evaluator.original.log_probs))

    evaluator.between = advance
    assert evaluator.validate(weights.states, evaluator.original, None).left_out == 0
    assert rows[:6] == [0, 1, 1, 1, 1, 2]


def test_the_status_names_a_measurement_that_holds_up_the_training(tmp_path):
    peer = Peer(tmp_path, make_weights(tmp_path))
    peer.trainer = TrainingMeter()
    with TimeBudget(peer, clock=itertools.count(0, 10).__next__).spending("it", blocks_training=True) as on_progress:
        on_progress(3, 40)
        assert peer.trainer.scoring == Activity("waiting", "for the scores of it (3 of 40, 10 s)")
    assert peer.trainer.scoring is None


@pytest.mark.parametrize("thought", ["", "Hm."])
def test_a_model_may_think_only_if_the_row_has_a_thought(thought):
    tokenizer = byte_tokenizer()
    tokenizer.chat_template = THINKING
    answer = {"role": "assistant", "content": "yes", **({"reasoning_content": thought} if thought else {})}
    rows = [{"messages": [{"role": "user", "content": "Fine?"}, answer]}]
    (example,) = make_dataset({"rows": rows}, [], tokenizer, length=256).examples
    assert example.reference == "yes" and (example.max_tokens > 1_024) == bool(thought)
    assert tokenizer.decode(list(example.prompt)).endswith("</think>\n\n") == (not thought)


def test_a_run_of_ten_minutes_has_results_on_its_way(monkeypatch):
    monkeypatch.setattr(TimeBudget, "_run_s", 600.0)
    now, measured = [0.0], []
    budget = TimeBudget(SimpleNamespace(bus=Bus(), trainer=None), clock=lambda: now[-1])
    for tenth in range(10):
        if budget.allows(20.0):
            measured.append(tenth)
            with budget.spending("the model"):
                now.append(now[-1] + 20.0)
        now.append(now[-1] + 60.0)
    assert measured == [0, 1, 2]
