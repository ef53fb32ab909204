"""Free text is scored by its overlap, and a user's metric gets the columns of each row."""

import json
import os
from dataclasses import replace

import pytest

from swarm.cli import evaluate, export
from swarm.config import SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.evaluation.comparison import compare
from swarm.evaluation.free_text import is_free_text
from swarm.evaluation.generation import Answer
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.offline.evaluation_report import report_lines
from swarm.evaluation.validation_set import ValidationSet
from swarm.ui.scorecard_text import score_line
from tests.unit.data.files.test_listing import counted
from tests.unit.evaluation.test_comparison import dataset_of, report
from tests.unit.inference.support import make_home, make_weights
from tests.unit.post_training.support import run_of, write_rows

SENTENCES = [f"The inn by mill {number} serves fish." for number in range(200)]
ROWS = [{"question": f"Inn {n}?", "answer": text, "stars": n} for n, text in enumerate(SENTENCES)]


@pytest.mark.parametrize(
    ("answer", "is_free"),
    [
        ("A cheap pub near bridge {} that welcomes children", True),
        ("Ich habe {} Äpfel.", True),
        ("第{}家餐厅在河边而且很便宜", True),
        ("def f{}(x):\n" + "    x = x + 1\n" * 20, True),
        ("card_arrival_{}", False),
        ("{}", False),
        ("Gate {} of Paris", False),
        ("07-09 19:{} Football with Ada", False),
        ('{{"name": "the old mill by the river", "stars": {}}}', False),
        ("```json\n[{}" + ', "a very long list"' * 20 + "]\n```", False),
        ("First add the two, and then halve the sum. #### {}", False),
        ("find the folder -name {} -type f", False),
        ("Please ask at the front desk.", False),  # one of a few fixed replies
    ],
)
def test_the_answers_decide_whether_they_are_free_text(answer, is_free):
    assert is_free_text([(f"Q{number}", answer.format(number)) for number in range(20)]) == is_free


def scores_of(references, *replies):
    dataset = dataset_of([{"prompt": f"Q{n}", "completion": text} for n, text in enumerate(references)])
    both = [Measurement(dataset), Measurement(dataset)]
    for measured, reply in zip(both, replies, strict=True):
        for index, text in enumerate(map(reply, references)):
            measured.add_losses(index, [1.0])
            measured.answers[index] = Answer(text, text, reward=float(text == references[index]))
    return {score.name: score for score in compare(*both, dataset.whole).scores}


def test_free_text_has_an_overlap_instead_of_right_answers():
    scores = scores_of(SENTENCES[:20], lambda text: "zzz", lambda text: text.replace("serves", "has"))
    assert list(scores) == ["overlap (chrF)", "loss"]
    assert score_line(scores["overlap (chrF)"]).startswith("overlap (chrF) 0.000 -> 6")
    assert scores["overlap (chrF)"].verdict == "better"


def test_sentences_that_a_model_reproduces_also_keep_the_exact_match():
    scores = scores_of(SENTENCES[:20], lambda text: "zzz", lambda text: text)
    assert (scores["answers right"].after, scores["overlap (chrF)"].after) == (1, 100)


def test_a_long_reference_counts_as_far_as_an_answer_may_be_long():
    scores = scores_of([text * 7 for text in SENTENCES[:20]], lambda text: "zzz", lambda text: text[:128])
    assert scores["overlap (chrF)"].after == 100 and "answers right" not in scores


def validation_set(run, source, **settings):
    run = replace(run, sources={"rows": source}, phases=[], **settings)
    return ValidationSet(run, files=LocalFiles(), base=None, cache=None)


def test_only_a_stored_run_generates_free_text_in_each_validation_and_it_keeps_its_digest(tmp_path):
    source = SourceConfig("chat", files=[str(write_rows(tmp_path / "a.jsonl", ROWS))], held_out_percent=10)
    new, stored = (validation_set(run_of("dpo"), replace(source, ignored_marks=marks)) for marks in ([], ["free_text"]))
    assert not new.for_validation.answers and stored.for_validation.answers == new.for_scorecard.answers != []
    assert new.digest == stored.digest


@pytest.mark.parametrize(("marks", "digests"), [([], 1), (["same_sample"], 2)])
def test_runs_with_different_seeds_are_validated_on_the_same_rows(tmp_path, marks, digests):
    rows = write_rows(tmp_path / "a.jsonl", [{"text": text * 3} for text in SENTENCES])
    source = SourceConfig(files=[str(rows)], held_out_percent=50, ignored_marks=marks)
    assert len({validation_set(run_of("dpo"), source, seed=seed).digest for seed in (0, 1)}) == digests


def home_of(folder, rows, **source):
    source = {"format": "chat", "files": [str(write_rows(folder / "rows.jsonl", rows))], "held_out_percent": 5} | source
    make_home(folder / "home", make_weights(folder, data=None, sources={"rows": source}))
    return folder / "home"


def metric(folder, body):
    (folder / "mine.py").write_text(f"def score(completions, prompts, **columns):\n    {body}\n")
    return f"{folder}/mine.py:score"


def test_evaluate_shows_the_overlap_of_free_text(tmp_path, capsys):
    found = report(capsys, home_of(tmp_path, ROWS), "--tasks", "--no-held-out")
    shown = "\n".join(report_lines(found))
    assert 0 <= found["tasks"][0]["chrf"] < 50 and "chrF" in shown and "right" not in shown


def chat(row):
    return [{"role": "user", "content": row["question"]}, {"role": "assistant", "content": row["answer"]}]


LAYOUTS = {
    "chat": (ROWS, "str"),
    "pairs": ([{"prompt": one["question"], "chosen": "Yes", "rejected": "No", "stars": one["stars"]} for one in ROWS],
              "str"),
    "p3": ([{"inputs": one["question"], "targets": "Yes", "stars": one["stars"]} for one in ROWS], "str"),
    "messages": ([{"messages": chat(one), "stars": one["stars"]} for one in ROWS], "list"),
}  # fmt: skip


@pytest.mark.parametrize("layout", ["chat", *(pytest.param(name, marks=pytest.mark.slow) for name in [*LAYOUTS][1:])])
def test_a_metric_gets_the_columns_of_held_out_rows(tmp_path, capsys, layout):
    rows, kind = LAYOUTS[layout]
    home = home_of(tmp_path, rows, format="chat" if layout == "messages" else layout)
    is_own_row = f"f\"Inn {{columns['stars'][0]}}?\" in str(prompts) and type(completions[0]) is {kind}"
    body = f"return [float({is_own_row} and len(columns['answer'][0]) > 2)]"
    found = report(capsys, home, "--no-held-out", "--examples", 4, "--reward", metric(tmp_path, body))
    assert (found["tasks"][0]["questions"], found["tasks"][0]["quasi_exact_match"]) == (4, 1)


@pytest.mark.parametrize("is_compared", [False, True])
def test_the_error_of_a_metric_is_shown(tmp_path, capsys, is_compared):
    home = home_of(tmp_path, ROWS)
    words = [home, "--no-held-out", "--max-tokens", 2, *(["--compare", home] if is_compared else []), "--reward"]
    assert evaluate.main([*map(str, words), metric(tmp_path, "raise ValueError('a typo')")]) == 1
    assert "a typo" in capsys.readouterr().err
    warnings = " ".join(report(capsys, *words, metric(tmp_path, "return [1 / (columns['stars'][0] % 2)]"))["warnings"])
    assert "ZeroDivisionError" in warnings and "no answer" not in warnings


def test_a_run_that_holds_out_only_prompts_reports_no_loss(tmp_path, capsys):
    prompts = write_rows(tmp_path / "a.jsonl", [{"prompt": row["question"]} for row in ROWS])
    source = {"format": "prompts", "files": [str(prompts)], "held_out_percent": 5}
    phases = [{"objective": "grpo", "reward": "exact", "max_answer_tokens": 4}]
    make_home(home := tmp_path / "home", make_weights(tmp_path, data=None, sources={"rows": source}, phases=phases))
    found = report(capsys, home)
    assert not found.keys() & {"perplexity", "nats_per_token"} and "--tasks" in found["warnings"][0]
    assert export.main([str(tmp_path / "out"), "--home", str(home), "--evaluate", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["held_out_loss"] is None


def test_validation_does_not_list_the_folder_again(tmp_path, monkeypatch):
    (tmp_path / "rows").mkdir()
    (tmp_path / "rows" / "a.txt").write_text(" ".join(SENTENCES))
    source, files = SourceConfig(files=[str(tmp_path / "rows")], held_out_percent=20), LocalFiles()
    run = replace(run_of("dpo"), sources={"rows": source}, phases=[])
    files.find(source.files)
    listed = counted(monkeypatch, os, "scandir")
    assert ValidationSet(run, files=files, base=None, cache=None).dataset.examples
    assert not listed[str(tmp_path / "rows")]
