"""Past each limit on files and rows there is a clear refusal, and below it a file is never in memory as a whole."""

import gzip
import json
import tracemalloc

import pyarrow
import pyarrow.parquet
import pytest

from swarm.config import SourceConfig
from swarm.data.files import csv_rows, file_content, file_rows, json_rows
from swarm.data.sources.file_samples import read_samples
from swarm.errors import ConfigError


def read(path, content, **source):
    path.write_bytes(content)
    return read_samples(path, path.name, SourceConfig(files=["x"], **source))


@pytest.mark.slow_repeats
@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_a_packed_list_is_read_piece_by_piece(encoding, tmp_path, monkeypatch):
    monkeypatch.setattr(json_rows, "CHARS_AT_ONCE", 1000)
    samples = read(tmp_path / "a.json.gz", gzip.compress(json.dumps([{"text": "x" * 4000}] * 1000).encode(encoding)))
    next(samples)  # imports
    tracemalloc.start()
    count, peak = sum(1 for _ in samples), tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert count == 999 and peak < 1_000_000


@pytest.mark.parametrize("window", range(1, 12))
def test_a_list_is_the_same_wherever_a_piece_ends(window, tmp_path, monkeypatch):
    monkeypatch.setattr(json_rows, "CHARS_AT_ONCE", window)
    rows = [{"text": text, "n": [-1.5e-7, True, None]} for text in ("a", "\U0001f600 \\ ]", "b" * 40)]
    assert [sample.text for sample in read(tmp_path / "a.json", json.dumps(rows).encode())] == [r["text"] for r in rows]


def test_a_long_line_is_refused_and_the_next_is_read(tmp_path, monkeypatch):
    for module in (json_rows, csv_rows):
        monkeypatch.setattr(module, "MAX_ROW_BYTES", 100)
    monkeypatch.setattr(json_rows, "CHARS_AT_ONCE", 30)
    long = json.dumps({"text": "x" * 300}).encode()
    bad, good = read(tmp_path / "a.jsonl", long + b'\n{"text": "a"}')
    assert "line 1 is larger than the limit" in bad.what and good.name == "a.jsonl#1"
    for name, content in (("a.json", b"[" + long + b"]"), ("a.csv", b"text\n" + long)):
        with pytest.raises(ConfigError, match="larger than the limit"):
            list(read(tmp_path / name, content))


def read_parquet(path, texts):
    table = pyarrow.table({"text": texts, "ignored": ["y" * 5000] * len(texts)})
    pyarrow.parquet.write_table(table, path, compression="zstd", write_statistics=False)
    return read_samples(path, path.name, SourceConfig(files=["x"]))


def test_a_large_row_of_parquet_is_refused_and_the_next_is_read(tmp_path, monkeypatch):
    monkeypatch.setattr(file_rows, "MAX_ROW_BYTES", 1000)
    first, bad, last = read_parquet(tmp_path / "a.parquet", ["a", "x" * 1001, "b" * 900])
    assert "row 1 is larger than the limit" in bad.what and (first.text, last.name) == ("a", "a.parquet#2")


@pytest.mark.parametrize(("limit", "says"), [("MAX_ROW_BYTES", "a row of"), ("MAX_UNPACKED_BYTES", "a row group of")])
def test_parquet_that_is_far_too_large_is_not_decoded(limit, says, tmp_path, monkeypatch):
    monkeypatch.setattr(file_rows, limit, 1000)
    monkeypatch.delattr(pyarrow.parquet.ParquetFile, "iter_batches")
    with pytest.raises(ConfigError, match=f"{says} .* is larger than the limit"):
        list(read_parquet(tmp_path / "a.parquet", ["x" * 1_000_000, "a"]))


def test_a_text_that_parquet_stores_once_is_not_decoded_for_many_rows_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr(file_rows, "BATCH_BYTES", 100_000)
    before = pyarrow.total_allocated_bytes()
    samples = read_parquet(tmp_path / "a.parquet", ["x" * 20_000] * 1000)
    sizes = [pyarrow.total_allocated_bytes() - before for _ in samples]
    assert len(sizes) == 1000 and max(sizes) < 3_000_000


def test_a_file_may_not_unpack_without_end(tmp_path, monkeypatch):
    monkeypatch.setattr(file_content, "MAX_UNPACKED_BYTES", 1000)
    with pytest.raises(ConfigError, match=r"unpacked content of .* is larger"):
        list(read(tmp_path / "a.txt.gz", gzip.compress(b"a" * 1_000_000)))


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("row", "says"), [
    ('{"question": "a", "answer": ' + "[" * 70 + "]" * 70 + "}", "more than 64 levels"),
    ('{"question": "a", "answer": ' + "[" * 100_000, "is not JSON"),
    (json.dumps({"messages": [{"role": "user", "content": "a"}] * 10_001}), "at most 10,000 messages"),
], ids=range(3))  # fmt: skip
def test_a_row_past_a_limit_is_named(row, says, tmp_path):
    (error,) = read(tmp_path / "a.jsonl", row.encode(), format="chat")
    assert says in error.what and "line 1" in error.what
