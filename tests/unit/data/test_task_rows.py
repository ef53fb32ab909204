"""Rows that are filled with one task: what they hold, what they teach, and how much they weigh."""

import contextlib
import dataclasses
import re
from collections import Counter

import numpy as np
import pytest

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.examples.few_shot import MAX_LABELS
from swarm.data.examples.objectives import make_objective
from swarm.data.examples.task_rows import TaskRowExamples, draw_task_groups
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.sources import chunk_writer
from swarm.data.sources.shards import find_shards
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from tests.unit.data.task_sets import p3_rows, run_over, write_jsonl

BYTES = byte_tokenizer()
SPECIAL = SpecialTokens.of(BYTES, 320)
LENGTH = 512
DEFINITION = "Sort it."


def task(name, count=200, *, labels=4, definition=DEFINITION):
    return [Sample(f"{name}#{n}", f"L{n % labels}.", f"{name} {n}?", name, definition) for n in range(count)]


def groups_of(samples, *, share=0.0):
    return draw_task_groups(samples, np.random.RandomState(0), room_chars=LENGTH, classification_share=share)


def examples_of(samples, objective):
    learned = make_objective(objective, sequence_length=LENGTH, special=SPECIAL)
    maker = TaskRowExamples(learned, BYTES, length=LENGTH, end=SPECIAL.end)
    return list(maker.make(groups_of(samples), np.random.RandomState(0)))


def text_of(ids):
    return bytes(ids[ids < 256].astype(np.uint8)).decode()


def filled_run(sources, **phase):
    run = run_over(sources, phases=[phase], length=LENGTH)
    filled = {name: dataclasses.replace(one, fill_rows=one.format != "text") for name, one in run.sources.items()}
    return dataclasses.replace(run, sources=filled)


@contextlib.contextmanager
def started(run):
    with contextlib.closing(open_mixture(run, BYTES, vocabulary=320, reader="me", swarm_tokens=lambda: 0)) as mixture:
        mixture.start()
        yield mixture


def test_neither_its_size_nor_its_definition_raises_the_share_of_a_task():
    samples = task("small") + task("large", 5000) + task("wordy", definition="Think. " * 400)
    drawn = Counter(group.samples[0].task for group in groups_of(samples))
    assert all(count / drawn.total() == pytest.approx(1 / 3, abs=0.1) for count in drawn.values())


def test_a_share_of_the_rows_is_drawn_among_classifications():
    samples = task("labels", 2000) + [one for n in range(9) for one in task(f"free{n}", labels=200)]
    drawn = Counter(group.samples[0].task for group in groups_of(samples, share=0.8))
    assert drawn["labels"] / drawn.total() == pytest.approx(0.82, abs=0.08)


def test_a_question_with_several_answers_is_in_a_row_once():
    samples = [one._replace(text=answer) for one in task("a", 12) for answer in ("first", "second")] * 9
    for group in groups_of(samples):
        assert len({one.prompt for one in group.samples}) == len(group.samples)
        assert {one.text for one in group.samples} == {"first"}


def test_a_row_has_few_of_many_labels():
    for group in groups_of(task("a", 2000, labels=70)):
        assert {one.text for one in group.samples} == set(group.labels) and len(group.labels) <= MAX_LABELS


@pytest.mark.parametrize("objective", ["answers", "prefix", "causal"])
def test_rows_are_full_and_have_one_task(objective):
    for example in examples_of(task("apple") + task("river"), objective):
        assert LENGTH - 50 < len(example.tokens) <= LENGTH
        assert len(set(re.findall("apple|river", text_of(example.tokens)))) == 1


def test_a_label_is_a_target_with_its_separator_once_the_row_has_shown_it():
    for example in examples_of(task("a"), "answers"):
        assert len(example.answers) > 8
        for start, end in example.answers:
            answer = text_of(example.tokens[start:end])
            assert re.fullmatch(r" L\d\.\n", answer) and answer.strip() in text_of(example.tokens[:start])


@pytest.mark.parametrize("objective", ["answers", "prefix"])
@pytest.mark.parametrize("padding", ["", " and so on" * 30])
def test_no_target_is_asked_blindly(objective, padding):
    samples = [one._replace(prompt=one.prompt + padding) for one in task("a", 400, labels=400)]
    for example in examples_of(samples, objective):
        given = text_of(example.tokens[: example.prefix or example.answers[0][0]])
        assert DEFINITION in given or re.search(r" L\d+\.", given)


def test_a_long_definition_gives_way_to_examples():
    for example in examples_of(task("a", definition="Think. " * 60), "answers"):
        assert "Think" not in text_of(example.tokens) and len(example.answers) > 8


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("streaming", [False, True])
def test_tasks_weigh_in_the_loss_as_in_the_mixture(tmp_path, streaming):
    books = write_jsonl(tmp_path / "books.jsonl", [{"text": f"{n} and so on. " * 400} for n in range(50)])
    sources = {
        "books": {"files": [str(books)]},
        "p3": {"format": "p3", "files": [str(write_jsonl(tmp_path / "p3.jsonl", p3_rows(3000)))]},
    }
    sources["p3"]["streaming"] = streaming
    targets = Counter()
    with started(filled_run(sources, objective="prefix", mixture={"books": 3, "p3": 1})) as mixture:
        for row in mixture.next_batch(200).split(1):
            targets["even" in text_of(row.tokens[0].numpy())] += row.num_targets
    assert targets[True] / targets.total() == pytest.approx(0.25, abs=0.06)


@pytest.mark.slow
def test_streamed_files_are_drawn_whatever_their_size(tmp_path):
    for number in range(32):
        rows = [{"inputs": f"t{number} {n}?", "targets": "yes"} for n in range(200 if number else 80_000)]
        write_jsonl(tmp_path / f"{number}.jsonl", rows)
    run = filled_run({"p3": {"format": "p3", "files": [str(tmp_path)], "streaming": True}}, objective="answers")
    with started(run) as mixture:
        rows = [text_of(row.numpy()) for row in mixture.next_batch(1000).tokens]
    assert sum("t0 " in row for row in rows) < 100


@pytest.mark.slow
def test_a_chunk_of_shared_text_has_enough_of_a_task_to_fill_rows(tmp_path, monkeypatch):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 2**10)
    rows = [{"task": f"t{n // 128}", "inputs": f"{n}?", "targets": "yes"} for n in range(128 * 60)]
    run = filled_run({"p3": {"format": "p3", "files": [str(write_jsonl(tmp_path / "p3.jsonl", rows))]}})
    store = ChunkStore.open(tmp_path / "text", chunk_writer.write_shared_text(run, tmp_path / "text"))
    chunks = store.manifest.sources["p3"].train
    samples = store.samples(chunks[0])
    assert len(chunks) > 10 and len(samples) / len({one.task for one in samples}) > 15


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"fill_rows": True}, "needs a format of tasks"),
        ({"format": "p3", "classification_share": 0.5}, "needs fill_rows"),
        ({"format": "p3", "fill_rows": True, "classification_share": 2.0}, "must be 0 to 1"),
    ],
)
def test_keys_that_cannot_apply_are_refused(keys, message):
    run = run_over({"one": {"files": ["a"]}})
    with pytest.raises(ConfigError, match=message):
        dataclasses.replace(run, sources={"one": SourceConfig(files=["a"], **keys)})


LAYOUTS = [
    {"prompt": "Is 2 even?", "completion": "yes"},
    {"Question": "Is 2 even?", "Answer": "yes"},
    {"messages": [{"role": "user", "content": "Is 2 even?"}, {"role": "assistant", "content": "yes"}]},
    {"text": "Is 2 even?", "label": "yes"},
    {"sentence": "Is 2 even?", "label": 1, "label_text": "yes"},
    {"inputs": "Is 2 even?", "targets": "yes"},
]


@pytest.mark.parametrize("name", ["p3", "natural-instructions"])
@pytest.mark.parametrize("row", LAYOUTS)
def test_tasks_are_read_in_the_layouts_of_chats_and_with_labels(tmp_path, name, row):
    write_jsonl(tmp_path / "tasks.jsonl", [row | {"task": "parity"}])
    [shard] = find_shards(SourceConfig(name, files=[str(tmp_path)]))
    assert [(one.prompt, one.text, one.task) for one in shard.samples()] == [("Is 2 even?", "yes", "parity")]


def test_other_columns_are_refused_with_those_that_the_format_reads(tmp_path):
    row = {"a": "b", "c": "d"}
    [shard] = find_shards(SourceConfig("p3", files=[str(write_jsonl(tmp_path / "tasks.jsonl", [row]))]))
    with pytest.raises(ConfigError, match="text and label"):
        list(shard.samples())
