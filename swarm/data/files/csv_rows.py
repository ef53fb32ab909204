"""Reads the rows of CSV and TSV files. Columns are named by a header, or by their numbers."""

import csv
import io
import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from itertools import chain, dropwhile, islice
from pathlib import Path

from swarm.data.files.file_content import MAX_ROW_BYTES, ending, not_utf8, open_utf8, too_large
from swarm.data.files.file_rows import HEADER_LINES, Pick, Row, column_indices, find_header, numbered_header
from swarm.errors import ConfigError

TSV = ".tsv"
DELIMITERS = (",", ";", "\t", "|")
"""Spreadsheets write a semicolon in locales where the comma is the decimal point."""
CODE_FENCE = "```"
"""Ends a table that was copied from Markdown."""
MAX_HEADER_CHARS = 2**16
LINES_SEARCHED, LINES_COMPARED = 1_000_000, 2_000
_QUOTED_CELL = re.compile(r'"[^"]*(?:""[^"]*)*"')
csv.field_size_limit(MAX_ROW_BYTES)  # the module's own is 128 KB, and texts are longer


def read_csv(path: Path, pick: Pick, *, encoding: str = "", is_numbered: bool = False) -> Iterator[Row]:
    """Yield the rows of a CSV or TSV file. `is_numbered`: the table has no header.

    Raises ConfigError if the header lacks the columns that `pick` selects, and the errors of `open_utf8`."""
    with _open_text(path, encoding) as text:
        lines = _bounded_lines(text, path)
        first = list(islice(lines, HEADER_LINES))
        if not any(map(str.strip, first)):
            return
        if is_numbered:
            delimiter, records = _find_delimiter(first, path)
            start, header = numbered_header(records)
            skipped = 0
        else:
            skipped, delimiter = _find_header_line(first, path, pick)
            header = []
        is_quoted = delimiter != "\t" or _has_quoted_cells(path, encoding, skipped, len(header))
        rows = csv.reader(
            chain(["\n"] * skipped, first[skipped:], lines),
            delimiter=delimiter,
            strict=True,
            quoting=csv.QUOTE_MINIMAL if is_quoted else csv.QUOTE_NONE,
            skipinitialspace=f"{delimiter} " in first[skipped],  # typed by hand, as in "question, answer"
        )
        above = list(islice(rows, start if is_numbered else skipped + 1))
        header = header or _names(above[-1])
        fewest_cells = _count_needed(header, pick)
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
            if len(values) < fewest_cells or any(values[len(header) :]):
                why = f"it has {len(values)} columns, and the first line names {len(header)}"
                do = f"quote texts that hold line breaks or {delimiter!r}"
                yield where, number, ConfigError(f"{where} does not match the header", why=why, do=do)
                continue
            row = {name: values[index] if index < len(values) else "" for name, index in wanted.items()}
            try:
                "".join(row.values()).encode()
            except UnicodeEncodeError:
                yield where, number, not_utf8(where, UnicodeError("it has bytes of another encoding"))
            else:
                yield where, number, row


def _count_needed(header: list[str], pick: Pick) -> int:
    """The number of leading columns without which a row cannot be read. It may omit the others if they are empty."""

    def suffices(count: int) -> bool:
        try:
            return bool(pick(header[:count], ""))
        except ConfigError:
            return False

    return bisect_left(range(len(header)), True, key=suffices)


def _open_text(path: Path, encoding: str) -> io.TextIOWrapper:
    return io.TextIOWrapper(open_utf8(path, encoding), "utf-8", errors="surrogateescape", newline="")


def _has_quoted_cells(path: Path, encoding: str, header_line: int, width: int) -> bool:
    """Whether the quotes in a file with tabs enclose cells, as pandas and spreadsheets write them. In most such files
    they belong to the text. The lines from the first quote on decide. `width`: 0 if there is a header."""
    with _open_text(path, encoding) as text:
        lines = islice(_bounded_lines(text, path), header_line, header_line + LINES_SEARCHED)
        header = "" if width else next(lines)
        sample = list(islice(dropwhile(lambda line: '"' not in line, lines), LINES_COMPARED))
    if '"' in header:
        return True
    width = width or header.count("\t") + 1
    as_written = [line.rstrip("\r\n").split("\t") for line in sample if line.strip()]
    misfits = sum(len(cells) != width for cells in as_written)
    quoted_misfits = _count_misfits(sample, width)
    if misfits != quoted_misfits:
        return quoted_misfits < misfits
    with_quotes = [cell for cells in as_written for cell in cells if '"' in cell]
    if width == 1 and any(cell.count('"') % 2 for cell in with_quotes):  # cells of several lines have no misfits
        return quoted_misfits == 0
    # programs enclose a cell because it has a quote, and spreadsheets also because of a comma
    enclosed = [cell[1:-1] for cell in with_quotes if _QUOTED_CELL.fullmatch(cell)]
    return any('"' in cell for cell in enclosed) or 0 < sum("," in cell for cell in enclosed) == len(with_quotes)


def _count_misfits(lines: list[str], width: int) -> int:
    """The rows that are invalid if quotes enclose cells."""
    rows = csv.reader(lines, delimiter="\t", strict=True)
    count = 0
    while True:
        try:
            for cells in rows:
                count += bool("".join(cells).strip()) and len(cells) != width
            return count
        except csv.Error:
            count += 1


def _bounded_lines(text: io.TextIOWrapper, path: Path) -> Iterator[str]:
    while line := text.readline(MAX_ROW_BYTES + 1):
        if len(line) > MAX_ROW_BYTES:
            raise too_large(f"a line of {path}", MAX_ROW_BYTES, do="split its text into several rows")
        yield line


def _find_header_line(lines: list[str], path: Path, pick: Pick) -> tuple[int, str]:
    """The index of the header, and the delimiter with which it has the wanted columns. Lines above it, such as a title,
    have fewer cells. Raises the errors of `find_header`."""
    order = _delimiters(path)
    candidates: dict[tuple[int, str], list[str]] = {}
    widest = dict.fromkeys(order, 0)
    for index, line in enumerate(lines):
        for delimiter in order:
            names = _names(next(csv.reader([line[:MAX_HEADER_CHARS]], delimiter=delimiter)))
            if (width := sum(map(bool, names))) > widest[delimiter]:
                candidates[index, delimiter], widest[delimiter] = names, width
    return list(candidates)[find_header(list(candidates.values()), pick, str(path))]


def _find_delimiter(lines: list[str], path: Path) -> tuple[str, list[list[str]]]:
    """The delimiter that gives the most rows the same number of cells, and those rows. Prose has commas, so a rarer
    delimiter wins a tie."""
    tables = {delimiter: list(csv.reader(lines, delimiter=delimiter)) for delimiter in "\t;|,"}

    def num_regular(delimiter: str) -> int:
        widths = Counter(len(cells) for cells in tables[delimiter] if len(cells) > 1)
        return max(widths.values(), default=0)

    best = max(tables, key=num_regular)
    if 2 * num_regular(best) < sum(map(any, tables[best])):  # a single column
        best = _delimiters(path)[0]
    return best, tables[best]


def _delimiters(path: Path) -> list[str]:
    return sorted(DELIMITERS, key=lambda delimiter: ending(path) == TSV and delimiter != "\t")


def _names(header: list[str]) -> list[str]:
    return [name.strip().strip('"') for name in header]
