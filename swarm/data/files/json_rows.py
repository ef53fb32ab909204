"""Reads the rows of JSON files: one object per line or a list of objects, regardless of the extension. One row is in
memory at a time."""

import codecs
import io
import json
import re
import statistics
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import chain, count, islice
from pathlib import Path
from typing import Any

from swarm.data.files.file_content import MAX_ROW_BYTES, not_utf8, open_lines, too_large
from swarm.data.files.file_rows import Pick, Row
from swarm.data.files.named_splits import split_named
from swarm.data.files.ranged_file import RangedFile
from swarm.data.text.chat_columns import SEGMENTS
from swarm.data.text.chat_rows import MAX_MESSAGES
from swarm.data.text.messages import is_message, read_segments
from swarm.data.text.row_formats import OtherFormat
from swarm.errors import ConfigError

DO = "a file has one JSON object per line, or one list of objects"
CHARS_AT_ONCE = 2**20
LINE_BUFFER_BYTES = 2**12
FEWEST_DOCUMENTS = 5
DOCUMENT_CHARS = 100
"""An object is a set of documents if it has so many strings, and their median has this length."""
_GAP = re.compile(r"[\s,]*(```\w*[\s,]*)?")
_NO_ROW = re.compile(rb"\s*(\Z|#|//|```)")
"""Matches an empty line, a comment, or the code fence around rows that were copied from Markdown."""
_SPREAD = re.compile(rb'(```\w*\s*)?(\[|\{\s*("[^"]*":\s*[\[{]\s*)?\n)')
"""Matches the start of a file whose values span several lines."""
_Values = Iterator[tuple[str, int, Any]]


def read_json(
    path: Path, pick: Pick, *, encoding: str = "", has_named_columns: bool = False, ignored_marks: Sequence[str] = ()
) -> Iterator[Row]:
    """Yield the rows of a JSON or JSON Lines file. Empty lines count for the row numbers but are skipped. Raises
    ConfigError if a list is damaged after some rows, and the errors of `open_utf8`."""
    pick = _only_if_new(pick)
    with open_lines(path, encoding) as lines:
        is_spread = bool(_SPREAD.match(lines.peek().lstrip()))
        if is_spread:
            with open_lines(path, encoding) as probe:
                is_spread = not _has_array_rows(probe)
        values = _read_list(path, lines) if is_spread else _read_lines(path, lines)
        if not has_named_columns:
            values = _with_chats(_unwrap_file(values, path, pick))
        for where, number, value in _unwrap(
            values, path, partial(_rows_inside, pick=pick, ignored_marks=ignored_marks)
        ):
            yield where, number, _as_row(_with_keys(value), pick, where)


def first_line_bytes(file: RangedFile, pick: Pick) -> int:
    """The length of the first line if it is one row, as in JSON Lines; otherwise 0. Raises OSError."""
    with io.BufferedReader(file.open_range(expected_end=LINE_BUFFER_BYTES), LINE_BUFFER_BYTES) as lines:
        is_object = lines.peek().removeprefix(codecs.BOM_UTF8).startswith(b"{")
        line = lines.readline(MAX_ROW_BYTES) if is_object else b""
    value = _parse_line(line, "")
    is_row = isinstance(value, dict) and _rows_inside(value, pick) is None and _is_row(value, pick)
    return len(line) if is_row else 0


def read_line_range(file: RangedFile, pick: Pick, span: range) -> Iterator[Row]:
    """The rows of a JSON Lines file whose lines begin at the offsets `span`, numbered by offset. Raises OSError."""
    pick = _only_if_new(pick)
    offset = span.start
    stream = file.open_range(expected_end=span.stop + LINE_BUFFER_BYTES)
    with io.BufferedReader(stream, LINE_BUFFER_BYTES) as lines:
        if offset and span:  # a line that has begun earlier belongs to the previous range
            lines.seek(offset - 1)
            offset += len(lines.readline(len(span) + 1)) - 1
        while offset < span.stop:
            where = f"{file}, the line at byte {offset}"
            size, values = _next_line(lines, where)
            if not size:  # the file has shrunk
                return
            yield from ((where, offset, _as_row(_with_keys(value), pick, where)) for value in values)
            offset += size


def _only_if_new(pick: Pick) -> Pick:
    """A row may have optional keys, such as `system`, that the one before it lacks. Most have the same ones."""
    picked: tuple[Sequence[str], Sequence[str]] | None = None

    def pick_if_new(fields: Sequence[str], where: str) -> Sequence[str]:
        nonlocal picked
        if picked is None or picked[0] != fields:
            picked = fields, pick(fields, where)
        return picked[1]

    return pick_if_new


def _as_row(value: Any, pick: Pick, where: str) -> Any:
    """The value, or a ConfigError if it lacks the columns that `pick` needs."""
    try:
        if not isinstance(value, ConfigError):
            pick(list(value) if isinstance(value, dict) else [f"none, it is a {type(value).__name__}"], where)
    except ConfigError as error:
        return error
    return value


def _has_array_rows(lines: io.BufferedReader) -> bool:
    """Whether a file is JSON Lines of arrays, each of which is a row rather than a list of rows."""
    filled = (line for line in iter(partial(lines.readline, CHARS_AT_ONCE), b"") if not _NO_ROW.match(line))
    first = _parse_line(next(filled, b""), "")
    if not isinstance(first, list) or not next(filled, b""):
        return False
    return _is_chat(first) or not all(isinstance(item, dict) for item in first)


def _is_chat(value: Any) -> bool:
    return isinstance(value, list) and any(map(is_message, value))


def _with_chats(values: _Values) -> _Values:
    for where, number, value in values:
        yield where, number, {"messages": value} if _is_chat(value) else value


def _unwrap_file(values: _Values, path: Path, pick: Pick) -> _Values:
    """The values, unless all of them are the messages of one chat, or the only one maps names to documents."""
    head = list(islice(values, 1))
    first = head[0][2] if head else None
    # A further key could tell several chats apart.
    if isinstance(first, dict) and len(first) == 2 and is_message(first) and not _is_row(first, pick):
        messages = [value for _, _, value in islice(chain(head, values), MAX_MESSAGES + 1)]
        yield str(path), 0, next((one for one in messages if isinstance(one, ConfigError)), messages)
        return
    if isinstance(first, dict) and _are_documents(list(first.values())) and not _is_row(first, pick):
        head += islice(values, 1)
        if len(head) == 1:
            head = [(f"{path}, row {number}", number, {"text": text}) for number, text in enumerate(first.values())]
    yield from chain(head, values)


def _are_documents(cells: list[Any]) -> bool:
    if len(cells) < FEWEST_DOCUMENTS or not all(isinstance(cell, str) for cell in cells):
        return False
    return statistics.median(map(len, cells)) >= DOCUMENT_CHARS


def _unwrap(values: _Values, path: Path, rows_inside: Callable[[Any], Any]) -> _Values:
    """The values, or the rows inside the first one where that is a whole table."""
    first = list(islice(values, 1))
    rows = rows_inside(first[0][2]) if first and isinstance(first[0][2], dict) else None
    if rows is None:
        yield from chain(first, values)
        return
    others = (rows_inside(value) or [value] if isinstance(value, dict) else [value] for _, _, value in values)
    for number, row in enumerate(chain(rows, chain.from_iterable(others))):
        yield f"{path}, row {number}", number, row


def _rows_inside(table: dict[str, Any], pick: Pick, ignored_marks: Sequence[str] = ()) -> list[Any] | None:
    """The rows of {"data": [row, ..]}, {id: row}, or pandas' default {column: {index: value}}; otherwise None."""
    columns = list(table.values())
    are_objects = bool(columns) and all(isinstance(column, dict) and column for column in columns)
    if are_objects and all(key.isdigit() for column in columns for key in column):
        return [{name: column.get(index) for name, column in table.items()} for index in columns[0]]
    if _is_row(table, pick) or (SEGMENTS not in ignored_marks and read_segments(table.get(SEGMENTS))):
        return None
    if questions := _squad_questions(table):
        return questions
    if isinstance(table.get("columns"), list) and isinstance(table.get("data"), list):  # pandas' orient="split"
        names = [str(name) for name in table["columns"]]
        return [dict(zip(names, row, strict=False)) if isinstance(row, list) else row for row in table["data"]]
    if "prompt_parts" not in ignored_marks and (rows := _listed_rows(table, pick)):
        return rows
    lists = [column for column in columns if isinstance(column, list) and column and isinstance(column[0], dict)]
    if len(lists) == 1 and _is_row(lists[0][0], pick):
        return lists[0]
    return columns if are_objects and _is_row(columns[0], pick) else None


def _listed_rows(table: dict[str, Any], pick: Pick) -> list[Any]:
    """The rows of one list, or of a list for each split. The keys beside the lists become columns of every row."""
    lists = {key: [*map(_with_keys, items)] for key, items in table.items() if isinstance(items, list) and items}
    lists = {key: items for key, items in lists.items() if isinstance(items[0], dict)}
    splits = {key: items for key, items in lists.items() if split_named(key)}
    others = {key: value for key, value in table.items() if key not in lists}
    lists = splits or {key: items for key, items in lists.items() if _is_row(others | items[0], pick)}
    shared = {key: value for key, value in table.items() if key not in lists}
    rows = [
        shared | row | ({"split": key} if splits else {}) if isinstance(row, dict) else row
        for key, items in lists.items()
        for row in items
    ]
    return rows if splits or len(lists) == 1 else []


def _with_keys(row: Any) -> Any:
    """A row that is a list has the columns 0, 1 and so on."""
    return {str(index): cell for index, cell in enumerate(row)} if isinstance(row, list) else row


def _squad_questions(table: dict[str, Any]) -> list[dict[str, Any]]:
    """One row for each question of a file with the structure of SQuAD, or of one of its articles or paragraphs."""
    try:
        paragraphs = (one for article in table.get("data", [table]) for one in article.get("paragraphs", [article]))
        return [{"context": paragraph["context"], **asked} for paragraph in paragraphs for asked in paragraph["qas"]]
    except LookupError, TypeError, AttributeError:
        return []


def _is_row(value: dict[str, Any], pick: Pick) -> bool:
    try:
        pick(list(value), "")
    except ConfigError as error:
        return isinstance(error, OtherFormat)
    return True


def _read_lines(path: Path, lines: io.BufferedReader) -> _Values:
    for number in count():
        where = f"{path}, line {number + 1}"
        size, values = _next_line(lines, where)
        if not size:
            return
        for value in values:
            yield where, number, value


def _next_line(lines: io.BufferedReader[Any], where: str) -> tuple[int, list[Any]]:
    """The size of the next line, and its value unless it is empty or a comment."""
    line = rest = lines.readline(MAX_ROW_BYTES + 1)
    size = len(line)
    if size <= MAX_ROW_BYTES:
        return size, [] if _NO_ROW.match(line) else [_parse_line(line, where)]
    while not rest.endswith(b"\n") and (rest := lines.readline(CHARS_AT_ONCE)):
        size += len(rest)
    return size, [too_large(where, MAX_ROW_BYTES, do=DO)]


def _parse_line(line: bytes, where: str) -> Any:
    try:
        return json.loads(line.decode().removeprefix("\ufeff").rstrip(",\r\n"))  # concatenated files have BOMs
    except UnicodeDecodeError as error:
        return not_utf8(where, error)
    except (ValueError, RecursionError) as error:
        return ConfigError(f"{where} is not JSON", why=str(error), do=DO)


def _read_list(path: Path, stream: io.BufferedReader) -> _Values:
    """Read a list of objects, or consecutive objects that span several lines. Rows before any damage are yielded."""
    text = _JsonText(stream)
    number = 0
    while text.next_character():
        has_brackets = text.take("[")
        value = None
        while text.next_character() not in ("", "]"):
            where = f"{path}, row {number}"
            value = text.next_value(where)
            yield where, number, value
            number += 1
        may_continue = not is_message(value)  # two chats must not become one
        if has_brackets != text.take("]") or text.next_character() not in (("", "[") if may_continue else ("",)):
            raise ConfigError(f"{path} is not one complete JSON list", why=f"it is damaged after row {number}", do=DO)


class _JsonText:
    """A window on a stream of JSON values, which grows only while a value does not fit."""

    def __init__(self, stream: io.BufferedReader) -> None:
        self._stream = stream
        self._utf8 = codecs.getincrementaldecoder("utf-8")("surrogateescape")
        self._text = ""
        self._at = 0
        self._decoder = json.JSONDecoder()

    def next_character(self) -> str:
        """The next character after white space, commas and a code fence; empty at the end."""
        while True:
            gap = _GAP.match(self._text, self._at)
            assert gap is not None
            self._at = gap.end()
            if self._at < len(self._text) or not self._read_more():
                return self._text[self._at : self._at + 1]

    def take(self, character: str) -> bool:
        is_next = self.next_character() == character
        self._at += is_next
        return is_next

    def next_value(self, where: str) -> Any:
        """The next value, or a ConfigError if it is not UTF-8. Raises ConfigError if reading cannot continue."""
        while True:
            try:
                value, end = self._decoder.raw_decode(self._text, self._at)
            except (ValueError, RecursionError) as error:
                is_cut = isinstance(error, json.JSONDecodeError) and (
                    error.msg.startswith("Unterminated") or error.pos > len(self._text) - 16
                )
                if is_cut and len(self._text) - self._at > MAX_ROW_BYTES:
                    raise too_large(where, MAX_ROW_BYTES, do=DO) from None
                if not (is_cut and self._read_more()):
                    raise ConfigError(f"{where} is not JSON", why=getattr(error, "msg", str(error)), do=DO) from None
                continue
            if end == len(self._text) and self._read_more():  # a number may continue
                continue
            source = self._text[self._at : end]
            self._at = end
            try:
                source.encode()
            except UnicodeEncodeError:
                return not_utf8(where, UnicodeError("it has bytes of another encoding"))
            return value

    def _read_more(self) -> bool:
        held = len(self._text) - self._at
        more = self._stream.read(max(CHARS_AT_ONCE, min(held, MAX_ROW_BYTES - held)))
        if more:
            self._text = self._text[self._at :] + self._utf8.decode(more)
            self._at = 0
        return bool(more)
