"""Detects the encoding of a file that is not UTF-8, as spreadsheets and editors on Windows save them."""

from __future__ import annotations

import codecs
import contextlib
import functools
import re
from pathlib import Path
from typing import NamedTuple

from swarm.data.files.file_content import BLOCK, open_unpacked
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require
from swarm.units import printable

SUPERSETS = {"shift_jis": "cp932", "big5": "cp950", "euc-kr": "cp949"}
"""Windows adds characters to these encodings."""
SCORED_BYTES = 2**12
"""More would make a folder with many files slow."""
SEARCHED_BYTES = 2**26
FEWEST_FOREIGN_BYTES = 8
CLEAR_LEAD = 1.25
"""The best encoding is taken if it scores this many times as high as any that gives another text."""
STRAY_LINES = 0.1
MAX_CANDIDATES = 3
EXCERPT_CHARS = 40
_FOREIGN_WORDS = re.compile(rb"[A-Za-z]{0,20}[\x80-\xff][\x30-\xff]*")
"""In a Latin script, only these words tell the encodings apart."""
_C1_CONTROL = re.compile(r"[\x80-\x9f]")


class Candidate(NamedTuple):
    encoding: str
    score: float
    excerpt: str


class AmbiguousEncoding(ConfigError):
    def __init__(self, path: Path, candidates: list[Candidate]) -> None:
        super().__init__(
            f"{path} is not UTF-8 text, and its encoding is unclear",
            why="it reads " + ", or ".join(f'"{one.excerpt}" as {one.encoding}' for one in candidates),
            do=f"save it as UTF-8, or name the right encoding, for example: --encoding {candidates[0].encoding}",
        )
        self.candidates = candidates


def find_encoding(path: Path, given: str = "", *, searched_bytes: int = SEARCHED_BYTES, all_eras: bool = True) -> str:
    """The `given` or detected encoding. Empty for Unicode, for binary files, and for a few stray bytes, whose rows the
    reader reports. `all_eras`: also consider the encodings of ISO 8859, Mac OS and DOS.

    Raises AmbiguousEncoding and the errors of `open_unpacked`."""
    lines, num_lines = _foreign_lines(path, searched_bytes)
    invalid = [line for line in lines if not _is_utf8(line)]
    if 2 * len(invalid) <= len(lines):
        return ""
    if given:
        return given
    require("chardet", f"the encoding of {path.name}")
    sample = b" ".join(_FOREIGN_WORDS.findall(b"\n".join(invalid)))[:SCORED_BYTES]
    if not (candidates := _candidates(sample, all_eras)):
        return ""
    has_lead = all(candidates[0].score > CLEAR_LEAD * other.score for other in candidates[1:])
    if has_lead and len(sample) - len(sample.decode("ascii", "ignore")) >= FEWEST_FOREIGN_BYTES:
        return candidates[0].encoding
    if len(set(invalid)) == 1 or len(invalid) <= STRAY_LINES * num_lines:
        return ""
    raise AmbiguousEncoding(path, candidates)


def _foreign_lines(path: Path, searched_bytes: int) -> tuple[list[bytes], int]:
    """(some lines that are not ASCII, the number of lines that were searched for them)"""
    lines: list[bytes] = []
    num_lines = size = 0
    with open_unpacked(path) as stream, contextlib.suppress(OSError, ConfigError):  # rows before any damage are read
        start = stream.peek()
        if b"\0" in start or start.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            return [], 0
        while size < searched_bytes and (block := stream.read(BLOCK) + stream.readline(BLOCK)):
            size += len(block)
            num_lines += block.count(b"\n")
            if not block.isascii():
                lines += [line for line in block.splitlines() if not line.isascii()]
                if sum(map(len, lines)) >= BLOCK:
                    break
    return lines, num_lines


def _is_utf8(line: bytes) -> bool:
    """A few errors are allowed among many valid characters, since a very long line is cut anywhere."""
    text = line.decode("utf-8", "ignore")
    valid_bytes = len(text.encode())
    return len(line) - valid_bytes < (valid_bytes - len(text)) / 2


@functools.lru_cache(4096)
def _candidates(sample: bytes, all_eras: bool) -> list[Candidate]:
    """The likeliest encodings that give different texts, best first."""
    found = _decodings(sample, all_eras=False)
    if all_eras:
        text, best = next(iter(found.items()), ("", Candidate("", 0.0, "")))
        # The older encodings are rare, and some differ from one of Windows in only a few letters
        for other_text, other in _decodings(sample, all_eras=True).items():
            loses_letters = sum(map(str.isalpha, other_text)) < sum(map(str.isalpha, text))
            needed = CLEAR_LEAD * best.score if loses_letters else best.score
            if other.score > needed or _count_symbols(other_text) < _count_symbols(text):
                found.setdefault(other_text, other)
    return sorted(found.values(), key=lambda candidate: -candidate.score)[:MAX_CANDIDATES]


def _count_symbols(text: str) -> int:
    """Those that touch letters on both sides, where a wrong encoding puts them."""
    return len(re.findall(r"(?<=\w)[^\w\x00-\x7f\u2010-\u2026](?=\w)", text))


def _decodings(sample: bytes, *, all_eras: bool) -> dict[str, Candidate]:
    """By the text that they give, best first."""
    import chardet
    from chardet.enums import EncodingEra

    era = EncodingEra.ALL if all_eras else EncodingEra.MODERN_WEB
    found: dict[str, Candidate] = {}
    for guess in chardet.detect_all(sample, ignore_threshold=True, encoding_era=era):
        encoding = (guess["encoding"] or "ascii").lower()
        encoding = SUPERSETS.get(encoding, encoding)
        with contextlib.suppress(UnicodeError, LookupError):
            text = codecs.getincrementaldecoder(encoding)().decode(sample)
            if not _C1_CONTROL.search(text):
                found.setdefault(text, Candidate(encoding, guess["confidence"], printable(text[:EXCERPT_CHARS])))
    return found
