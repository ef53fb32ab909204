"""What a run holds out: by content, or the validation files."""

import contextlib
import json
import random
from dataclasses import replace

import pytest

from swarm.config import DataConfig, ModelConfig, RunConfig, SourceConfig, canonical_json
from swarm.data.base.sample import CHAT, Sample
from swarm.data.files.local_files import FilesBelow, LocalFiles
from swarm.data.files.named_splits import divide_files
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import TextManifest
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.chunk_writer import write_own_text, write_shared_text
from swarm.data.sources.held_out_split import content_key
from swarm.data.sources.shards import find_shards
from swarm.data.sources.split_check import check_split
from swarm.data.sources.text_size import measure_text
from swarm.data.stream.held_out_data import held_out_chats, sample_held_out
from swarm.data.stream.row_source import SampleSource
from swarm.data.stream.sample_reader import ReadSettings
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from swarm.shared_data.added_text import write_new_text
from tests.hub_support import small_hub

ROWS = {
    "text": lambda prompt, answer: {"text": prompt},
    "chat": lambda prompt, answer: {"question": prompt, "answer": answer},
    "pairs": lambda prompt, answer: {"prompt": prompt, "chosen": answer, "rejected": "No."},
    "prompts": lambda prompt, answer: {"prompt": prompt, "answer": answer},
    "p3": lambda prompt, answer: {"inputs": prompt, "targets": answer},
}


def write(path, numbers, format_name="chat", answer="Here."):
    path.parent.mkdir(exist_ok=True)
    rows = (ROWS[format_name](f"Where is <{number}>?", f"{answer} {line}") for line, number in enumerate(numbers))
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def numbers_in(samples):
    return {int((sample.prompt + sample.text).split("<")[1].split(">")[0]) for sample in samples}


def run_of(source, **more):
    return RunConfig("a", ModelConfig(config={"model_type": "llama"}), sources={"a": source}, **more)


def sides(source, **options):
    """The numbers of the prompts that are trained on, and of those that are measured."""
    samples = SampleSource("a", source, **options)
    groups = samples.open_blocks("key", ReadSettings(chunk_chars=10**9, room_chars=50, shots=0)).read(0, 0)
    held = [found.sample for found in sample_held_out(samples, count=10**6)]
    return numbers_in(sample for group in groups for sample in group.samples), numbers_in(held)


@pytest.mark.slow_repeats
@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize("format_name", ROWS)
def test_reordering_or_duplicating_rows_puts_no_held_out_prompt_into_training(tmp_path, format_name, streaming):
    def sides_of(name, numbers):
        files = [write(tmp_path / name, numbers, format_name)]
        return sides(SourceConfig(format_name, files=files, held_out_percent=20, streaming=streaming))

    train, held_out = sides_of("rows.jsonl", range(80))
    assert train | held_out == set(range(80)) and not train & held_out and 5 < len(held_out) < 30
    for seed in range(4):
        rng = random.Random(seed)
        numbers = [*range(80), *rng.choices(range(80), k=rng.randrange(120))]
        rng.shuffle(numbers)
        assert sides_of(f"copy-{seed}.jsonl", numbers) == (train, held_out)


def test_copies_of_a_document_are_on_one_side(tmp_path):
    for number in range(120):
        (tmp_path / f"{number}.txt").write_text(f"Where is <{number % 40}>?")
    train, held_out = sides(SourceConfig(files=[str(tmp_path)], held_out_percent=20))
    assert held_out and not train & held_out


def test_a_chat_stays_with_its_continuation_but_not_with_all_that_open_alike():
    def key(*texts):
        messages = [{"role": ("user", "assistant")[turn % 2], "content": text} for turn, text in enumerate(texts)]
        return content_key(Sample("", json.dumps({"messages": messages}), CHAT), of_opening=True)

    question = "Where did you put the kettle?"
    assert key(question, "Here.") == key(f" {question.upper()}\n", "It is over there. " * 9, "Why?", "It fits.")
    opening = "From now on, tell me where things are.", "I will."
    assert key(*opening, question, "Here.") != key(*opening, "Where is the ladder?", "Here.")


def test_answers_to_a_single_prompt_are_all_trained_on(tmp_path):
    for number in range(8):
        source = SourceConfig("chat", files=[write(tmp_path / "a.jsonl", [number] * 5)], held_out_percent=50)
        assert sides(source) == ({number}, set())


def test_a_held_out_prompt_with_many_rows_is_reported(tmp_path):
    source = SourceConfig("chat", files=[write(tmp_path / "a.jsonl", range(60))], held_out_percent=10)
    write(tmp_path / "a.jsonl", [*range(60), *[min(sides(source)[1])] * 140])
    warnings = []
    sides(source, warn=warnings.append)
    assert "of 200 rows are held out, because many have the same prompt" in warnings[0]


def test_rows_that_are_held_out_by_name_come_from_all_splits(tmp_path):
    write(tmp_path / "validation.jsonl", range(60, 70))
    write(tmp_path / "train.jsonl", range(60))
    source = SourceConfig("chat", files=[str(tmp_path)], held_out_percent=10, held_out_by="name")
    train, held_out = sides(source)
    assert held_out == {0, 33, 65, 3, 67, 5, 18, 20, 53, 28} and train == set(range(70)) - held_out


def test_a_measurement_samples_all_of_a_sorted_file(tmp_path):
    def measured(numbers):
        rows = ({"question": f"Where is <{number}>?", "answer": "Here."} for number in numbers)
        (tmp_path / "a.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        run = run_of(SourceConfig("chat", files=[str(tmp_path)], held_out_percent=50))
        return numbers_in(Sample("", json.dumps(chat)) for chat in held_out_chats(run, most=30)["a"])

    found = measured(range(600))
    assert len(found) == 30 and {number // 150 for number in found} == {0, 1, 2, 3}
    assert measured([*range(599, -1, -1), *range(600)]) == found


@pytest.mark.parametrize("streaming", [False, True])
def test_eval_files_replace_the_held_out_share_and_their_prompts_are_not_trained_on(tmp_path, streaming):
    source = SourceConfig(
        "chat",
        files=[write(tmp_path / "a.jsonl", range(100))],
        streaming=streaming,
        held_out_percent=50,
        eval_files=[write(tmp_path / "b.jsonl", range(97, 110), answer="There.")],
    )
    warnings = []
    assert sides(source, warn=warnings.append) == (set(range(97)), set(range(97, 110)))
    assert streaming or "left out 3 of 100 training rows" in warnings[0]


def test_eval_files_must_differ_from_the_training_files(tmp_path):
    files = [write(tmp_path / "a.jsonl", range(9))]
    with pytest.raises(ConfigError, match="all training files are validation files"):
        find_shards(SourceConfig("chat", files=files, eval_files=files))
    plain = RunConfig("a", ModelConfig(source="a/b"), data=DataConfig(stdlib=True))
    assert b"eval_files" not in canonical_json(plain)


def test_a_folder_is_read_by_its_splits(tmp_path):
    for name, numbers in (("train", range(50)), ("validation", range(50, 60)), ("test", range(60, 70))):
        write(tmp_path / f"{name}.jsonl", numbers)
    warnings = []
    found = sides(SourceConfig("chat", files=[str(tmp_path)], held_out_percent=50), warn=warnings.append)
    assert found == (set(range(50)), set(range(50, 60)))
    assert warnings == ["the source 'a': not trained on, and kept for `swarm evaluate --data`: test.jsonl"]


def test_a_saved_dataset_dict_is_read_by_its_splits(tmp_path):
    from datasets import Dataset, DatasetDict

    DatasetDict(
        {
            name: Dataset.from_list([ROWS["chat"](f"Where is <{number}>?", "Here.") for number in numbers])
            for name, numbers in (("train", range(50)), ("validation", range(50, 60)), ("test", range(60, 70)))
        }
    ).save_to_disk(tmp_path)
    assert sides(SourceConfig("chat", files=[str(tmp_path)])) == (set(range(50)), set(range(50, 60)))


@pytest.mark.parametrize(
    ("names", "validation", "test"),
    [
        ("data/train-00000-of-00002.parquet data/val-00000-of-00001.parquet", "data/val-00000-of-00001.parquet", ""),
        ("train/a.txt dev/a.txt test/a.txt", "dev/a.txt", "test/a.txt"),
        ("wiki.train.raw wiki.valid.raw", "wiki.valid.raw", ""),
        ("train_data/Train.csv train_data/Test.csv.gz", "", "train_data/Test.csv.gz"),
        ("chats.jsonl validation.jsonl", "validation.jsonl", ""),
        ("chats.jsonl dev_notes.csv", "", ""),
        ("README.md test.jsonl", "", ""),
        ("train.py test.py tests/test_a.py", "", ""),
        ("the_train.txt the_test.txt latest.csv", "", ""),
    ],
)
def test_splits_are_recognised_by_their_names(tmp_path, names, validation, test):
    split = divide_files([(name, tmp_path / name) for name in names.split()])
    assert [[name for name, _ in side] for side in split[1:]] == [validation.split(), test.split()]
    assert sum(map(len, split)) == len(names.split())


def test_a_peer_without_the_validation_files_does_not_validate_on_training_rows(tmp_path):
    source = SourceConfig("chat", files=["/a/b/rows.jsonl"], eval_files=["/c/checks.jsonl"], held_out_percent=50)
    write(tmp_path / "rows.jsonl", range(40))
    assert sides(source, files=FilesBelow(run_of(source), tmp_path)) == (set(range(40)), set())
    write(tmp_path / "checks.jsonl", range(40, 45))
    assert sides(source, files=FilesBelow(run_of(source), tmp_path)) == (set(range(40)), set(range(40, 45)))


@pytest.mark.parametrize("has_eval_files", [False, True])
def test_shared_own_and_added_text_have_no_held_out_prompt(tmp_path, has_eval_files):
    source = SourceConfig(
        "chat",
        files=[write(tmp_path / "a.jsonl", [*range(80), *range(40)])],
        held_out_percent=20,
        eval_files=[write(tmp_path / "b.jsonl", range(70, 90))] if has_eval_files else [],
    )
    source = replace(source, ignored_marks=["inner_splits"])  # or own text has held-out rows of its own
    run = run_of(source, share_text=True)
    run = replace(run, text_digest=write_shared_text(run, tmp_path / "shared"))
    store = ChunkStore.open(tmp_path / "shared", run.text_digest)
    held_out = numbers_in(SharedFiles(run, tmp_path / "shared").held_out("a"))
    assert held_out == sides(source)[1] and len(held_out) > 5

    others = find_shards(SourceConfig("chat", files=[write(tmp_path / "c.jsonl", range(120), answer="Other words.")]))
    own = ChunkStore.open(tmp_path / "own", write_own_text(run, tmp_path / "own", {"a": others}, store))
    added = write_new_text(tmp_path / "added", others, store, source="a", key="key").text
    added_store = ChunkStore(tmp_path / "added", TextManifest(sources={"a": added}))
    for text, count in ((store, 80), (own, 120), (added_store, 120)):
        trained = numbers_in(sample for chunk in text.manifest.sources["a"].train for sample in text.samples(chunk))
        assert trained == set(range(count)) - held_out


def test_task_with_the_prompt_chat_stays_a_task():
    task = Sample("french#0", "cat", "chat", "french")
    assert [one.kind for one in (task, Sample("a", "{}", CHAT), Sample("a", "text"))] == ["task", "chat", "text"]
    assert content_key(task, of_opening=True) == content_key(task._replace(prompt="Chat"), of_opening=True)


SPLITS = {"train": range(6), "dev": range(6, 9), "test": range(9, 12)}


def check_splits_count_unless_ignored(source, before, **options):
    new, old = source, replace(source, ignored_marks=["inner_splits"])
    assert sides(new, **options) == ({*SPLITS["train"]}, {*SPLITS["dev"]})
    assert set.union(*sides(old, **options)) == {*before}


@pytest.mark.parametrize("spell", ["{}set.jsonl".format, lambda name: f"shelves{name.title()}_raw.jsonl"])
def test_the_name_of_a_split_may_be_joined_to_another_word(tmp_path, spell):
    for name, numbers in SPLITS.items():
        write(tmp_path / spell(name), numbers)
    check_splits_count_unless_ignored(SourceConfig("chat", files=[str(tmp_path)]), range(12))


@pytest.mark.parametrize("streaming", [False, True])
def test_a_column_may_name_the_split_of_each_row(tmp_path, streaming):
    lines = [f"<{number}>,Here.,{name}" for name, numbers in SPLITS.items() for number in numbers]
    (file := tmp_path / "all.csv").write_text("\n".join(["question,answer,Split", *lines]))
    source = SourceConfig("chat", files=[str(file)], streaming=streaming)
    check_splits_count_unless_ignored(source, range(12))
    file.write_text("\n".join(["question,answer,Split", *lines[6:]]))
    assert set.union(*sides(source)) == {*range(6, 12)}, "without a training split, all rows are meant"


def test_a_json_file_may_have_a_list_for_each_split(tmp_path):
    lists = {name: [[f"<{number}>", "Here."] for number in numbers] for name, numbers in SPLITS.items()}
    (file := tmp_path / "all.json").write_text(json.dumps(lists, indent=1))
    source, warnings = SourceConfig("chat", files=[str(file)], prompt_field="0", text_field="1"), []
    assert sides(source, warn=warnings.append) == ({*SPLITS["train"]}, {*SPLITS["dev"]})
    assert measure_text(run_of(source), byte_tokenizer(), LocalFiles()).documents == 6
    assert any("outside the train split are left out (6 times in 12 rows)" in warning for warning in warnings)


@pytest.mark.slow
@pytest.mark.parametrize("streaming", [False, True])
def test_a_data_set_on_the_hub_is_validated_on_its_validation_split(tmp_path, monkeypatch, streaming):
    with small_hub(tmp_path, monkeypatch) as hub:
        folder = hub.add("datasets", "ada/shelves")
        for name, numbers in SPLITS.items():
            write(folder / f"{name}.jsonl", numbers)
        source = SourceConfig("chat", hub="ada/shelves", streaming=streaming)
        check_splits_count_unless_ignored(source, SPLITS["train"], cache=tmp_path / "own")


@pytest.mark.parametrize("is_trained", [False, True])
def test_a_new_run_is_refused_if_it_would_train_on_most_sentences_of_its_validation_text(tmp_path, is_trained):
    lines = [f"The train number {number} leaves from the last platform." for number in range(200)]
    (tmp_path / "train.txt").write_text("\n".join(lines if is_trained else lines[1::2]))
    (tmp_path / "valid.txt").write_text("\n".join(lines[::10]))
    run = run_of(SourceConfig(files=[str(tmp_path / "train.txt")], eval_files=[str(tmp_path / "valid.txt")]))
    with pytest.raises(ConfigError, match="also in training text") if is_trained else contextlib.nullcontext():
        check_split(run, LocalFiles())


def test_a_new_run_is_refused_if_most_of_its_examples_have_a_held_out_prompt(tmp_path):
    rows = [{"prompt": "A poem:" if number % 4 else f"{number}?", "completion": f"{number}"} for number in range(80)]
    (tmp_path / "a.jsonl").write_text("\n".join(map(json.dumps, rows)))
    (tmp_path / "b.jsonl").write_text(json.dumps(rows[0]))
    source = SourceConfig("chat", files=[str(tmp_path / "a.jsonl")], eval_files=[str(tmp_path / "b.jsonl")])
    check_split(run_of(source), LocalFiles())
    (tmp_path / "b.jsonl").write_text(json.dumps(rows[1]))
    with pytest.raises(ConfigError, match="most examples would not be trained on"):
        check_split(run_of(source), LocalFiles())
