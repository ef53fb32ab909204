"""A corpus gives the same documents in any format, wherever it is, and all of it is trained on and measured."""

import bz2
import contextlib
import csv
import gzip
import io
import json
import lzma
import random
import re
import string
import zipfile
from dataclasses import replace
from functools import partial

import pyarrow.parquet
import pytest
import zstandard
from benches.quality.distinct_rows import Readers, run_on

from swarm.config import SourceConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources import block_layout, interleaved
from swarm.data.sources.found_format import with_found_format
from swarm.data.sources.hub_files import find_commit
from swarm.data.sources.shards import find_shards
from swarm.data.sources.text_size import measure_text, typical_samples
from swarm.data.stream.held_out_data import sample_held_out
from swarm.data.stream.row_source import SampleSource
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError
from tests.hub_support import small_hub
from tests.unit.data.test_divided_sources import texts_by_block

COMPRESSIONS = {
    "": bytes,
    ".gz": partial(gzip.compress, compresslevel=1),
    ".zst": zstandard.compress,
    ".zstd": zstandard.compress,
    ".xz": partial(lzma.compress, preset=0),
    ".bz2": partial(bz2.compress, compresslevel=1),
}
ENDINGS = [".parquet", ".arrow", *(kind + one for kind in (".txt", ".jsonl", ".json", ".csv") for one in COMPRESSIONS)]
TOPICS = "ABCDEFGHIJKLMNOP"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as server:
        yield server


def documents(seed, count):
    rng = random.Random(seed)
    words = ["".join(rng.choices(string.ascii_lowercase + '\u00e9",', k=rng.randint(2, 9))) for _ in range(200)]
    return ["\n".join(" ".join(rng.choices(words, k=12)) for _ in range(rng.randint(2, 8))) for _ in range(count)]


def write(path, texts, column="text", **metadata):
    rows = [{column: text, **metadata} for text in texts]
    kind, *compression = path.suffixes
    content = io.StringIO()
    path.parent.mkdir(parents=True, exist_ok=True)
    if kind == ".parquet":
        return pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path, row_group_size=50)
    if kind == ".arrow":
        table = pyarrow.Table.from_pylist(rows)
        with pyarrow.ipc.new_stream(path, table.schema) as writer:
            return writer.write_table(table, max_chunksize=50)
    if kind == ".csv":
        csv.writer(content).writerows([rows[0], *(row.values() for row in rows)])
    elif kind == ".json":
        content.write(json.dumps(rows))
    elif kind == ".jsonl":
        content.writelines(f"{json.dumps(row)}\n" for row in rows)
    else:
        content.writelines(f"{text}\n<|endoftext|>\n" for text in texts)
    return path.write_bytes(COMPRESSIONS["".join(compression)](content.getvalue().encode()))


def texts_of(source, warn=print):
    return [sample.text for shard in find_shards(source, warn=warn) for sample in shard.samples()]


def streamed_texts(source):
    return sorted(text for block in texts_by_block(replace(source, streaming=True)) for text in block)


@pytest.mark.nightly
@pytest.mark.parametrize("ending", ENDINGS)
def test_local_downloaded_and_streamed_copies_agree(hub, monkeypatch, ending):
    monkeypatch.setattr("swarm.data.sources.text_size.SAMPLE_CHARS", 5000)
    texts = documents(ending, 1500)
    folder = hub.add("datasets", "ada/corpus")
    write(folder / f"train-0{ending}", texts[:600])
    write(folder / f"train-1{ending}", texts[600:], shelf="only this shard has the column")
    tokens = sum(len(text.encode()) + 1 for text in texts)
    for place in ({"files": [str(folder)]}, {"hub": "ada/corpus", "commit": find_commit("ada/corpus", None)}):
        monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**16)
        assert texts_of(SourceConfig(**place)) == texts
        assert streamed_texts(SourceConfig(**place)) == sorted(texts)
        monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**12)
        assert typical_samples(SourceConfig(**place, streaming=True), LocalFiles())[1] < 0.7, "it is only a sample"
        for streaming in (False, True):
            run = run_on({"sources": {"a": place | {"streaming": streaming}}})
            size = measure_text(run, byte_tokenizer(), LocalFiles(), with_hub=True)
            assert size.tokens == pytest.approx(tokens, rel=0.1)


def test_damage_costs_the_same_rows_everywhere(hub):
    folder = hub.add("datasets", "ada/corpus")
    texts = documents(0, 60)
    write(folder / "a.jsonl", texts[:30])
    write(folder / "b.jsonl", texts[30:], shelf=1)
    (folder / "a.jsonl").write_bytes((folder / "a.jsonl").read_bytes() + b'{"text": "\xc3\xa9\xff"}\n')
    for place in ({"files": [str(folder)]}, {"hub": "ada/corpus"}, {"hub": "ada/corpus", "streaming": True}):
        warnings = []
        assert texts_of(SourceConfig(**place), warnings.append) == texts
        assert any("a.jsonl, line 31 is not UTF-8" in warning for warning in warnings)


@pytest.mark.slow
def test_a_downloaded_archive_is_sliced_by_documents_and_read_during_an_outage(hub, tmp_path):
    texts = documents(0, 20)
    with zipfile.ZipFile(hub.add("datasets", "ada/corpus") / "train.zip", "w") as archive:
        for name, part in {"a.txt": texts[:10], "b.txt": texts[10:]}.items():
            write(tmp_path / name, part)
            archive.write(tmp_path / name, f"tales/{name}")
    source = SourceConfig(hub="ada/corpus", split="train[25%:75%]+train[-1:]")
    assert texts_of(source) == [*texts[5:15], texts[-1]]
    hub.answers["ada/corpus"] = (503, {})
    assert len(list(SampleSource("a", SourceConfig(hub="ada/corpus")).split())) >= len(texts)


@pytest.mark.parametrize(("others", "expected"), [({}, ("text", "question")), ({"answer": "Yes."}, ("chat", "text"))])
def test_columns_of_several_shards_are_detected_as_in_a_local_copy(hub, others, expected):
    folder = hub.add("datasets", "ada/corpus")
    for number in range(3):
        write(folder / f"{number}.jsonl", documents(number, 60), "question", **others)
    for source in (SourceConfig(files=[str(folder)]), SourceConfig(hub="ada/corpus")):
        found = with_found_format(source)
        assert (found.format, found.text_field) == expected


def test_text_on_the_hub_is_read_by_lines_if_document_ends_are_ignored(hub):
    write(hub.add("datasets", "ada/corpus") / "train.txt", ["One.\nTwo."])
    assert texts_of(SourceConfig(hub="ada/corpus", ignored_marks=["document_ends"])) == [
        "One.",
        "Two.",
        "<|endoftext|>",
    ]
    assert texts_of(SourceConfig(hub="ada/corpus")) == ["One.\nTwo."]


def write_topics(folder, ending, count=150, split="train"):
    for topic in TOPICS:
        write(folder / f"{split}-{topic}{ending}", [f"{topic} {text}" for text in documents(topic + split, count)])


def topics_in(texts):
    return set(re.findall("[A-P]", "".join(texts)))


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("ending", [".jsonl.gz", ".jsonl", ".parquet"])
def test_every_block_and_the_validation_data_mix_large_shards(tmp_path, monkeypatch, ending):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**14)
    monkeypatch.setattr(block_layout, "LARGEST_BUNDLE_BYTES", 2**14)
    write_topics(tmp_path, ending)
    source = SourceConfig(files=[str(tmp_path)], streaming=True, held_out_percent=5)
    assert min(len(topics_in(block)) for block in texts_by_block(source)) >= 8
    assert len(topics_in(one.sample.text for one in sample_held_out(SampleSource("a", source), count=64))) >= 12


def test_a_streamed_validation_split_is_sampled_from_all_its_files(hub):
    folder = hub.add("datasets", "ada/corpus")
    write(folder / "train.jsonl", documents(0, 5))
    write_topics(folder, ".jsonl", 2, "validation")
    held = sample_held_out(SampleSource("a", SourceConfig(hub="ada/corpus", streaming=True)), count=64)
    assert topics_in(one.sample.text for one in held) == set(TOPICS)


def test_the_start_of_a_large_text_that_is_not_streamed_has_all_topics(tmp_path, monkeypatch):
    write_topics(tmp_path, ".jsonl", 20)
    source = SampleSource("a", SourceConfig(files=[str(tmp_path)]))
    in_order = list(source.split())
    monkeypatch.setattr(interleaved, "LARGE_BYTES", 0)
    monkeypatch.setattr(interleaved, "SLICE_CHARS", 100)
    interleaved_rows = list(source.split())
    assert sorted(interleaved_rows) == sorted(in_order)
    assert topics_in(one.sample.text for one in interleaved_rows[:32]) == set(TOPICS)


def test_a_restart_deep_in_compressed_files_begins_unread_ones(tmp_path, monkeypatch):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**10)
    monkeypatch.setattr(block_layout, "LARGEST_BUNDLE_BYTES", 2**12)
    write_topics(tmp_path / "corpus", ".jsonl.gz", 20)
    run = run_on({"sources": {"a": {"files": [str(tmp_path / "corpus")], "streaming": True}}})
    saved = None
    topics = []
    for _ in range(2):
        with contextlib.closing(Readers(run, tmp_path)) as readers:
            readers.join("ada", saved=saved)
            topics.append(topics_in(map(chr, readers.streams["ada"].next_batch(50).tokens.flatten().tolist())))
            saved = readers.streams["ada"].state()
    assert len(topics[0]) == 8 and topics[1] == set(TOPICS) - topics[0]


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("ending", [".parquet", ".jsonl", ".jsonl.gz"])
@pytest.mark.parametrize("layout", ["titles", "blank rows", "separators"])
def test_rows_that_are_lines_are_joined(tmp_path, monkeypatch, layout, ending):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**11)
    texts = documents(1, 150)
    if layout == "titles":
        texts = [f" = Title {number} = \n\n = = Part = = \n{text}" for number, text in enumerate(texts)]
        rows = [line and f"{line}\n" for text in texts for line in ["", *text.split("\n")]]
    else:
        end = "" if layout == "blank rows" else "<|endoftext|>"
        rows = [line for text in texts for line in [*text.split("\n"), end]]
    write(tmp_path / f"a{ending}", rows)
    source = SourceConfig(files=[str(tmp_path)])
    warnings = []
    assert texts_of(source, warnings.append) == texts and "look like lines" in warnings[0]
    assert streamed_texts(source) == sorted(texts)
    assert texts_of(replace(source, ignored_marks=["document_ends"])) == rows


def test_short_documents_with_a_few_empty_rows_stay_apart(tmp_path):
    rows = [f"Post {number}." if number % 25 else "" for number in range(100)]
    write(tmp_path / "a.jsonl", rows)
    assert texts_of(SourceConfig(files=[str(tmp_path)])) == rows


@pytest.mark.parametrize("streaming", [False, True])
def test_a_source_of_which_only_a_readme_remains_is_refused(tmp_path, streaming):
    (tmp_path / "README.md").write_text("About the corpus.")
    write(tmp_path / "data/a.jsonl", documents(0, 60), "content", lang="en")
    with pytest.raises(ConfigError, match=r"(?s)the data cannot be read.*--text-field"):
        texts_of(SourceConfig(files=[str(tmp_path)], streaming=streaming))


@pytest.mark.parametrize("streaming", [False, True])
@pytest.mark.parametrize(("text", "table"), [("a.txt", "b.csv"), ("b.py", "a.jsonl"), ("a.md", "b.parquet")])
def test_only_a_stored_run_goes_on_if_most_of_its_data_cannot_be_read(tmp_path, text, table, streaming):
    (tmp_path / text).write_text("A note.")
    write(tmp_path / table, range(5000), "x", y=1)
    source, warnings = SourceConfig(files=[str(tmp_path)], streaming=streaming), []
    with pytest.raises(ConfigError, match="most of the data cannot be read"):
        texts_of(source)
    assert texts_of(replace(source, ignored_marks=["lost_files"]), warnings.append) == ["A note."]
    assert f"1 of 2 files ({table})" in warnings[0]


def test_a_list_that_is_damaged_near_its_start_is_refused(tmp_path):
    rows = [json.dumps({"text": f"Post number {number} of the day."}) for number in range(2000)]
    (tmp_path / "a.json").write_text(f"[{',\n'.join([*rows, '{oops'])}]")
    assert len(texts_of(SourceConfig(files=[str(tmp_path)]))) == 2000
    (tmp_path / "a.json").write_text(f"[{',\n'.join([*rows[:9], '{oops', *rows])}]")
    with pytest.raises(ConfigError, match="most of the data cannot be read"):
        texts_of(SourceConfig(files=[str(tmp_path)]))


def test_a_garbled_pdf_is_left_out(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "swarm.data.files.office.documents.pdfium_pages", lambda path, without_scans: ["thetrainleavesateight" * 10]
    )
    (tmp_path / "a.pdf").write_bytes(b"%PDF-")
    (tmp_path / "b.txt").write_text("A note.")
    source, warnings = SourceConfig(files=[str(tmp_path)]), []
    assert texts_of(source, warnings.append) == ["A note."] and "looks wrong" in warnings[0]
    assert len(texts_of(replace(source, ignored_marks=["lost_files"]))) == 2


def test_pictures_are_no_bulk_but_files_that_git_has_not_fetched_are(tmp_path):
    (tmp_path / "README.md").write_text("About the corpus.")
    (tmp_path / "a.png").write_bytes(bytes(10**5))
    assert texts_of(SourceConfig(files=[str(tmp_path)])) == ["About the corpus."]
    (tmp_path / "a.parquet").write_text("version https://git-lfs.github.com/spec/v1\n")
    with pytest.raises(ConfigError, match="git lfs pull"):
        texts_of(SourceConfig(files=[str(tmp_path)]))
