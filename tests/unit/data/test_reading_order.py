"""A run that has begun goes on with the same text in the same order, from `data` and from `sources`.

The values were recorded with commit 025c8e6."""

import hashlib
import json

import datasets
import pytest
import torch

from swarm.config import DataConfig, SourceConfig
from swarm.data.stream.concatenated_stream import ConcatenatedStream
from swarm.data.stream.row_source import SampleSource
from swarm.data.text.tokenizer import byte_tokenizer
from tests.unit.data.documents import load_documents, tokenize_documents


def digest(value):
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:12]


@pytest.fixture
def patterns(tmp_path):
    """The first pattern's names sort after the second's, and the third finds again what the others found."""
    for folder in ("z", "a", "a/sub"):
        (tmp_path / folder).mkdir()
        for number in range(6):
            (tmp_path / folder / f"{folder[-1]}{number}.txt").write_text(f"{folder} {number} " * (number + 1))
    rows = [{"text": f"row {number}" if number % 3 else None, "n": number} for number in range(30)]
    (tmp_path / "z" / "m.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    datasets.Dataset.from_list(rows).to_parquet(tmp_path / "a" / "p.parquet")
    return [str(tmp_path / "z" / "*"), str(tmp_path / "a" / "*.*"), str(tmp_path / "**" / "*.txt")]


def test_data_is_sorted_and_read_once_over_all_patterns(patterns):
    train, held_out = load_documents(DataConfig(files=patterns, held_out_percent=10.0))
    names = train["name"][:]
    assert [names[0], names[6], names[12], names[30], names[-1]] == [
        "a/sub/b0.txt",
        "a0.txt",
        "m.jsonl#1",
        "p.parquet#1",
        "z5.txt",
    ]
    assert digest([names, train["text"][:], held_out["name"][:], held_out["text"][:]]) == "1350b4125f58"
    tokens = tokenize_documents(train, byte_tokenizer())
    assert tokens.dtype == torch.uint16
    stream = ConcatenatedStream(tokens, sequence_length=16, seed=3, reader="anna")
    assert digest(tokens.tolist()) == "189f17a1bb99"
    assert digest(stream.next_batch(100).tokens.tolist()) == "8deab19574be"
    assert stream.state() == {"pass": 2, "position": 28}


def test_a_source_is_sorted_within_each_pattern(patterns):
    source = SampleSource("a", SourceConfig(files=patterns, held_out_by="name", held_out_percent=10.0))
    train, held_out = list(source.train()), list(source.held_out())
    names = [sample.name for sample in train]
    assert [names[0], names[18], names[24], names[30], names[-1]] == [
        "m.jsonl#1",
        "z0.txt",
        "a0.txt",
        "p.parquet#1",
        "z/z5.txt",
    ]
    assert digest([train, held_out]) == "38efcb14aa47"


def test_a_data_set_is_read_row_by_row(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rows = [{"body": f"row {number}" if number % 3 else None, "n": number} for number in range(40)]
    datasets.Dataset.from_list(rows).to_parquet(tmp_path / "set" / "train-0.parquet")
    settings = {"hub": "./set", "text_field": "body", "held_out_percent": 10.0}
    sides = load_documents(DataConfig(**settings), cache=tmp_path / "cache")
    assert digest([[(row["name"], row["text"]) for row in side] for side in sides]) == "ff7d14b238d9"
    source = SampleSource("a", SourceConfig(**settings, held_out_by="name"), cache=tmp_path / "cache")
    sides = source.train(), source.held_out()
    assert digest([[sample[:2] for sample in side] for side in sides]) == "ff7d14b238d9"
