"""Scoring on a slow machine, with a clock that advances at each forward pass."""

import itertools
from dataclasses import replace
from unittest import mock

import pytest
import torch

from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.scores.scorecard import read_scorecard
from swarm.checkpoint.scores.validation_record import read_validations
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation import measurement
from swarm.evaluation.dataset import Example, Subset, make_dataset
from swarm.evaluation.generation import Answer, certain_answer
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.shared_scorecard import SharedScorecard
from swarm.evaluation.online.stored_model import WORD_FOR_WORD, StoredModelScorer
from swarm.evaluation.online.time_budget import TimeBudget
from swarm.evaluation.online.validator import Validator
from swarm.events import Activity, Check, Progress, Validation
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.inference.generation import PromptFormat
from swarm.inference.local_model import LocalModel
from swarm.model.fragments import fragments_of
from swarm.peer.phase import PeerPhase
from swarm.train.boundary import Boundary
from swarm.train.meter import TrainingMeter
from tests.unit.evaluation.test_shared_scorecard import finish, make_peer
from tests.unit.evaluation.test_validator import Peer
from tests.unit.inference.support import adapted, make_weights, moved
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


@pytest.mark.nightly
def test_a_slow_machine_scores_fewer_rows_within_its_share_and_says_so(tmp_path, weights):
    peer, now, said = make_peer(tmp_path / "ada", weights, {}, "Ada"), [0.0], []
    evaluator = Evaluator(peer)
    evaluator.budget = budget = TimeBudget(peer, clock=lambda: now[-1])
    evaluator.between = lambda: now.append(now[-1] + PASS_S)
    peer.bus.emit(Progress(0, 0, 1.0, weights.run.train.total_tokens / RUN_S, 1))
    peer.bus.listen(said.append)
    results = [evaluator.validate(weights.states, evaluator.original, None)]
    for milestone in range(1, 11):
        now.append(now[-1] + RUN_S / 10)
        tokens = milestone * budget.total_tokens // 10
        states = [moved(state, tokens=tokens) for state in weights.states]
        began_s = budget.spent_s
        scores = milestone == 10 or budget.should_score(tokens)
        results.append(evaluator.validate(states, evaluator.measurement(states), results[0], with_answers=scores))
        if scores:
            budget.record_score(tokens, budget.spent_s - began_s, results[-1].questions)
    evaluator.measure_result(states)
    card = evaluator.scorecard(states)
    assert budget.spent_s < 0.15 * now[-1] and all(one.loss for one in results) and results[-1].questions
    assert len({(one.held_out, one.targets) for one in results}) == 1 and results[0].left_out > 100
    assert card.scores[-1].rows > len(results[0].rows["loss"]) and card.verdict
    assert any("losses are left out for lack of time" in warning for warning in card.warnings)
    assert said[0].text == "for the scores of the original"


@pytest.mark.slow
def test_an_interrupted_scorecard_keeps_its_rows(tmp_path, weights):
    peer, passes = make_peer(tmp_path / "ada", weights, {}, "Ada"), itertools.count()
    scorecard = SharedScorecard(peer)

    def interrupt():
        if next(passes) == 4:
            raise KeyboardInterrupt

    scorecard.evaluator.between = interrupt
    with pytest.raises(KeyboardInterrupt):
        finish(scorecard, weights)
    card = read_scorecard(RunStore(peer.entry.folder))
    assert card.scores[0].rows >= 8 and "left out" in card.warnings[0] and not card.verdict


@pytest.mark.slow
def test_a_stop_ends_the_baseline_at_the_next_pass_and_the_next_start_continues_it(tmp_path, monkeypatch):
    peer, passes, predict = Peer(tmp_path, make_weights(tmp_path)), [], measurement.predictions_of
    monkeypatch.setattr(measurement, "predictions_of", lambda *args: passes.append(len(args[1])) or predict(*args))

    class StopAfterTwoPasses:
        asked = property(lambda self: len(passes) == 2)

    with Validator(peer, stop=StopAfterTwoPasses()) as validator:
        validator.finish()
    assert len(passes) == 2
    (first,) = peer.train()
    assert len(passes) > 2 and sum(passes) == len(first.rows["loss"]) and len(first.samples) == 3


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
    assert rows[:6] == [0, 2, 2, 2, 2, 4], "a pass has two rows"


@pytest.mark.slow_repeats
@pytest.mark.parametrize("may_compile", [False, True])
def test_spare_cores_validate_beside_the_training_unless_it_may_compile(tmp_path, monkeypatch, may_compile):
    monkeypatch.setattr("torch.get_num_threads", lambda: 0)
    weights = make_weights(tmp_path)
    peer = Peer(tmp_path, weights)
    peer.trainer = TrainingMeter()
    peer.trainer.may_compile = may_compile
    peer.boundary = mock.Mock(wraps=Boundary())
    peer.phase = PeerPhase.ACTIVE
    evaluator = Evaluator(peer)
    assert evaluator.validate(weights.states, evaluator.original, None, with_answers=False).loss > 0
    assert peer.boundary.submit.called == may_compile


def test_a_loss_that_holds_up_the_training_gets_half_the_time(tmp_path, monkeypatch):
    weights = make_weights(tmp_path)
    evaluator = Evaluator(Peer(tmp_path, weights))
    evaluator.measure = mock.Mock(return_value=Subset([], []))
    for threads in (0, 10_000):
        monkeypatch.setattr("torch.get_num_threads", mock.Mock(return_value=threads))
        evaluator.validate(weights.states, evaluator.original, None, with_answers=False)
    assert [call.args[-1] for call in evaluator.measure.call_args_list] == [150, 75]


def test_the_status_names_a_measurement_that_holds_up_the_training(tmp_path):
    peer = Peer(tmp_path, make_weights(tmp_path))
    peer.trainer = TrainingMeter()
    with TimeBudget(peer, clock=itertools.count(0, 10).__next__).spending("it", blocks_training=True) as on_progress:
        on_progress(3, 40)
        assert peer.trainer.scoring == Activity("waiting", "for the scores of it")
        assert operations._running[-1].describe()["text"].startswith("scoring it: 3 of 40, for ")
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


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("slowdown", [1, 10])
def test_a_run_has_a_loss_in_each_tenth_and_a_score_in_each_quarter(tmp_path, weights, monkeypatch, slowdown):
    """At full speed, training takes ten minutes, a loss 5 s, the original's answers 14 s and later ones 7 s."""
    peer = Peer(tmp_path, weights)
    peer.entry.base_folder = str(tmp_path / "base")
    now = [0.0]
    evaluator = Evaluator(peer)
    evaluator.budget = TimeBudget(peer, clock=lambda: now[0])
    evaluator.held_out.for_scorecard = rows = evaluator.held_out.for_validation = Subset([*range(20)], [*range(20)])

    def wait(seconds):
        now[0] += slowdown * seconds

    def measure(into, model, form, subset, *, on_progress, **_):
        for index in sorted(set(subset.losses) - set(into.log_probs)):
            on_progress(0, 0)
            wait(5 / len(rows.losses))
            into.add_losses(index, [1 / (1 + now[0])])
        for index in sorted(set(subset.answers) - set(into.answers)):
            on_progress(0, 0)
            wait((14 if into is evaluator.original else 7) / len(rows.answers))
            into.answers[index] = Answer("no", "no", reward=0.0)

    monkeypatch.setattr(measurement.Measurement, "measure", measure)
    monkeypatch.setattr("swarm.evaluation.online.validator.BACKLOG_S", 600)
    peer.bus.listen(lambda event: isinstance(event, Validation) and event.swarm_tokens < 100_000 and wait(60))
    peer.bus.emit(Progress(0, 0, 1.0, 100_000 / 600 / slowdown, 1))
    with Validator(peer, evaluator) as validator:
        for tenth in range(1, 11):
            peer.commit(10_000 * tenth)
        validator.finish()
    results = [event for event in peer.events if isinstance(event, Validation)]
    assert [one.swarm_tokens for one in results] == list(range(0, 100_001, 10_000))
    scored = [one for one in results if one.questions == 20]
    assert [one.swarm_tokens // 10_000 for one in scored] == [0, 1, 3, 5, 8, 10]
    assert evaluator.budget.spent_s < 0.15 * now[0]
    assert list(read_validations(RunStore(tmp_path)).curve) == scored, "only these compete for the best checkpoint"
    assert sum(isinstance(event, Check) and "skip the answers" in event.text for event in peer.events) == 1


@pytest.mark.parametrize(("log_probs", "text"), [([-0.1, -0.6, -9.0], "a"), ([-0.1, -0.7, -0.1], None)])
def test_an_answer_is_certain_whatever_the_template_writes_after_its_end(log_probs, text):
    tokenizer = byte_tokenizer()
    ids = tokenizer.encode("?a\n", add_special_tokens=False)
    ids.insert(2, tokenizer.eos_token_id)
    example = Example("", {}, tuple(ids[:1]), "a", 8, (Batch(torch.tensor([ids])),))
    answer = certain_answer(tokenizer, PromptFormat(64, tokenizer.eos_token_id, 257), example, log_probs)
    assert (answer and answer.text) == text


def test_long_answers_are_cut_short(tmp_path, weights):
    example = Evaluator(make_peer(tmp_path / "ada", weights, {}, "Ada")).held_out.dataset.examples[0]
    assert example.max_tokens == example.sequences[0].num_targets + 8 < 32


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("is_by_layer", [False, True])
def test_answers_that_follow_from_the_loss_are_those_that_generation_gives(tmp_path, monkeypatch, is_by_layer):
    """This covers answers that are certain, and those of a model that is loaded a fragment or a layer at a time."""
    rows = [{"prompt": f"Is {n} fine?", "completion": " yes" if n % 4 else " yet"} for n in range(60)]
    source = {"format": "chat", "files": [str(write_rows(tmp_path / "rows.jsonl", rows))], "held_out_percent": 30}
    weights = make_weights(tmp_path, data=None, train={"sequence_length": 64}, sources={"rows": source})
    evaluator = Evaluator(make_peer(tmp_path / "ada", weights, {}, "Ada", has_model=False))
    held_out = evaluator.held_out
    examples = held_out.dataset.examples
    model = weights.load().model.requires_grad_(True)
    optimizer = torch.optim.Adam(model.parameters(), 0.02)
    learned = [one.sequences[0] for one in examples if one.reference == "yes"]
    for row in itertools.islice(itertools.cycle(learned), 80):
        optimizer.zero_grad()
        (-measurement.predictions_of(model, row).log_probs().mean()).backward()
        optimizer.step()

    def answers(subset):
        found = measurement.Measurement(held_out.dataset)
        found.measure(LocalModel(model), held_out.prompt_format, subset)
        return {index: (one.ids, one.reward) for index, one in found.answers.items()}

    subset = held_out.for_scorecard
    generated = answers(Subset([], subset.answers))
    with mock.patch.object(measurement, "generate_answers", wraps=measurement.generate_answers) as generate:
        assert answers(subset) == generated
    assert 0 < len(generate.call_args.args[3]) == len(examples) - len(learned) < len(examples)

    states = [replace(state, weights=state.weights.clone()) for state in weights.states]
    for fragment, state in zip(fragments_of(weights.run, model), states, strict=True):
        for name, view in fragment_layout(fragment).views(state.weights):
            view.copy_(model.get_parameter(name).detach())
    monkeypatch.setattr(StoredModelScorer, "fits", lambda *_: False)
    monkeypatch.setattr(Evaluator, "_may_generate", lambda *_: False)
    monkeypatch.setattr("swarm.evaluation.online.stored_model.is_sliceable", lambda _: is_by_layer)
    evaluator.measure_result(states)
    card = evaluator.scorecard(states)
    score = card.scores[0]
    assert (score.name, score.before, score.rows) == ("answers right", 0, len(examples))
    assert score.after == round(len(learned) / len(examples), 4) and card.warnings == [WORD_FOR_WORD]


@pytest.mark.parametrize(("tokens", "seconds"), [(1_000, 130), (100_000, 900)])
def test_a_run_that_is_stopped_early_gets_a_shorter_scorecard(tmp_path, tokens, seconds):
    peer = Peer(tmp_path, make_weights(tmp_path))
    budget = TimeBudget(peer, clock=lambda: 0.0)
    peer.bus.emit(Progress(tokens, tokens, 1.0, 1.0, 1))
    assert budget.scorecard_s == seconds
