"""The chunks of a shared text hold each sample once, and only chunks with the right digest are kept."""

import dataclasses
import json
import zlib

import pytest

from swarm.config import AveragingConfig, DataConfig
from swarm.data.shared.chunk_store import ChunkStore, write_chunk
from swarm.data.shared.manifest import SharedSource, TextManifest, parse_list
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources import chunk_writer
from swarm.data.stream.held_out_data import held_out_rows
from swarm.data.stream.row_source import SampleSource
from swarm.errors import BadMessage, ConfigError
from tests.unit.data.shared.support import TOKENIZER, share, share_numbered
from tests.unit.data.task_sets import run_over


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(chunk_writer, "TEXT_CHUNK_BYTES", 2_000)


def numbers(store, chunk):
    return [int(sample.text[1:7]) for sample in store.samples(chunk)]


def test_each_sample_is_in_one_chunk_and_each_chunk_is_from_all_over_a_sorted_file(tmp_path):
    run, store = share_numbered(tmp_path, 1000)
    source = store.manifest.sources["rows"]
    train, held_out = [numbers(store, chunk) for chunk in source.train], numbers(store, source.held_out)
    assert sorted([*held_out, *(number for chunk in train for number in chunk)]) == list(range(1000))
    assert len(train) > 10 and all(min(chunk) < 250 and max(chunk) > 750 for chunk in train)
    assert share_numbered(tmp_path / "elsewhere", 1000)[0].text_digest == run.text_digest


@pytest.mark.slow
def test_a_long_run_shuffles_more_plain_text_at_a_time(tmp_path):
    (tmp_path / "a.jsonl").write_text("".join(json.dumps({"text": f"document {n}"}) + "\n" for n in range(3000)))
    data = DataConfig(files=[str(tmp_path / "a.jsonl")])
    short = dataclasses.replace(run_over({"a": {"stdlib": True}}), data=data, sources={})
    long = dataclasses.replace(short, averaging=AveragingConfig(long_run=True))
    counts = []
    for run, folder in ((short, tmp_path / "short"), (long, tmp_path / "long")):
        store = ChunkStore.open(folder, chunk_writer.write_shared_text(run, folder))
        counts.append(len(store.manifest.sources["data"].train))
    assert counts[0] > 6 * counts[1] > 6


def test_the_held_out_rows_are_those_of_the_files(tmp_path):
    run, store = share_numbered(tmp_path, 1000)
    ours, theirs = (
        held_out_rows(run, TOKENIZER, vocabulary=320, files=files)["rows"]
        for files in (None, SharedFiles(run, store.folder))
    )
    assert ours.tokens.equal(theirs.tokens)
    with pytest.raises(ConfigError, match=r"held-out part .* is not on this machine"):
        held_out_rows(run, TOKENIZER, vocabulary=320, files=SharedFiles(run, tmp_path / "empty"))


def test_one_long_document_is_spread_over_chunks_without_its_held_out_pieces(tmp_path, monkeypatch):
    monkeypatch.setattr(chunk_writer, "PIECE_CHARS", 300)
    text = "".join(f"line {number}\n" for number in range(5000))
    (tmp_path / "book.txt").write_text(text)
    data = DataConfig(files=[str(tmp_path / "book.txt")])
    run, store = share(dataclasses.replace(run_over({"a": {"stdlib": True}}), data=data, sources={}), tmp_path / "text")
    local, shared = (
        [sample.text for sample in SampleSource("data", run.named_sources()["data"], files=files).held_out()]
        for files in (None, SharedFiles(run, store.folder))
    )
    assert "".join(local) == "".join(shared) != ""
    train = [sample.text for chunk in store.manifest.sources["data"].train for sample in store.samples(chunk)]
    assert sorted("".join(train + shared)) == sorted(text)


def test_only_files_that_give_text_are_named_as_shared(tmp_path):
    (tmp_path / "notes").mkdir()
    files = {"a.txt": b"words " * 9, "no.txt": b"", "b.jpg": b"\xff\xd8\0" * 9, ".env": b"KEY=1", "id_rsa": b"k"}
    for name, content in files.items():
        (tmp_path / "notes" / name).write_bytes(content)
    names = []
    run = run_over({"notes": {"files": [str(tmp_path / "notes")]}})
    chunk_writer.write_shared_text(run, tmp_path / "text", on_file=names.append)
    assert names == ["a.txt"]


def test_wrong_chunks_are_refused_and_damaged_ones_are_dropped(tmp_path):
    _, origin = share_numbered(tmp_path, 200)
    store, (chunk, other, *_) = ChunkStore(tmp_path / "friend", origin.manifest), origin.manifest.sources["rows"].train
    right = origin.compressed(chunk)
    for wrong in (b"", right[:-1], right + b"more", origin.compressed(other), zlib.compress(bytes(10**7))):
        with pytest.raises(BadMessage, match="does not match its digest"):
            store.add(chunk, wrong)
    assert not store.has(chunk) and not store.folder.exists()
    store.add(chunk, right)
    (file,) = store.folder.iterdir()
    assert store.samples(chunk) == origin.samples(chunk) and file.stat().st_mode & 0o077 == 0
    file.write_bytes(right[:-1])
    assert store.samples(chunk) is None and not store.has(chunk) and not file.exists()


def test_a_full_store_keeps_what_is_held_out_wanted_or_was_used_last(tmp_path):
    _, store = share_numbered(tmp_path, 1000)
    source = store.manifest.sources["rows"]
    store.want("rows", source.train[:1])
    store.samples(source.train[5])
    kept = [source.held_out, source.train[0], source.train[5]]
    store.shrink(sum(len(store.compressed(chunk)) for chunk in kept))
    assert [chunk for chunk in store.manifest.chunks if store.has(chunk)] == kept


@pytest.mark.parametrize(("digest", "size"), [("../../identity.key", 1), ("a" * 64, 10**12)])
def test_a_manifest_cannot_name_a_path_or_a_huge_chunk(digest, size):
    train = [{"digest": digest, "size": size}]
    with pytest.raises(ConfigError, match="cannot be read"):
        parse_list(TextManifest, json.dumps({"sources": {"a": {"samples": 1, "train": train}}}).encode())


@pytest.mark.parametrize("content", [b"{", b"[1, 2]", b"7", b"[" * 100_000], ids=range(4))
def test_a_chunk_without_samples_is_an_error_in_words(tmp_path, content):
    chunk = write_chunk(tmp_path, content)
    store = ChunkStore(tmp_path, TextManifest(sources={"a": SharedSource(train=[chunk], samples=1)}))
    with pytest.raises(ConfigError, match="does not hold samples"):
        store.samples(chunk)
