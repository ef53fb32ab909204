"""Reads the samples of one local file by its type: rows of tables and JSON, text documents, or tasks."""

import contextlib
import csv
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files import file_filter
from swarm.data.files.corpus_text import read_text
from swarm.data.files.credentials import ALL_FORMS, forms_of
from swarm.data.files.csv_rows import read_csv
from swarm.data.files.file_content import BLOCK, begins_with, ending, explain
from swarm.data.files.file_rows import Pick, Row, read_tables
from swarm.data.files.json_rows import read_json
from swarm.data.files.listing import file_size
from swarm.data.files.office.documents import EXTRACTORS, extract_text
from swarm.data.files.office.workbooks import read_workbook
from swarm.data.files.ranged_file import SmallFile
from swarm.data.files.task_files import JSON_READERS
from swarm.data.files.text_documents import CONVERTERS
from swarm.data.files.text_encoding import SEARCHED_BYTES, USUAL_ENCODINGS, find_encoding
from swarm.data.sources.row_reader import RowReader
from swarm.data.text.cell_values import Note, ignore_note
from swarm.errors import ConfigError

ReadRows = Callable[[Path, Pick], Iterator[Row]]
JSON, JSON_LINES = ".json", ".jsonl"
ROW_READERS: dict[str, ReadRows] = {
    JSON_LINES: read_json, ".ndjson": read_json, JSON: read_json, ".csv": read_csv, ".tsv": read_csv,
    ".parquet": read_tables, ".arrow": read_tables, ".xlsx": read_workbook,
}  # fmt: skip
"""Maps an extension to its row reader. Any file may be compressed. Other files are read as text."""
_COLUMN_NUMBER = re.compile("[0-9]{1,2}")
"""A larger number, such as a year, is a name in a header."""
BINARY = {".parquet", ".arrow", ".xlsx", *EXTRACTORS, *CONVERTERS}


def read_samples(
    path: Path, name: str, source: SourceConfig, note: Note = ignore_note
) -> Iterator[Sample | ConfigError]:
    """Yield each sample of a file, or an error for a bad one. Samples are named after `name`. `note` receives a remark
    for each part of a row that is not learned.

    Raises ConfigError if the file cannot be read to its end."""
    try:
        kind = ending(path)
        if kind not in BINARY and isinstance(path, Path) and file_size(path) <= BLOCK:
            path = SmallFile(path).as_path()
        if not kind and begins_with(path, b'{"'):
            kind = JSON_LINES
        if source.documents and source.format == "chat" and (kind not in ROW_READERS or is_text_table(path, source)):
            source = as_plain_text(source)
        if kind == JSON and source.format in JSON_READERS and _is_own_structure(path, source):
            yield from JSON_READERS[source.format](path)
        elif kind in ROW_READERS:
            yield from _read_rows(ROW_READERS[kind], path, name, source, note)
        elif source.format == "text" and kind in EXTRACTORS:
            yield Sample(name, extract_text(path, note, source.ignored_marks))
        elif source.format == "text":
            yield from read_text(path, name, encoding_of(path, source, note), note, source.ignored_marks)
        else:
            raise ConfigError(
                f"{path} has no rows",
                why=f"the format {source.format} needs them, and {kind or 'this'} is text",
                do=f"name files of these types: {', '.join(ROW_READERS)}",
            )
    except GeneratorExit:  # while Python exits, the names in the next clause may be gone
        raise
    except (OSError, UnicodeError, csv.Error) as error:
        raise explain(path, error) from None


def without_credentials(
    read: Callable[[Note], Iterable[Sample | ConfigError]], file: Path, size: int, source: SourceConfig, note: Note
) -> Iterator[Sample | ConfigError]:
    """What `read` yields of a file. A row with credentials becomes empty, and so does code from a filtered folder. Any
    other document loses only such lines."""
    forms = forms_of(source.ignored_marks)
    for sample in read(note):
        if isinstance(sample, Sample) and forms.occur_in_sample(sample):
            part = "rows" if ending(file) in ROW_READERS or sample.prompt else "lines"
            if part == "lines" and forms is ALL_FORMS and _is_filtered_code(file, size, source):
                note(f"{file.name} has an access token, and is left out")
                sample = Sample(sample.name, "")
            else:
                note(f"{part} of {file.name} with an access token or a private key are left out")
                sample = Sample(sample.name, forms.without_their_lines(sample.text) if part == "lines" else "")
        yield sample


def _is_filtered_code(file: Path, size: int, source: SourceConfig) -> bool:
    is_named = any(Path(pattern).name == file.name for pattern in [*source.files, *source.eval_files])
    return file_filter.is_code(file) and size <= file_filter.MAX_SCANNED_BYTES and not (source.all_files or is_named)


def encoding_of(path: Path, source: SourceConfig, note: Note = ignore_note) -> str:
    """The encoding of a source's file, by `find_encoding`. `note` receives the name of a detected encoding."""
    file: object = path
    if ending(path) in BINARY or (isinstance(file, SmallFile) and file.is_utf8()):
        return ""
    searched = BLOCK if source.streaming else SEARCHED_BYTES
    among = None if "rare_encodings" in source.ignored_marks else USUAL_ENCODINGS
    encoding = find_encoding(path, source.encoding, searched_bytes=searched, among=among)
    if encoding and not source.encoding:
        note(f"text that is not UTF-8 is read as {encoding}; if that is wrong, use --encoding")
    return encoding


def as_plain_text(source: SourceConfig) -> SourceConfig:
    """How a source of chats reads its documents."""
    return replace(source, format="text", text_field="text", prompt_field=None, columns={}, documents=False)


def is_text_table(path: Path, source: SourceConfig) -> bool:
    """Whether a table in a source of chats holds plain text instead."""

    def is_readable(reading: SourceConfig) -> bool:
        with contextlib.suppress(ConfigError):
            return isinstance(next(read_samples(path, path.name, reading), None), Sample)
        return False

    return not is_readable(replace(source, documents=False)) and is_readable(as_plain_text(source))


def has_validation_rows(path: Path, source: SourceConfig) -> bool:
    """Whether a table has a validation split beside the split of `source`."""
    with contextlib.suppress(OSError, UnicodeError, csv.Error, ConfigError):  # reading the samples reports it
        read = _with_options(ROW_READERS[ending(path)], path, source, ignore_note)
        reader = RowReader(source, partial(read, path))
        return "validation" in reader.splits
    return False


def workbook_samples(path: Path, source: SourceConfig) -> dict[str, Sample]:
    """The good samples of a workbook, by the sheet and the line of their rows."""
    read = _with_options(read_workbook, path, source, ignore_note)
    reader = RowReader(source, partial(read, path))
    found = {}
    with contextlib.suppress(ConfigError):  # reading the samples reports it
        for row in read(path, reader.pick):
            if isinstance(sample := next(reader.samples([row], "", ignore_note), None), Sample):
                found[row[0]] = sample
    return found


def _is_own_structure(path: Path, source: SourceConfig) -> bool:
    """Whether a .json file has the structure of its format (task_files.py), and not rows."""
    if begins_with(path, b"["):
        return False
    if source.format == "cot":
        with contextlib.suppress(ConfigError):
            rows = _read_rows(read_json, path, path.name, source, ignore_note)
            return not isinstance(next(rows, None), Sample)
    return True


def _read_rows(
    read: ReadRows, path: Path, name: str, source: SourceConfig, note: Note
) -> Iterator[Sample | ConfigError]:
    about_all_rows: list[str] = []
    noting = {"note": note} if read is read_workbook else {}  # only of this pass, and not of the reader's searches
    read = _with_options(read, path, source, about_all_rows.append)
    reader = RowReader(source, partial(read, path))
    rows = reader.with_joined_lines(read(path, reader.pick, **noting))
    for sample in reader.samples(rows, name, note):
        for remark in about_all_rows:  # warnings say how many rows they concern
            note(remark)
        yield sample


def _with_options(read: ReadRows, path: Path, source: SourceConfig, note: Note) -> ReadRows:
    if read is read_tables:
        return read
    encoding = encoding_of(path, source, note)
    named = {source.text_field, source.prompt_field or "", *source.columns.values()} - {"", "text"}
    if read is read_json:
        return partial(read_json, encoding=encoding, has_named_columns=bool(named), ignored_marks=source.ignored_marks)
    is_numbered = bool(named) and all(map(_COLUMN_NUMBER.fullmatch, named))
    if is_numbered:
        note("columns are named by number, so the table is read without a header")
    if read is read_csv:
        return partial(read_csv, encoding=encoding, is_numbered=is_numbered)
    return partial(read_workbook, is_numbered=is_numbered, ignored_marks=source.ignored_marks)
