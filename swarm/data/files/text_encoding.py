"""Finds the encoding of a file that is not UTF-8, as spreadsheets and editors on Windows save them."""

import codecs
import contextlib
from collections.abc import Sequence
from pathlib import Path

import chardet

from swarm.data.files.file_content import BLOCK, open_unpacked
from swarm.errors import ConfigError
from swarm.host.libraries.installation import install_command

SEARCHED_BYTES = 2**26
CONTEXT_BYTES = 512
"""Lines of ASCII tell the language, without which a lone pound sign passes for Greek. More would drown a few lines in
another script."""
USUAL_ENCODINGS = (
    "cp874", "cp932", "cp949", "cp1250", "cp1251", "cp1252", "cp1253", "cp1254", "cp1255", "cp1256", "cp1257", "cp1258",
    "gb18030", "big5hkscs", "euc_jis_2004", "euc_kr", "shift_jis_2004", "tis-620", "koi8-r", "koi8-u",
    "iso8859-1", "iso8859-2", "iso8859-5", "iso8859-7", "iso8859-15", "cp850", "cp852", "cp866", "mac-cyrillic",
    "mac-latin2", "ascii", "utf-8", "utf-16", "utf-16-be", "utf-16-le",
)  # fmt: skip
"""Those of Windows and the web, and the others that cost no table of Windows its right reading. With MacRoman, a yen
sign becomes a bullet. Without ISO 8859-1, chardet takes most single signs for letters of DOS."""


def find_encoding(
    path: Path, given: str = "", *, searched_bytes: int = SEARCHED_BYTES, among: Sequence[str] | None = USUAL_ENCODINGS
) -> str:
    """The `given` or detected encoding. Empty for Unicode, for binary files, and for UTF-8 with stray bytes, whose rows
    the reader reports. Raises ConfigError if it cannot be detected, and the errors of `open_unpacked`."""
    sample = _sample(path, searched_bytes)
    if _is_mostly_utf8(sample):
        return ""
    if given:
        return given
    if chardet.__version__.startswith("6."):
        raise ConfigError(
            f"{path} is not UTF-8 text",
            why="chardet 6, which the extra `eval` installs, would guess some encodings wrongly",
            do="name its encoding, as in --encoding windows-1252, or save it as UTF-8. To have it detected, run: "
            + install_command("chardet>=7"),
        )
    return (chardet.detect(sample, prefer_superset=True, include_encodings=among)["encoding"] or "").lower()


def _sample(path: Path, searched_bytes: int) -> bytes:
    """The first lines that are not ASCII, and some others. chardet itself judges only the beginning of a file."""
    foreign = context = b""
    size = 0
    with open_unpacked(path) as stream, contextlib.suppress(OSError, ConfigError):  # rows before any damage are read
        start = stream.peek()
        if b"\0" in start or start.startswith((codecs.BOM_UTF8, codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
            return b""
        while size < searched_bytes and (block := stream.read(BLOCK) + stream.readline(BLOCK)):
            size += len(block)
            if not block.isascii():
                lines = block.splitlines(keepends=True)
                foreign += b"".join(line for line in lines if not line.isascii())
                context = b"".join(line for line in lines if line.isascii())[:CONTEXT_BYTES]
                if len(foreign) > BLOCK or _is_mostly_utf8(foreign):
                    break
                searched_bytes = SEARCHED_BYTES  # only what follows can show that it was a stray byte
    return foreign + context


def _is_mostly_utf8(sample: bytes) -> bool:
    """Whether it has at least as many valid characters beyond ASCII as errors. One error makes chardet deny UTF-8."""
    valid = len(sample.decode("utf-8", "ignore"))
    errors = len(sample.decode("utf-8", "replace")) - valid
    return valid - len(sample.decode("ascii", "ignore")) >= errors
