"""Reads the samples of one local file by its type: rows of tables and JSON, text documents, or tasks."""

from __future__ import annotations

import contextlib
import csv
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.csv_rows import read_csv
from swarm.data.files.file_content import begins_with, ending, explain
from swarm.data.files.file_offsets import FilePosition
from swarm.data.files.file_rows import Pick, Row, read_tables
from swarm.data.files.json_rows import read_json
from swarm.data.files.office import EXTRACTORS, extract_text, read_workbook
from swarm.data.files.task_files import JSON_READERS
from swarm.data.files.text_documents import read_documents
from swarm.data.sources.row_reader import RowReader
from swarm.data.text.cell_values import Note, ignore_note
from swarm.errors import ConfigError

JSON, JSON_LINES = ".json", ".jsonl"
ROW_READERS: dict[str, Callable[[Path, Pick, FilePosition], Iterator[Row]]] = {
    JSON_LINES: read_json, ".ndjson": read_json, JSON: read_json, ".csv": read_csv, ".tsv": read_csv,
    ".parquet": read_tables, ".arrow": read_tables, ".xlsx": read_workbook,
}  # fmt: skip
"""Maps an extension to its row reader. Any file may be compressed. Other files are read as text."""


def read_samples(
    path: Path, name: str, source: SourceConfig, position: FilePosition | None = None, note: Note = ignore_note
) -> Iterator[Sample | ConfigError]:
    """Yield each sample of a file from `position` on, or an error for a bad one. Samples are named after `name`. `note`
    receives a remark for each part of a row that is not learnt.

    Raises ConfigError if the file cannot be read to its end."""
    position = position or FilePosition()
    try:
        kind = ending(path)
        if not kind and begins_with(path, b'{"'):
            kind = JSON_LINES
        if kind == JSON and source.format in JSON_READERS and _is_own_structure(path, source):
            yield from JSON_READERS[source.format](path)
        elif kind in ROW_READERS:
            yield from _read_rows(ROW_READERS[kind], path, name, source, position, note)
        elif source.format == "text" and kind in EXTRACTORS:
            yield Sample(name, extract_text(path, note, is_legacy=source.is_legacy))
        elif source.format == "text":
            yield from read_documents(path, name, position, is_streamed=source.streaming)
        else:
            raise ConfigError(
                f"{path} has no rows",
                why=f"the format {source.format} needs them, and {kind or 'this'} is text",
                do=f"name files of these types: {', '.join(ROW_READERS)}",
            )
    except (OSError, UnicodeError, csv.Error) as error:
        raise explain(path, error) from None


def has_validation_rows(path: Path, source: SourceConfig) -> bool:
    """Whether a table has a validation split beside the split of `source`."""
    with contextlib.suppress(OSError, UnicodeError, csv.Error):  # reading the samples reports it
        reader = RowReader(source, lambda pick: ROW_READERS[ending(path)](path, pick, FilePosition()))
        return "validation" in reader.splits
    return False


def _is_own_structure(path: Path, source: SourceConfig) -> bool:
    """Whether a .json file has the structure of its format (task_files.py), and not rows."""
    if begins_with(path, b"["):
        return False
    if source.format == "cot":
        with contextlib.suppress(ConfigError):
            rows = _read_rows(read_json, path, path.name, source, FilePosition(), ignore_note)
            return not isinstance(next(rows, None), Sample)
    return True


def _read_rows(
    read: Callable[[Path, Pick, FilePosition], Iterator[Row]],
    path: Path,
    name: str,
    source: SourceConfig,
    position: FilePosition,
    note: Note,
) -> Iterator[Sample | ConfigError]:
    if read is read_csv:
        read = partial(read_csv, is_always_quoted=source.is_legacy)
    elif read is read_json:
        read = partial(read_json, is_before_format_5=source.is_before_format_5)
    reader = RowReader(source, lambda pick: read(path, pick, FilePosition()))
    return reader.samples(read(path, reader.pick, position), name, note, on_joined=position.reset)
