"""Long text is read in parts, from files, and from where a peer was: it comes out as if all of it were in memory."""

import json
import threading
from collections.abc import Iterator
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import datasets
import pytest

from swarm.config import DataConfig, SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.data.files import corpus_text
from swarm.data.files.text_documents import split_text
from swarm.data.sources.shards import find_shards
from swarm.data.stream import concatenated_stream, row_source
from swarm.data.stream.concatenated_stream import ConcatenatedStream, PartialTokenStream, open_data
from swarm.data.stream.row_source import SampleSource
from swarm.data.stream.sample_blocks import ShuffledBlocks
from swarm.data.stream.sample_reader import (
    ReadSettings,
    SampleFile,
    ShuffledReader,
    TextCopy,
)
from swarm.data.text.tokenizer import byte_tokenizer
from swarm.errors import ConfigError, DiskFull
from tests.unit.data.documents import load_documents, tokenize_documents
from tests.unit.data.task_sets import run_over

SETTINGS = ReadSettings(chunk_chars=2_000, room_chars=100, shots=0)
LINES = [f"line {number} of a na\u00efve \u6f22\u5b57 book\n" for number in range(3_000)]


def write(folder: Path, name: str) -> Path:
    """A file of many documents, or of one that is long."""
    path, texts = folder / name, ["".join(LINES[at : at + 10]) for at in range(0, len(LINES), 10)]
    if path.suffix == ".parquet":
        datasets.Dataset.from_dict({"text": texts}).to_parquet(path, batch_size=64)
    elif path.suffix == ".jsonl":
        rows = [json.dumps({"text": text}) for text in texts]
        path.write_text("\n".join([*rows[:50], "", "{bad", *rows[50:]]))
    else:
        path.write_text("<|endoftext|>\n".join(texts) if name == "many.txt" else "".join(LINES))
    return path


def test_parts_end_between_lines_and_lose_nothing() -> None:
    text = "one\n\ntwo \nthree\nfour" * 100 + "x" * 500
    parts = split_text(text, 60)
    assert "".join(parts) == text and max(map(len, parts)) <= 60
    assert all(part.endswith("three\n") for part in parts[:20])


@pytest.mark.parametrize("name", ["book.txt", "book.md", "many.txt"])
def test_a_long_document_in_parts_is_the_same_text(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = DataConfig(files=[str(write(tmp_path, name))])
    whole = load_documents(data)
    monkeypatch.setattr(corpus_text, "LONGEST_PART", 500)
    source = SourceConfig(files=data.files)
    assert max(len(sample.text) for shard in find_shards(source) for sample in shard.samples()) <= 500
    for side, parts in zip(whole, load_documents(data), strict=True):
        assert side["name"][:] == parts["name"][:] and side["text"][:] == parts["text"][:]


def test_long_text_is_shuffled_in_a_file_as_in_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    source = SourceConfig(files=[str(write(tmp_path, "a.jsonl"))])
    in_memory = SampleSource("a", source, cache=tmp_path / "cache")
    assert isinstance(in_memory.train(), list) and not (tmp_path / "cache").exists()
    monkeypatch.setattr(row_source, "CHARS_IN_MEMORY", 1_000)
    in_file = SampleSource("a", source, cache=tmp_path / "cache")
    copy = in_file.train()
    assert isinstance(copy, TextCopy) and len(copy.whole.result(60)) == len(in_memory.train())
    in_file = SampleSource("a", source, cache=tmp_path / "cache")
    assert isinstance(in_file.train(), SampleFile), "it is there already"
    for number in (0, 3):
        readers = (ShuffledReader(stock.train(), key="k", settings=SETTINGS) for stock in (in_memory, in_file))
        one, two = (list(reader.groups_of(number)) for reader in readers)
        assert one == two and one


def test_the_beginning_is_read_while_long_text_is_copied() -> None:
    samples = [Sample(f"a#{number}", f"text {number} " * 10) for number in range(90)]
    text = TextCopy(samples[:30], Future())
    blocks = ShuffledBlocks(text, key="k", settings=SETTINGS)
    found = [group.samples[0] for number in range(blocks.num_blocks) for group in blocks.read(0, number)]
    assert sorted(found) == sorted(samples[:30]) and not blocks.is_outdated()
    text.whole.set_result(samples)
    assert blocks.is_outdated() and ShuffledBlocks(text, key="k", settings=SETTINGS).num_blocks > blocks.num_blocks


@pytest.fixture
def gate(monkeypatch: pytest.MonkeyPatch) -> Iterator[threading.Event]:
    """Lets the rest of a long text be read."""
    opened, tokenize = threading.Event(), concatenated_stream.tokenize_parts

    def slowly(parts: Any, tokenizer: Any, **options: Any) -> Iterator[Any]:
        for block in tokenize(parts, tokenizer, **options):
            for at in range(0, len(block), 10_000):
                yield block[at : at + 10_000]
                assert at < 20_000 or opened.wait(60)

    monkeypatch.setattr(concatenated_stream, "tokenize_parts", slowly)
    monkeypatch.setattr(concatenated_stream, "PREFIX_CHARS", 20_000)
    monkeypatch.setattr(concatenated_stream, "REST_PATIENCE_S", 0.0)
    yield opened
    opened.set()


def opened(path: Path, cache: Path, state: dict[str, Any] | None = None) -> TextStream:
    run = run_over({"a": {"files": [str(path)]}})
    run = type(run)(**{**vars(run), "sources": {}, "phases": [], "data": DataConfig(files=[str(path)])})
    stream = open_data(
        run, byte_tokenizer(), reader="anna", is_resumed="opening" not in (state or {"opening": 0}), cache=cache
    )
    if state:
        stream.load_state(state)
    return stream


def test_training_begins_on_the_opening_of_a_long_text(tmp_path: Path, gate: threading.Event) -> None:
    path, cache = write(tmp_path, "book.txt"), tmp_path / "cache"
    gate.set()
    tokens = tokenize_documents(load_documents(DataConfig(files=[str(path)]))[0], byte_tokenizer())
    gate.clear()
    whole = ConcatenatedStream(tokens, sequence_length=64, seed=0, reader="anna")
    one = opened(path, cache)
    assert isinstance(one, PartialTokenStream)
    one.next_batch(3)
    state = json.loads(json.dumps(one.state()))
    again = opened(path, cache, state)
    assert again.next_batch(5).tokens.equal(one.next_batch(5).tokens)
    again.close()
    with pytest.raises(TextClosed):
        again.next_batch(1)
    gate.set()
    while "opening" in one.state():
        batch = one.next_batch(4)
    assert batch.tokens.equal(whole.next_batch(4).tokens) and one.state() == whole.state()
    later = opened(path, cache, one.state())
    assert isinstance(later, ConcatenatedStream), "its tokens are in the cache"
    assert later.next_batch(4).tokens.equal(whole.next_batch(4).tokens)


def test_tokens_of_text_that_has_changed_are_replaced(tmp_path: Path, gate: threading.Event) -> None:
    path, cache = write(tmp_path, "book.txt"), tmp_path / "cache"
    gate.set()
    found = []
    for text in ("".join(LINES), "".join(reversed(LINES))):
        path.write_text(text)
        stream = opened(path, cache)
        while "opening" in stream.state():
            stream.next_batch(1)
        found.append(list((cache / "text").iterdir()))
    assert [len(files) for files in found] == [1, 1] and found[0] != found[1]


def test_unwritable_cache_for_a_long_text_is_explained(tmp_path: Path, gate: threading.Event) -> None:
    gate.set()
    (tmp_path / "cache").mkdir()
    (tmp_path / "cache" / "text").write_text("a file where the folder belongs")
    with pytest.raises((DiskFull, ConfigError), match="cannot be prepared") as caught:
        stream = opened(write(tmp_path, "book.txt"), tmp_path / "cache")
        while True:
            stream.next_batch(1)
    assert caught.value.do
