"""What is held out: never trained on, the same on every machine, bounded."""

import numpy as np
import pytest

from swarm.data.stream.held_out_data import held_out_questions, held_out_rows
from swarm.data.stream.mixture import open_mixture
from swarm.data.stream.row_source import SampleSource
from swarm.data.text.tokenizer import byte_tokenizer, load_tokenizer
from tests.unit.data.task_sets import p3_rows, run_over, write_instructions, write_jsonl

BYTES = byte_tokenizer()


@pytest.fixture
def run(tmp_path):
    say = {f"task{n}_say": [(f"Say {n}.{i}.", "yes" if i % 2 else "no") for i in range(80)] for n in range(3)}
    pile = [{"text": f"document {i}, " * 20} for i in range(200)]
    return run_over(
        {
            "pile": {"files": [str(write_jsonl(tmp_path / "pile.jsonl.zst", pile))], "held_out_percent": 10},
            "p3": {"format": "p3", "files": [str(write_jsonl(tmp_path / "p3.jsonl", p3_rows(500)))], "shots": 1},
            "ni": {
                "format": "natural-instructions", "files": [str(write_instructions(tmp_path / "ni", say))],
                "held_out_percent": 20, "shots": 0,
            },
        },
        phases=[{"tokens": 5000, "objective": "ul2", "mixture": {"pile": 1}}, {"objective": "prefix"}],
        length=128,
    )  # fmt: skip


def text_of(batch):
    return bytes((batch.tokens.numpy().flatten() % 256).astype(np.uint8)).decode(errors="replace")


def test_rows_are_of_held_out_samples_of_every_source(run):
    found = held_out_rows(run, BYTES, vocabulary=320)
    assert set(found) == {"pile", "p3", "ni"}
    text = text_of(found["p3"])
    for sample, is_held, _ in SampleSource("p3", run.named_sources()["p3"]).split():
        assert (sample.prompt in text) == is_held
    assert all(batch.tokens.shape[1] == 128 and batch.num_targets > 0 for batch in found.values())


def test_held_out_rows_are_deterministic_and_limited(run):
    one, two = held_out_rows(run, BYTES, vocabulary=320), held_out_rows(run, BYTES, vocabulary=320)
    assert all(one[name].tokens.equal(two[name].tokens) and one[name].segments == two[name].segments for name in one)
    few = held_out_rows(run, BYTES, vocabulary=320, sequences=3)
    assert all(len(batch) <= 3 for batch in few.values()) and len(few["pile"]) == 3


def test_objective_defaults_to_the_last_phases(run):
    prefixed = held_out_rows(run, BYTES, vocabulary=320)["p3"]
    assert any(prefix > 1 for row in prefixed.segments for prefix, size in row if prefix < size)
    causal = held_out_rows(run, BYTES, vocabulary=320, objective="causal")["p3"]
    assert causal.segments is None or all(p == 0 for row in causal.segments for p, size in row if p < size)
    assert 257 in held_out_rows(run, BYTES, vocabulary=320, objective="ul2")["pile"].tokens, "a mode's mark"


@pytest.mark.slow
def test_held_out_rows_are_never_trained_on(run):
    held = {int(sample.prompt.split()[1]) for sample in SampleSource("p3", run.sources["p3"]).held_out()}
    mixture = open_mixture(run, BYTES, vocabulary=320, reader="anna", swarm_tokens=lambda: 10**9)
    mixture.start()
    text = "".join(text_of(mixture.next_batch(8)) for _ in range(150))
    mixture.close()
    assert held and not [number for number in held if f"Is {number} even?" in text]
    assert sum(f"Is {number} even?" in text for number in range(500)) > 400


def test_a_source_without_held_out_samples_is_not_there(tmp_path):
    path = str(write_jsonl(tmp_path / "a.jsonl", p3_rows(20)))
    run = run_over({"p3": {"format": "p3", "files": [path], "held_out_percent": 0.01}}, length=128)
    assert held_out_rows(run, BYTES, vocabulary=320) == {} and held_out_questions(run) == {}


def test_questions_are_held_out_examples_with_their_labels(run):
    found = held_out_questions(run)
    assert set(found) == {"p3", "ni"}, "text asks nothing"
    assert {one.name for one in found["ni"]} == {one.name for one in SampleSource("ni", run.sources["ni"]).held_out()}
    for question in found["ni"]:
        assert question.labels == ("no", "yes") and question.answer in question.labels
        assert question.prompt.count("Say ") == 1 and question.prompt == question.prompt.rstrip()
    assert found == held_out_questions(run)
    few = held_out_questions(run, most=3)
    for name in ("p3", "ni"):
        assert len(few[name]) == 3 < len(found[name])
        assert {one.name for one in few[name]} < {one.name for one in found[name]}


def test_chats_are_measured_by_their_answers_and_not_asked(tmp_path):
    rows = [{"question": f"Which number? {i}", "answer": str(i)} for i in range(100)]
    source = {"format": "chat", "files": [str(write_jsonl(tmp_path / "a.jsonl", rows))], "held_out_percent": 20}
    run = run_over({"a": source}, length=128)
    batch = held_out_rows(run, load_tokenizer(run), vocabulary=257)["a"]
    assert "Which number?" in text_of(batch) and 0 < batch.num_targets < batch.numel() / 4
    assert held_out_questions(run) == {}
