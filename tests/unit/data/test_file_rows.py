"""The same rows from every type of file that has some, packed or not; what is damaged is named with its place."""

import csv
import gzip
import io
import json
from pathlib import Path
from typing import Any

import datasets
import pyarrow
import pyarrow.parquet
import pytest

from swarm.config import SourceConfig
from swarm.data.files.file_content import ending
from swarm.data.files.file_rows import read_tables
from swarm.data.sources.file_samples import read_samples
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError

TEXTS = ["caf\u00e9", 'two\nlines, and a "quote"', "x" * 200_000, "; tab\t|", "last"]
ROWS = [{"n": number, "text": text} for number, text in enumerate(TEXTS)]


def as_lines(rows: list[dict[str, Any]] = ROWS) -> bytes:
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode()


def as_csv(delimiter: str) -> bytes:
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerows([["n", "text"], *(row.values() for row in ROWS)])
    return text.getvalue().encode()


def as_parquet() -> bytes:
    buffer = io.BytesIO()
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), buffer, row_group_size=2)
    return buffer.getvalue()


FILES = {
    "a.jsonl": as_lines(), "a.NDJSON": as_lines(), "a.json": json.dumps(ROWS).encode(),
    "indented.json": json.dumps(ROWS, indent=1).encode(), "lines.json": as_lines(),
    "list.jsonl": json.dumps(ROWS).encode(), "jq.json": "\n".join(json.dumps(row, indent=2) for row in ROWS).encode(),
    "a.csv": as_csv(","), "excel.csv": b"sep=;\r\n" + as_csv(";"),
    "a.tsv": as_csv("\t"), "lines": as_lines(), "a.parquet": as_parquet(),
}  # fmt: skip


def read(path: Path, **source: Any) -> list[Any]:
    return list(read_samples(path, path.name, SourceConfig(files=["x"], **source)))


@pytest.mark.parametrize("packed", ["", ".gz", ".zst"])
@pytest.mark.parametrize("name", FILES)
def test_every_type_gives_the_same_rows(name: str, packed: str, tmp_path: Path) -> None:
    data, path = FILES[name], tmp_path / (name + packed)
    if packed == ".gz":
        data = gzip.compress(data[:100]) + gzip.compress(data[100:])
    elif packed:  # in two frames, as programs that pack in parallel write
        data = b"".join(pyarrow.compress(part, codec="zstd", asbytes=True) for part in (data[:100], data[100:]))
    path.write_bytes(data)
    samples = read(path)
    assert [sample.text for sample in samples] == TEXTS
    assert [sample.name for sample in samples] == [f"{path.name}#{number}" for number in range(5)]


@pytest.mark.parametrize("mark", ["utf-8-sig", "utf-16"])
@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.csv"])
def test_byte_order_mark_is_accepted(name: str, mark: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(FILES[name].decode().encode(mark))
    assert [sample.text for sample in read(tmp_path / name)] == TEXTS


@pytest.mark.parametrize(
    ("name", "kind"),
    [("a.jsonl", ".jsonl"), ("a.b.JSONL", ".jsonl"), ("a.jsonl.ZST", ".jsonl"), ("a.txt.gz", ".txt"), ("a.zst", "")],
)
def test_file_type_ignores_the_compression_suffix(name: str, kind: str) -> None:
    assert ending(Path(name)) == kind


def test_a_saved_data_set_is_its_rows_of_one_split(tmp_path: Path) -> None:
    rows = {split: [{"text": f"{split} {number}"} for number in range(4)] for split in ("train", "test")}
    splits = datasets.DatasetDict({split: datasets.Dataset.from_list(rows[split]) for split in rows})
    splits.save_to_disk(tmp_path / "letters")
    (tmp_path / "letters" / "train" / "cache-1.arrow").write_bytes(b"what a program has made of the rows")

    def texts(*names: str, **source: Any) -> list[str]:
        shards = find_shards(SourceConfig(files=[str(Path(tmp_path, *names))], **source))
        return [sample.text for shard in shards for sample in shard.samples()]

    assert texts("letters") == texts("letters", "train") == texts() == [f"train {i}" for i in range(4)]
    assert texts("letters", split="test") == texts("letters", "test") == [f"test {i}" for i in range(4)]
    with pytest.raises(ConfigError, match="no split 'dev'") as caught:
        texts("letters", split="dev")
    assert "train, test" in caught.value.why


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("2,cut,off", "3 columns, and the first line names 2"),
        ('2,"a"b', "is not CSV"),
        ("2", "1 columns"),
        ("2,na\u00efve caf\udce9", "is not UTF-8"),
    ],
)
def test_a_bad_line_of_a_table_is_named(line: str, says: str, tmp_path: Path) -> None:
    text = f"n,text\r\n0,one\r\n\r\n{line}\r\n3,four\r\n"
    (tmp_path / "a.csv").write_bytes(text.encode("utf-8", "surrogateescape"))
    first, bad, last = read(tmp_path / "a.csv")
    assert (first.text, last.text, last.name) == ("one", "four", "a.csv#3")
    assert "a.csv, line 4" in bad.what and says in bad.summary


def test_a_column_that_is_there_twice_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("text,text\na,b\n")
    with pytest.raises(ConfigError, match="two columns 'text'"):
        read(tmp_path / "a.csv")


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.jsonl.zst", pyarrow.compress(as_lines(), codec="zstd", asbytes=True)[:-20], "a.jsonl.zst is damaged"),
        ("a.jsonl.gz", b"\x1f\x8b\x08 not packed", "a.jsonl.gz is damaged"),
        ("a.parquet", b"PAR1", "does not match its extension"),
        ("a.arrow", b"x" * 99, "does not match its extension"),
        ("a.json", b'[{"text": "x"}, {"text": ', "row 1 is not JSON"),
        ("a.json", b'[{"text": "x"}] {"text": "y"}]', "is not one complete JSON list"),
        ("a.json", b'[{"text": "x"}', "is not one complete JSON list"),
        ("a.csv", b"title,body\nx,y\n", "no field 'text'"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\noid sha256:12\n", "Git LFS pointer"),
    ],
)
def test_damaged_file_is_named_in_the_error(name: str, content: bytes, says: str, tmp_path: Path) -> None:
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ConfigError, match=says):
        read(tmp_path / name)


def test_of_parquet_only_what_is_wanted_is_read(tmp_path: Path) -> None:
    (tmp_path / "a.parquet").write_bytes(as_parquet())
    rows = read_tables(tmp_path / "a.parquet", lambda fields, where: ["text"])
    assert [row for _, _, row in rows] == [{"text": text} for text in TEXTS]
