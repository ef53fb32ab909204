"""Reads the rows of CSV and TSV files. A header names the columns."""

from __future__ import annotations

import csv
import io
from collections.abc import Iterator
from itertools import chain, islice
from pathlib import Path

from swarm.data.files.file_content import MAX_ROW_BYTES, ending, not_utf8, open_utf8, too_large
from swarm.data.files.file_offsets import FilePosition
from swarm.data.files.file_rows import HEADER_LINES, Pick, Row, column_indices, find_header
from swarm.errors import ConfigError

TSV = ".tsv"
DELIMITERS = (",", ";", "\t", "|")
"""Spreadsheets write a semicolon in locales where the comma is the decimal point."""
CODE_FENCE = "```"
"""Ends a table that was copied from Markdown."""
MAX_HEADER_CHARS = 2**16
csv.field_size_limit(MAX_ROW_BYTES)  # the module's own is 128 KB, and texts are longer


def read_csv(path: Path, pick: Pick, position: FilePosition) -> Iterator[Row]:
    """Read the rows, always from the start of the file. Raises ConfigError if the header lacks the columns that `pick`
    selects, and the errors of `open_utf8`."""
    with io.TextIOWrapper(open_utf8(path), "utf-8", errors="surrogateescape", newline="") as text:
        lines = _bounded_lines(text, path)
        first = list(islice(lines, HEADER_LINES))
        if not any(map(str.strip, first)):
            return
        skipped, delimiter = _find_header_line(first, path, pick)
        rows = csv.reader(
            chain(["\n"] * skipped, first[skipped:], lines), delimiter=delimiter, strict=True,
            skipinitialspace=f"{delimiter} " in first[skipped],  # typed by hand, as in "question, answer"
        )
        header = _names(next(islice(rows, skipped, None)))
        wanted = column_indices(header, pick, str(path))
        number = -1
        while True:
            number += 1
            try:
                values = next(rows, None)
            except csv.Error as error:
                where = f"{path}, line {rows.line_num}"
                yield where, number, ConfigError(f"{where} is not CSV", why=str(error), do="check its quotes")
                continue
            if values is None:
                return
            if not any(map(str.strip, values)) or values == [CODE_FENCE]:
                continue
            where = f"{path}, line {rows.line_num}"
            if len(values) < len(header) or any(values[len(header) :]):
                why = f"it has {len(values)} columns, and the first line names {len(header)}"
                do = f"quote texts that hold line breaks or {delimiter!r}"
                yield where, number, ConfigError(f"{where} does not match the header", why=why, do=do)
                continue
            row = {name: values[index] for name, index in wanted.items()}
            try:
                "".join(row.values()).encode()
            except UnicodeEncodeError:
                yield where, number, not_utf8(where, UnicodeError("it has bytes of another encoding"))
            else:
                yield where, number, row


def _bounded_lines(text: io.TextIOWrapper, path: Path) -> Iterator[str]:
    while line := text.readline(MAX_ROW_BYTES + 1):
        if len(line) > MAX_ROW_BYTES:
            raise too_large(f"a line of {path}", MAX_ROW_BYTES, do="split its text into several rows")
        yield line


def _find_header_line(lines: list[str], path: Path, pick: Pick) -> tuple[int, str]:
    """The index of the header, and the delimiter with which it has the wanted columns. Lines above it, such as a title,
    have fewer cells. Raises the errors of `find_header`."""
    order = sorted(DELIMITERS, key=lambda delimiter: (ending(path) == TSV and delimiter != "\t"))
    candidates: dict[tuple[int, str], list[str]] = {}
    widest = dict.fromkeys(order, 0)
    for index, line in enumerate(lines):
        for delimiter in order:
            names = _names(next(csv.reader([line[:MAX_HEADER_CHARS]], delimiter=delimiter)))
            if (width := sum(map(bool, names))) > widest[delimiter]:
                candidates[index, delimiter], widest[delimiter] = names, width
    return list(candidates)[find_header(list(candidates.values()), pick, str(path))]


def _names(header: list[str]) -> list[str]:
    return [name.strip().strip('"') for name in header]
