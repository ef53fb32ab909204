"""A run keeps its held-out documents, so that none that it has trained on is measured."""

from dataclasses import replace

import pytest

from swarm.config import SourceConfig
from swarm.config.migration import upgraded
from swarm.data.base.sample import Sample
from swarm.data.files.text_documents import LONGEST_PART
from swarm.data.sources.held_out_split import HeldOutRule
from swarm.data.sources.shards import cache_settings, find_eval_shards, find_shards
from swarm.data.stream.held_out_data import sample_held_out
from swarm.data.stream.row_source import SampleSource
from tests.unit.data.files.test_office import write_pdf
from tests.unit.data.task_sets import write_jsonl

TALES = [f"Tale {number}." for number in range(50)]


def source_of(folder, files, **keys):
    for name, text in files.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(text)
    return SourceConfig(files=[str(folder)], held_out_percent=30, **keys)


def texts_of(source):
    return [sample.text for shard in find_shards(source) for sample in shard.samples()]


@pytest.mark.parametrize(
    ("mark", "names"),
    [
        ("inner_splits", ["trainset.txt", "devset.txt"]),
        ("split_words", ["Tales-train.txt", "Tales-valid.txt"]),
        ("split_folders", ["train/a.md", "dev/a.md"]),
        ("split_folders", ["tales.train", "tales.dev"]),
    ],
)
def test_a_split_that_was_ignored_does_not_become_validation_data(tmp_path, mark, names):
    source = source_of(tmp_path, {name: name for name in names})
    assert [shard.name for shard in find_eval_shards(source)] == names[1:]
    stored = replace(source, ignored_marks=[mark])
    assert find_eval_shards(stored) is None and sorted(texts_of(stored)) == sorted(names)


@pytest.mark.parametrize(
    ("mark", "name", "text"),
    [
        ("document_ends", "a.txt", "<|endoftext|>".join(TALES)),
        ("document_ends", "a.txt", "\n</s>\n".join(TALES)),
        ("document_ends", "a.raw", "".join(f" = {tale} = \n" for tale in TALES)),
        ("doc_tags", "wiki_00", "".join(f'<doc id="1">\n{tale}\n</doc>\n' for tale in TALES)),
        ("doc_tags", "a.train", "\n<|endoftext|>\n".join(TALES)),
    ],
    ids=["inline", "other token", "titles", "tags", "extension"],
)
def test_a_document_is_not_cut_at_marks_that_were_ignored(tmp_path, mark, name, text):
    source = source_of(tmp_path, {name: text})
    assert len(texts_of(source)) == len(TALES) and texts_of(replace(source, ignored_marks=[mark])) == [text]


def test_a_line_with_the_separator_always_ends_a_document(tmp_path):
    source = source_of(tmp_path, {"a.txt": "\r\n<|endoftext|>\r\n".join(TALES)}, ignored_marks=["document_ends"])
    assert texts_of(source) == TALES


def test_the_first_part_of_a_very_long_document_does_not_decide_its_side():
    parts = [Sample("a", f"{number}".ljust(LONGEST_PART, "x")) for number in range(8)]
    assert not any(map(HeldOutRule(50).excludes, parts))


@pytest.mark.parametrize(
    ("kind", "keys"),
    [
        ("jsonl", {"held_out_by": "name", "streaming": True}),
        ("txt", {"held_out_by": "document", "streaming": True}),
        ("pdf", {"ignored_marks": ["pdf_hyphens"]}),
    ],
)
def test_nothing_is_held_out_where_the_documents_cannot_be_recognized(tmp_path, kind, keys):
    def measured(**keys):
        warnings = []
        held = sample_held_out(SampleSource("a", source_of(tmp_path, {}, **keys), warn=warnings.append), count=99)
        return bool(held), any("nothing is held out" in warning for warning in warnings)

    write_jsonl(tmp_path / "a.jsonl", [{"text": tale} for tale in TALES])
    if kind != "jsonl":
        assert measured(**keys) == (True, False)
        write_pdf(tmp_path / f"b.{kind}", b"BT /F 12 Tf (Dear Zoe) Tj ET")
    assert measured(**keys) == (False, True)
    assert measured(streaming="streaming" in keys) == (True, False)


def test_the_names_of_stored_caches_never_change():
    stored = upgraded({"format": 10, "data": {"files": ["a"]}}, origin="test")["data"]
    assert list(cache_settings(SourceConfig(**stored)).items()) == [
        ("format", "text"), ("stdlib", False), ("files", ["a"]), ("hub", None), ("revision", None), ("subset", None),
        ("split", "train"), ("text_field", "text"), ("prompt_field", None), ("train_on_inputs", False),
        ("streaming", False), ("shots", 4), ("held_out_percent", 1.0), ("all_files", False), ("eval_files", []),
        ("columns", {}), ("system_prompt", ""), ("run_format", 8),
    ]  # fmt: skip
