"""The panel, the export, the scorecard and `swarm evaluate` reach one verdict on the same rows."""

import asyncio
import json
import random
import tracemalloc
from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarm.checkpoint.scores.scorecard import ComparedAnswers, ContributorShare, Scorecard
from swarm.checkpoint.scores.validation_record import ValidationRecord, read_validations, write_validations
from swarm.checkpoint.scores.verdict import TOO_FEW_ROWS, UNCLEAR, judge_metric
from swarm.cli import evaluate
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.answers import number_reward
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.evaluation import measurement
from swarm.evaluation.comparison import compare
from swarm.evaluation.dataset import Subset, make_dataset
from swarm.evaluation.generation import Answer
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import validation_of
from swarm.evaluation.offline.given_text import read_given_text
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.validator import Validator
from swarm.evaluation.validation_set import ValidationSet, held_out_examples
from swarm.events import Validation
from swarm.home.run_store import RunStore
from swarm.ui.scorecard_text import scorecard_lines, scorecard_markdown, verdict_line
from swarm.ui.status import score_fields, trend_of
from tests.unit.evaluation.test_comparison import FORMAT
from tests.unit.evaluation.test_shared_scorecard import make_peer
from tests.unit.evaluation.test_validator import Peer
from tests.unit.inference.support import GPTJ, adapted, make_weights
from tests.unit.post_training.support import write_rows


@pytest.fixture(scope="module")
def dataset():
    rows = [{"prompt": f"{number}?", "completion": " yes"} for number in range(100)]
    return make_dataset({"rows": rows}, [], byte_tokenizer(), length=64)


def verdicts(folder, dataset, *models):
    """Of the scorecard and the panel, and whether the first model is exported. A model: (loss, right) of each row."""
    subset, measured = Subset(*[list(range(len(models[0])))] * 2), [Measurement(dataset) for _ in models]
    for one, rows in zip(measured, models, strict=True):
        for index, (loss, is_right) in enumerate(rows):
            one.add_losses(index, [loss])
            one.answers[index] = Answer("a", "a", reward=float(is_right))
    first, last = (validation_of(one, subset) for one in measured)
    best, last = replace(first, swarm_tokens=5), replace(last, swarm_tokens=9)
    write_validations(RunStore(folder), ValidationRecord("", first, best, last, (first, best, last)))
    card, record = compare(*measured, subset), read_validations(RunStore(folder))
    assert verdict_line(card).endswith(f"{card.verdict})")
    return card.verdict, trend_of(record.curve), record.prefers_best


def chat_run(folder, rows, **changes):
    file = str(write_rows(folder / "rows.jsonl", rows))
    sources = {"rows": {"format": "chat", "files": [file], "held_out_percent": 20}}
    return make_weights(folder, data=None, train={"sequence_length": 64}, sources=sources, **changes)


def test_paired_tests_need_enough_consistent_rows():
    def judge(gains):
        return judge_metric({"reward": [0] * len(gains)}, {"reward": gains}, "reward")

    assert [judge([1] * won + [0] * 30) for won in (5, 6)] == ["within noise", "better"]
    assert judge([0.3]) == judge([0.0, 0.0]) == "within noise" and judge([-1.0, -1.1, -0.9]) == "worse"


def test_twelve_lost_answers_of_a_hundred_are_worse_everywhere(tmp_path, dataset):
    good, bad = ([(loss, row < right) for row in range(100)] for loss, right in ((0.27, 72), (0.27, 60)))
    assert verdicts(tmp_path, dataset, good, bad) == ("worse", "worse", True)
    assert verdicts(tmp_path, dataset, bad, good) == ("better", "better", False)
    assert verdicts(tmp_path, dataset, good[58:62], bad[58:62]) == (TOO_FEW_ROWS, TOO_FEW_ROWS, False)


@pytest.mark.nightly
def test_panel_export_and_scorecard_agree_on_random_rows(tmp_path, dataset):
    seen = set()
    for seed in range(100):
        rng = random.Random(seed)
        accuracy, later, changed, shift = rng.random(), rng.random(), rng.random() / 2, rng.gauss(0, 0.05)
        before = [(rng.uniform(1, 2), rng.random() < accuracy) for _ in range(rng.randint(10, 100))]
        after = [
            (loss + rng.gauss(shift, 0.2), rng.random() < later if rng.random() < changed else is_right)
            for loss, is_right in before
        ]
        seen.add(verdicts(tmp_path, dataset, before, after))
    assert seen == {("better", "better", False), ("worse", "worse", True), (UNCLEAR, UNCLEAR, False)}


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_a_late_peer_its_scorecard_and_evaluate_agree_on_a_real_model(tmp_path, capsys, seed):
    rng = random.Random(seed)
    word = "".join(rng.choices("abcdefghij", k=3))
    rows = [{"prompt": f"{rng.random():.5f}?", "completion": f" {word}"} for _ in range(rng.randint(20, 120))]
    model = {**adapted(tmp_path / "base")["model"], "lora": {"rank": 2, "base": "fp32"}}
    weights = chat_run(tmp_path, rows, model=model)
    peer = make_peer(tmp_path / "ada", weights, {}, "Ada")
    with Validator(peer) as validator:
        validator.finish()
    curve, evaluator = read_validations(RunStore(peer.entry.folder)).curve, Evaluator(peer)
    evaluator.measure_result(weights.states)
    assert evaluate.main([str(tmp_path / "ada"), "--base", str(tmp_path / "base"), "--json", "--compare"]) == 0
    for card in (evaluator.scorecard(weights.states), Scorecard(**json.loads(capsys.readouterr().out)["comparison"])):
        right, loss = card.scores
        assert card.verdict == trend_of(curve) != "" and right.rows == curve[-1].questions
        assert [loss.before, loss.after] == pytest.approx([one.loss for one in curve], abs=2e-4)


@pytest.mark.nightly
def test_a_late_friend_gets_the_owners_baseline(tmp_path, monkeypatch):
    monkeypatch.setattr("swarm.config.RunConfig.trusts", lambda run, peer_id: peer_id == "ada")
    weights, handlers = make_weights(tmp_path), []
    (tmp_path / "friend").mkdir()
    owner, friend = Peer(tmp_path, weights), Peer(tmp_path / "friend", weights, new_swarm=False)
    owner.network.endpoint.register_handler = lambda _, handler, rate: handlers.append(handler)
    shown = owner.train((90_000, 1.0), (100_000, 1.0))
    friend.network.run = asyncio.run
    friend.network.endpoint.call = lambda peer_id, method, header, **_: handlers[0](None, header, b"")
    friend.network.directory.alive = lambda: {"ada": SimpleNamespace(held=lambda: [0, 1], is_dormant=False)}
    friend.commit(90_000, 1.0)
    assert score_fields(friend.train((100_000, 1.0))) == score_fields(shown) and trend_of(shown) == "worse"


def test_there_is_no_verdict_without_the_original():
    results = [Validation(tokens, 1.0, rows={"loss": [1.0] * 20}) for tokens in (5, 9)]
    assert trend_of(results) == "" and score_fields(results)[0] == "since 5 tokens"


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("cells", "reward"),
    [
        ([{"answer": "one"}, {"answer": "uno"}], 1),
        ([{"answer": ["one", "uno"]}], 1),
        ([{"answers": {"text": ["one", "uno"], "answer_start": [0, 4]}}], 1),
        ([{"answer": '["one", "uno"]'}], 0),
    ],
    ids=["two rows", "a list", "spans", "JSON to be written"],
)
def test_every_answer_that_the_file_accepts_is_right(tmp_path, monkeypatch, cells, reward):
    run = chat_run(tmp_path, [{"question": f"{number}?", **cell} for number in range(60) for cell in cells]).run
    monkeypatch.setattr(measurement, "generate_answers", lambda *args, **_: iter([Answer("uno", "uno")] * len(args[3])))
    given = read_given_text(str(tmp_path / "rows.jsonl"), run).rows()[:5]
    for rows in (held_out_examples(run, most=5, files=LocalFiles()), {"rows": given}):
        measured = Measurement(make_dataset(rows, [], byte_tokenizer(), length=64))
        measured.measure(None, FORMAT, Subset([], measured.dataset.whole.answers))
        assert [one.reward for one in measured.answers.values()] == [reward] * 5


@pytest.mark.nightly
def test_held_out_chats_are_searched_without_keeping_them(tmp_path):
    """The emoji makes Python store each answer in 80 kB, and all held-out ones in over 10 MB."""
    rows = [{"question": f"{number}?", "answer": "word " * 4_000 + "\U0001f642"} for number in range(400)]
    run = chat_run(tmp_path, rows).run
    run = run.with_sources({name: replace(one, held_out_percent=40.0) for name, one in run.sources.items()})
    held_out_examples(run, most=5, files=LocalFiles())  # imports would count too
    tracemalloc.start()
    try:
        found = held_out_examples(run, most=5, files=LocalFiles())
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(found["rows"]) == 5 and peak < 10e6


def test_a_share_stays_behind_a_name_that_is_written_from_the_right():
    people = [ContributorShare(peer_id=None, name=name, tokens=1, share=0.5) for name in ("ليلى", "Bo")]
    assert scorecard_lines(Scorecard(contributors=people)) == ["Trained by ليلى\u200e 50.0 %, Bo 50.0 %."]


def test_long_rows_are_scored_as_far_as_the_model_can_read_them_and_else_counted(tmp_path):
    rows = [{"prompt": f"{number}" + "?" * (1, 200, 600)[number % 3], "completion": " yes"} for number in range(90)]
    run = chat_run(tmp_path, rows, model={"config": {**GPTJ, "n_positions": 512}}).run
    found = ValidationSet(run, files=LocalFiles(), base=None, cache=None).dataset
    assert max(one.length for one in found.examples) > 200 and found.unusable > 0
    (warning,) = compare(Measurement(found), Measurement(found), Subset([], [])).warnings
    assert warning.startswith(f"{found.unusable} of {len(found.examples) + found.unusable} rows are left out")


def test_a_minus_sign_needs_no_space_in_scripts_without_spaces():
    texts = ["\u4f59\u989d\u662f-15", "\u7b54\u3048\u306f-15\u3067\u3059", "It is the F-15"]
    assert [number_reward(text, "-15") for text in texts] == [1, 1, 0]


def test_a_backslash_before_a_bar_stays_in_its_cell():
    card = scorecard_markdown(Scorecard(samples=[ComparedAnswers(prompt=r"a\|<b>", after="")]))
    assert r"\\|" not in card and r"\|<b>` |" in card
