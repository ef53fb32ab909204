"""Reads the documents of a text file."""

import io
import re
from collections.abc import Collection, Iterator
from itertools import chain
from pathlib import Path

from swarm.data.base.sample import Sample
from swarm.data.files.document_ends import DOC_TAGS, ONLY_OWN_LINE, DocumentEnd, text_boundary
from swarm.data.files.file_content import ending, is_bare_utf8, not_utf8, open_utf8
from swarm.data.files.named_splits import SPLIT_ENDINGS, TEXTS
from swarm.data.files.ranged_file import SmallFile
from swarm.data.files.text_documents import LONGEST_PART, check_is_plain, has_zeros, split_text
from swarm.data.text.cell_values import Finding, Note
from swarm.errors import ConfigError

CHARS_AT_ONCE = 2**16
MOST_ZEROS_SHARE = 0.001
"""Even compressed pictures have four times as many NUL bytes."""
_BAD_BYTE = re.compile(r"[\0\udc80-\udcff]")
_LINE = re.compile(r"[^\r\n]{0,10000}(?:\r\n?|\n)?")
"""Its length is limited, since some corpora are a single line."""
Marks = Collection[str]
_OPEN_TOKEN = re.compile(r"<[\w|/]{0,16}\Z")


def read_text(path: Path, name: str, encoding: str, note: Note, ignored_marks: Marks) -> Iterator[Sample | ConfigError]:
    """The documents of a file, or what is wrong with one. A single one has the file's name; several are numbered.
    The parts of a long one have the same name. Line ends stay as they are, so that all systems see the same text.

    Raises ConfigError for a file that is not text, and the errors of `open_utf8`."""
    check_is_plain(path)
    for suffix, document in _documents(_read_blocks(path, encoding), ending(path), note, ignored_marks):
        yield _without_bad_lines(Sample(name + suffix, document), path, note)


def _read_blocks(path: Path, encoding: str) -> Iterator[str]:
    file: object = path
    if isinstance(file, SmallFile) and not encoding and is_bare_utf8(file.content):
        # Opening the streams would take several times as long as reading the file.
        yield file.content.decode("utf-8", "surrogateescape")
        return
    with open_utf8(path, encoding) as stream:
        if stream.peek().count(0) > 1 + MOST_ZEROS_SHARE * len(stream.peek()):
            raise has_zeros(str(path))
        text = io.TextIOWrapper(stream, "utf-8", "surrogateescape", newline="")
        yield from _blocks(text)


def _blocks(text: io.TextIOWrapper) -> Iterator[str]:
    """Whole lines. A very long line is cut, but not inside a separator."""
    rest = ""
    while block := text.read(CHARS_AT_ONCE) + text.readline(CHARS_AT_ONCE):
        block = rest + block
        found = _OPEN_TOKEN.search(block)
        rest = found[0] if found else ""
        yield block.removesuffix(rest)
    yield rest


def _boundary(start: str, kind: str, ignored_marks: Marks) -> DocumentEnd | None:
    """None if a file with this start and extension is one document."""
    if "document_ends" in ignored_marks:
        return ONLY_OWN_LINE if kind == ".txt" else None
    if "doc_tags" not in ignored_marks and DOC_TAGS.pattern.match(start.lstrip()):
        return DOC_TAGS
    if kind in TEXTS or ("doc_tags" not in ignored_marks and kind in SPLIT_ENDINGS):
        return text_boundary(start, is_complete=len(start) < CHARS_AT_ONCE)
    return None


def _documents(blocks: Iterator[str], kind: str, note: Note, ignored_marks: Marks) -> Iterator[tuple[str, str]]:
    """(suffix of the name, text) of each document or part."""
    start = next(blocks)
    boundary = _boundary(start, kind, ignored_marks)
    number = 0
    held = ""
    for block in chain([start], blocks):
        *ended, rest = boundary.pattern.split(block) if boundary else [block]
        if boundary and ended:
            note(Finding(f"documents end {boundary.description}"))
        for end in ended:
            if (document := held + end).strip():
                yield f"#{number}", document.strip("\r\n")
            number += 1
            held = ""
        held += rest
        if len(held) > LONGEST_PART:
            *parts, held = split_text(held, LONGEST_PART)
            yield from ((f"#{number}" if number else "", part) for part in parts)
    if not number:
        yield "", held
    elif held.strip():
        yield f"#{number}", held.strip("\r\n")


def _without_bad_lines(sample: Sample, path: Path, note: Note) -> Sample | ConfigError:
    """An error if that would be most of the document."""
    if "\0" not in sample.text and (sample.text.isascii() or not _BAD_BYTE.search(sample.text)):
        return sample
    lines = _LINE.findall(sample.text)
    good = [line for line in lines if not _BAD_BYTE.search(line)]
    if 2 * sum(map(len, good)) < len(sample.text):
        if "\0" in sample.text:
            return has_zeros(str(path))
        return not_utf8(str(path), UnicodeError("it has bytes of another encoding"))
    for _ in range(len(lines) - len(good)):
        note(f"a line of {path.name} is left out, because it has a byte that is not UTF-8 text")
    return sample._replace(text="".join(good))
