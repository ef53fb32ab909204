"""Peers read each row of a hub data set, or of equal local files, once per pass."""

import bz2
import contextlib
import json
import threading
from itertools import islice

import pyarrow.parquet
import pytest
from benches.quality.distinct_rows import Readers, numbered_row, numbers_in, read_pass, run_on, write_corpus

from swarm.config import SourceConfig
from swarm.data.files.local_files import FilesBelow
from swarm.data.files.text_cache import TextCache
from swarm.data.sources import block_layout
from swarm.data.sources.block_layout import BlockLayout, BlockReader
from swarm.data.sources.shards import find_shards
from swarm.data.stream import concatenated_stream, prefetcher, row_source
from swarm.data.stream.held_out_data import sample_held_out
from swarm.data.stream.row_source import SampleSource
from swarm.data.stream.sample_reader import ReadSettings, SampleFile
from swarm.errors import ConfigError
from swarm.store.model_bundle import continued_position
from tests.hub_support import small_hub


@pytest.fixture(autouse=True)
def small_blocks(monkeypatch):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**12)
    monkeypatch.setattr(row_source, "CHUNK_TOKENS", 2**14)


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with small_hub(tmp_path, monkeypatch) as server:
        yield server


def run_with(kind, folder, **keys):
    source = {"files": [str(folder)], "held_out_percent": 0.01, **keys}
    return run_on(
        {"data": source} if kind == "data" else {"sources": {"a": source | {"streaming": kind == "streamed"}}}
    )


def texts_by_block(source, warn=print):
    """Also checks that a block is the same whether it is reached in sequence or by a jump."""
    layout = BlockLayout(find_shards(source, warn=warn), key="test", is_text=True)
    reader = BlockReader(layout)
    blocks = [layout.block(0, number) for number in range(layout.num_blocks)]
    samples = [reader.read(block) for block in blocks]
    assert [reader.read(block) for block in blocks[::-3]] == samples[::-3]
    return [[sample.text for sample in block] for block in samples]


ROWS = [numbered_row("text", number, 20 + number % 7 * 30) for number in range(1500)]
TEXTS = [row["text"] for row in ROWS]
LINES = "\n".join(map(json.dumps, ROWS))


def write_file(path):
    if path.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), path, row_group_size=int(path.stem))
    elif path.suffix == ".bz2":
        path.write_bytes(bz2.compress(LINES.encode()))
    else:
        content = {
            "windows.jsonl": LINES.replace("\n", "\r\n\r\n").encode("utf-8-sig"),
            "wide.jsonl": LINES.encode("utf-16"),
            "list.json": json.dumps(ROWS).encode(),
            "wrapped.json": json.dumps({"data": ROWS}).encode(),
            "a.csv": "\n".join(["text", *TEXTS]).encode(),
            "a.txt": "\n<|endoftext|>\n".join(TEXTS).encode(),
        }.get(path.name, LINES.encode())
        with pyarrow.output_stream(path) as file:  # compresses by the extension
            file.write(content)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "names",
    [
        *"a.jsonl windows.jsonl a.jsonl.gz a.jsonl.zst list.json wrapped.json a.csv a.txt 70.parquet".split(),
        "a.jsonl wide.jsonl",
        "lines.json windows.jsonl list.json",
        "20.parquet 400.parquet 1500.parquet",
    ],
)
def test_each_row_is_in_exactly_one_block(tmp_path, names):
    for name in names.split():
        write_file(tmp_path / name)
    blocks = texts_by_block(SourceConfig(files=[str(tmp_path)], streaming=True))
    assert sorted(text for block in blocks for text in block) == sorted(TEXTS * len(names.split()))
    assert max(map(len, blocks)) < len(ROWS) / 3


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.zst", "a.csv", "70.parquet", "a.jsonl.bz2"])
def test_each_row_of_a_hub_file_is_in_exactly_one_block(hub, monkeypatch, name):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**14)
    write_file(hub.add("datasets", "ada/rows") / name)
    blocks = texts_by_block(SourceConfig(hub="ada/rows", streaming=True))
    assert sorted(text for block in blocks for text in block) == sorted(TEXTS)
    assert max(map(len, blocks)) < len(ROWS) / 2


def test_a_block_of_sorted_text_mixes_dozens_of_places(tmp_path):
    write_file(tmp_path / "a.jsonl")
    layout = BlockLayout(find_shards(SourceConfig(files=[str(tmp_path)], streaming=True)), key="test", is_text=True)
    rows = {TEXTS.index(sample.text) for sample in BlockReader(layout).read(layout.block(0, 0))}
    assert sum(row - 1 not in rows for row in rows) > 2 * block_layout.BUNDLE_SECTIONS


@pytest.mark.nightly
def test_bad_lines_and_damaged_files_are_reported(tmp_path):
    (tmp_path / "a.jsonl").write_text(f"{LINES}\n" + "not JSON\n" * 500)
    warnings = []
    source = SourceConfig(files=[str(tmp_path)], streaming=True)
    assert sum(map(len, texts_by_block(source, warnings.append))) == len(ROWS)
    assert "a.jsonl, the line at byte" in warnings[0]
    write_file(tmp_path / "a.jsonl")
    (tmp_path / "b.parquet").write_text(LINES[:50_000])
    assert sum(map(len, texts_by_block(source, warnings.append))) == len(ROWS)
    assert "b.parquet is damaged" in warnings[-1]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("kind", "ending", "files"), [("streamed", ".jsonl", 1), ("memory", ".jsonl", 2), ("data", ".jsonl", 2)]
)
def test_peers_that_come_and_go_read_distinct_rows(tmp_path, kind, ending, files):
    write_corpus(tmp_path / "corpus", "text", ending, files=files, rows=4000, chars=100)
    read = read_pass(run_with(kind, tmp_path / "corpus"), tmp_path, peers=3, rows=3800)
    assert len(set(read)) >= 0.98 * len(read)


@pytest.mark.slow
@pytest.mark.parametrize("row_format", ["chat", "p3"])
def test_a_pass_has_all_rows_of_many_files_except_the_held_out_ones(tmp_path, row_format):
    write_corpus(tmp_path / "corpus", row_format, ".parquet", files=20, rows=1000)
    run = run_with("streamed", tmp_path / "corpus", format=row_format, held_out_percent=5)
    held = sample_held_out(SampleSource("a", run.named_sources()["a"]), count=1000)
    held_text = "".join(found.sample.prompt + found.sample.text for found in held)
    with contextlib.closing(Readers(run, tmp_path)) as readers:
        readers.join("ada")
        read = sorted(islice(readers.read(), 1000 - len(held)))
    assert held and read == [number for number in range(1000) if f"<{number}>" not in held_text]


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", ["streamed", "memory", "data"])
def test_a_restart_continues_at_the_next_row(tmp_path, kind):
    write_corpus(tmp_path / "corpus", "text", ".jsonl.gz", files=3, rows=400, chars=100)
    with contextlib.closing(Readers(run_with(kind, tmp_path / "corpus"), tmp_path)) as readers:
        readers.join("ada")
        readers.streams["ada"].next_batch(45)
        saved = json.loads(json.dumps(readers.streams["ada"].state()))
        expected = numbers_in(readers.streams["ada"].next_batch(100))
        readers.kill("ada")
        readers.join("ada", saved=saved)
        assert numbers_in(readers.streams["ada"].next_batch(100)) == expected


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", ["streamed", "memory", "data"])
def test_copies_are_recognized_by_content(tmp_path, kind):
    run = run_with(kind, tmp_path / "ada")
    with contextlib.closing(Readers(run, tmp_path)) as readers:
        for name, lines in {"ada": LINES, "ben": LINES, "eve": LINES.replace("0", "1")}.items():
            (tmp_path / name).mkdir()
            (tmp_path / name / f"{name}.jsonl").write_text("\n".join(lines.splitlines()[:100]))
            readers.join(name, files=FilesBelow(run, tmp_path / name))
        ada, ben, eve = (stream.state()["divided"].keys() for stream in readers.streams.values())
    assert ada == ben != eve


@pytest.mark.slow_repeats
@pytest.mark.parametrize("kind", ["streamed", "data"])
def test_friends_who_alternate_through_a_mailbox_share_a_pass(tmp_path, kind):
    write_corpus(tmp_path / "corpus", "text", ".jsonl", files=1, rows=600)
    read = []
    saved = {}
    for name, other in [("ada", "ben"), ("ben", "ada"), ("ada", "ben")]:
        with contextlib.closing(Readers(run_with(kind, tmp_path / "corpus"), tmp_path)) as readers:
            readers.join(name, saved=continued_position(saved.get(name), saved.get(other)))
            read += map(tuple, readers.streams[name].next_batch(12).tokens.tolist())
            saved[name] = readers.streams[name].state()
    assert len(set(read)) == 36


@pytest.mark.parametrize("kind", ["memory", "data"])
def test_a_long_text_is_read_beyond_the_prefix_that_training_began_with(tmp_path, monkeypatch, kind):
    def held_back(store, ending, blocks, open_file):
        return write(store, ending, (block for block in blocks if may_write.wait()), open_file)

    write = TextCache.write_in_background
    may_write = threading.Event()
    monkeypatch.setattr(TextCache, "write_in_background", held_back)
    monkeypatch.setattr(row_source, "CHARS_IN_MEMORY", 3000)
    for name, value in {"PREFIX_CHARS": 3000, "TEXTS_AT_ONCE": 100, "REST_PATIENCE_S": 0}.items():
        monkeypatch.setattr(concatenated_stream, name, value)
    write_corpus(tmp_path / "corpus", "text", ".jsonl", files=1, rows=600)
    with contextlib.closing(Readers(run_with(kind, tmp_path / "corpus"), tmp_path)) as readers:
        readers.join("ada")
        assert max(islice(readers.read(), 50)) < 200
        may_write.set()
        assert any(number > 500 for number in readers.read())
        assert len(readers.streams["ada"].state()["divided"]) == 2


def test_a_source_without_training_rows_is_an_error(tmp_path):
    (tmp_path / "a.jsonl").write_text('{"text": ""}\n' * 10)
    with pytest.raises(ConfigError, match="no training data"):
        Readers(run_with("streamed", tmp_path / "a.jsonl"), tmp_path).join("ada")


@pytest.mark.nightly
@pytest.mark.parametrize(("ending", "files"), [(".jsonl", 1), (".parquet", 1), (".jsonl.gz", 100)])
def test_a_peer_fetches_only_its_part_and_waits_out_an_outage(hub, tmp_path, monkeypatch, ending, files):
    monkeypatch.setattr(block_layout, "BLOCK_BYTES", 2**16)
    monkeypatch.setattr(block_layout, "TEXT_BLOCK_FACTOR", 1)  # or sections are smaller than a request
    monkeypatch.setattr(prefetcher, "BACKOFF_S", 0.01)
    folder = hub.add("datasets", "ada/rows")
    write_corpus(folder, "text", ending, files=files, rows=25_000, chars=200)
    with contextlib.closing(
        Readers(run_on({"sources": {"a": {"hub": "ada/rows", "streaming": True}}}), tmp_path)
    ) as readers:
        readers.join("ada")
        hub.answers["ada/rows"] = (503, {})
        read = []
        reading = threading.Thread(target=read.extend, args=(islice(readers.read(), 2200),))
        reading.start()
        while reading.is_alive() and not readers.warnings:
            reading.join(0.01)
        hub.answers.clear()
        reading.join()
    assert "training waits" in readers.warnings[0] and "503" in readers.warnings[0]
    assert len(set(read)) == 2200
    assert hub.sent_bytes < 0.35 * sum(path.stat().st_size for path in folder.iterdir())


def test_many_chats_are_read_from_disk_in_the_same_order(tmp_path, monkeypatch):
    monkeypatch.setattr(row_source, "CHAT_CHARS_IN_MEMORY", 1000)
    write_corpus(tmp_path / "corpus", "chat", ".jsonl", files=1, rows=200)
    source = SourceConfig(format="chat", files=[str(tmp_path / "corpus")])
    settings = ReadSettings(chunk_chars=5000, room_chars=500, shots=4)
    in_memory = SampleSource("a", source).open_blocks("key", settings).read(1, 0)
    for _ in ("written", "found again"):
        on_disk = SampleSource("a", source, cache=tmp_path)
        assert isinstance(on_disk.train(), SampleFile)
        assert on_disk.open_blocks("key", settings).read(1, 0) == in_memory
