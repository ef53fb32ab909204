"""Documents of a text file as runs before format 7 read them, and what corpus_text.py shares with that. A file is one
document; a `.txt` file may have several, with a line `<|endoftext|>` between them."""

from __future__ import annotations

import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import IO

from swarm.data.base.sample import Sample
from swarm.data.files.file_content import ending, has_later_suffix, not_utf8, open_utf8
from swarm.data.files.file_offsets import FilePosition
from swarm.errors import ConfigError

TXT = ".txt"
SEPARATOR = b"<|endoftext|>"
ONLY = -1
"""The `row` of a position in a file that is a single document."""
BYTES_AT_ONCE = 2**20
SEPARATOR_SOUGHT_BYTES = 2**28
LONGEST, LONGEST_PART = 2**25, 2**22
"""Larger documents are split into parts of this many characters, which is more than any novel has. A streamed source
holds several documents in memory, so it splits those that are longer than one part."""
CONVERTERS = {
    ".odt": "pandoc", ".epub": "pandoc", ".rtf": "pandoc", ".zip": "unzip", ".doc": "libreoffice --convert-to txt",
    ".xls": "libreoffice --convert-to csv", ".ods": "libreoffice --convert-to csv",
}  # fmt: skip
"""Maps an extension to a program that converts such files to text."""
_LINE_END = re.compile(r"\S\n(?=\S)")
_SEARCHED = 2**16


def read_documents(
    path: Path, name: str, position: FilePosition, *, is_streamed: bool, encoding: str = ""
) -> Iterator[Sample | ConfigError]:
    """The documents of a file, or what is wrong with one. A single one has the file's name; several are numbered.
    The parts of a long one have the same name.

    Line ends stay as they are, so that all systems see the same text.
    Raises ConfigError for a file that is not text, and the errors of `open_utf8`."""
    check_is_plain(path)
    with open_utf8(path, encoding) as text:
        if b"\0" in text.peek():  # before a large binary file is read into memory
            raise has_zeros(str(path))
        position.skip_to(text)
        held, may_separate, is_numbered = bytearray(), ending(path) == TXT, position.row > 0
        longest = limit = LONGEST_PART if is_streamed else LONGEST
        for line in _lines(text, may_separate=may_separate):
            if may_separate and line.strip() == SEPARATOR:
                position.offset += len(held) + len(line)
                position.row += 1
                yield _document(held.rstrip(b"\r\n"), position.row - 1, name, path)
                held.clear()
                limit = longest
                continue
            held += line
            if len(held) > limit:
                *parts, rest = _split(held)
                if parts and position.row == 0 and not is_numbered:
                    is_numbered = may_separate and _has_separator(path)
                    position.row = 0 if is_numbered else ONLY
                held[:], limit = rest, LONGEST_PART
                for part in parts:
                    position.offset += len(part)
                    yield _document(part, position.row, name, path)
    is_resumed, position.offset = position.offset > 0, position.offset + len(held)
    if position.row in (0, ONLY):
        if held or not is_resumed:
            yield _document(held, ONLY, name, path)
    elif held.strip():
        yield _document(held.rstrip(b"\r\n"), position.row, name, path)


def check_is_plain(path: Path) -> None:
    if converter := CONVERTERS.get(ending(path)):
        raise ConfigError(f"{path} is not plain text", do=f"convert it, for example with {converter}")


def is_long_document(path: Path) -> bool:
    """Whether a text file starts with a document that streaming splits into parts."""
    try:
        if path.stat().st_size < LONGEST or has_later_suffix(path):
            return False
        with open_utf8(path) as text:
            return SEPARATOR not in text.read(LONGEST_PART)
    except (OSError, UnicodeError, ConfigError):  # the reader reports it
        return False


def _lines(text: IO[bytes], *, may_separate: bool) -> Iterator[bytes]:
    """Yield lines, joined into larger blocks if none of them separates documents."""
    while block := text.read(BYTES_AT_ONCE) + text.readline(BYTES_AT_ONCE):
        yield from io.BytesIO(block) if may_separate and SEPARATOR in block else [block]


def _has_separator(path: Path) -> bool:
    """Checks only the start, so that training need not wait until a very long file has been read."""
    with open_utf8(path) as text:
        read = 0
        for line in _lines(text, may_separate=True):
            read += len(line)
            if line.strip() == SEPARATOR or read > SEPARATOR_SOUGHT_BYTES:
                return line.strip() == SEPARATOR
    return False


def _split(text: bytearray) -> list[bytes]:
    """Parts of a text whose last character may not be complete yet."""
    whole = text.decode("utf-8", "surrogateescape")
    parts = split_text(whole, LONGEST_PART) if len(whole) > LONGEST_PART + 4 else [whole]
    return [part.encode("utf-8", "surrogateescape") for part in parts]


def _document(text: bytes | bytearray, number: int, name: str, path: Path) -> Sample | ConfigError:
    """A document or a part of one, by its number in the file."""
    where = str(path)
    if number != ONLY:
        text, name, where = text.lstrip(b"\r\n"), f"{name}#{number}", f"{path}, document {number}"
    if 0 in text:
        return has_zeros(where)
    try:
        return Sample(name, text.decode())
    except UnicodeDecodeError as error:
        return not_utf8(where, error)


def has_zeros(where: str) -> ConfigError:
    return ConfigError(f"{where} is not text", why="it has NUL bytes, as pictures and programs do")


def split_text(text: str, size: int) -> list[str]:
    """Parts of about `size` characters. The last one is not longer than that.

    A part ends with a line whose neighbours have no other white space there. Tokenizers that take words one by one, as
    those of GPT-2 and Llama 3 do, make the same tokens of the parts as of the whole."""
    parts, start = [], 0
    while len(text) - start > size:
        end = start + size
        for found in _LINE_END.finditer(text, max(start, end - _SEARCHED), end):
            end = found.end()
        parts.append(text[start:end])
        start = end
    return [*parts, text[start:]]
