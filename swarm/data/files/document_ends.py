"""Detects from a sample how a corpus marks the ends of its documents, in text files and in tables of lines."""

import re
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from swarm.data.files.file_rows import Row

SAMPLED_ROWS = 1_000
SAMPLED_CHARS = 2**15
FEWEST_LINES = 20
FEWEST_BLANK_SHARE = 0.1
"""Rows without a line end count as lines only if so many are blank. Tables of documents have a few empty ones too."""
LONGEST_JOINED_CHARS = 2**22
_TOKEN = r"<\|end_?of_?text\|>"
_OWN_LINE = r"(?<![^\r\n])[ \t]*(?:{})[ \t]*(?![^\r\n])"
_HEADING = re.compile(r"(?<![^\r\n]) = [^\r\n]{1,300} = (?![^\r\n])")


class DocumentEnd(NamedTuple):
    description: str
    pattern: re.Pattern[str]
    """Matches between two documents. What it matches belongs to neither."""


SEPARATOR = DocumentEnd("at each end-of-text token", re.compile(_TOKEN))
SEPARATOR_LINE = DocumentEnd(
    "at each line that is an end-of-text token", re.compile(_OWN_LINE.format(f"{_TOKEN}|</s>"))
)
ONLY_OWN_LINE = DocumentEnd("at each line <|endoftext|>", re.compile(_OWN_LINE.format(r"<\|endoftext\|>")))
TITLE = DocumentEnd("before each line '= Title ='", re.compile(r"(?<![^\r\n])(?= = [^=\r\n]{1,300} = (?![^\r\n]))"))
DOC_TAGS = DocumentEnd(
    "at each </doc>, and the tags are left out", re.compile(_OWN_LINE.format(r"<doc id=.*?>|</doc>"))
)
"""The tags are those that WikiExtractor writes"""
BLANK_ROW = DocumentEnd("at each blank row", re.compile(r"\s*\Z"))


def text_boundary(start: str, *, is_complete: bool) -> DocumentEnd:
    """The boundary in a text with this `start`. A few separators inside of lines are only mentions of that token."""
    has_marks = start.startswith(" = ") or any(mark in start for mark in ("<|end", "</s>", "\n = ", "\r = "))
    if not has_marks:  # many times faster than the patterns
        return SEPARATOR
    rest, on_own_lines = SEPARATOR_LINE.pattern.subn("", start)
    inside_lines = len(SEPARATOR.pattern.findall(rest))
    if not on_own_lines and not inside_lines:
        return TITLE if _HEADING.search(start) else SEPARATOR
    return SEPARATOR if inside_lines > max(on_own_lines, int(is_complete)) else SEPARATOR_LINE


def row_boundary(cells: Iterable[object], *, is_only_column: bool) -> DocumentEnd | None:
    """The boundary in a column whose cells are the lines of documents; None if they are documents themselves."""
    lines = []
    chars = 0
    for cell in cells:
        if cell is None:
            continue
        if not isinstance(cell, str) or "\n" in cell[:-1]:
            return None
        lines.append(cell)
        chars += len(cell)
        if chars > SAMPLED_CHARS:
            break
    filled = [line for line in lines if line.strip()]
    if len(filled) < FEWEST_LINES:
        return None
    if any(map(SEPARATOR_LINE.pattern.match, filled)):
        return SEPARATOR_LINE
    blank_share = 1 - len(filled) / len(lines)
    if blank_share and any(map(_HEADING.match, filled)):
        return TITLE
    if blank_share and all(line.endswith("\n") for line in filled):
        return BLANK_ROW
    return BLANK_ROW if is_only_column and blank_share >= FEWEST_BLANK_SHARE else None


def join_lines(rows: Iterable[Row], column: str, boundary: DocumentEnd, span: range = range(2**62)) -> Iterator[Row]:
    """One row for each document that begins within `span`, with the number of its first row. `rows` begin with the
    span and continue beyond it, so that a document is the same however its file is divided."""
    first = None if span.start else 0
    lines: list[str] = []
    chars = 0
    where = ""

    def finish() -> Iterator[Row]:
        nonlocal chars
        text = "".join(lines).strip("\r\n")
        lines.clear()
        chars = 0
        if first is not None and first in span and text.strip():
            yield where, first, {column: text}

    for where, number, row in rows:
        line = (row.get(column) or "") if isinstance(row, dict) else None
        if not isinstance(line, str):
            if number in span:
                yield where, number if first is None else first, row
            continue
        mark = boundary.pattern.match(line)
        if number >= span.stop and (mark or first is None):
            break
        if mark or chars > LONGEST_JOINED_CHARS:
            yield from finish()
        if mark:
            first = number
            line = line[mark.end() :]
        lines.append(line.removesuffix("\n") + "\n")
        chars += len(line) + 1
    yield from finish()
