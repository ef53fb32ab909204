"""Tells plain text from other files, and cuts long documents into parts."""

import re
from pathlib import Path

from swarm.data.files.file_content import ending
from swarm.errors import ConfigError

LONGEST_PART = 2**22
"""Longer documents are read in parts of this many characters, which is more than any novel has."""
CONVERTERS = {
    ".odt": "pandoc", ".epub": "pandoc", ".rtf": "pandoc", ".zip": "unzip", ".doc": "libreoffice --convert-to txt",
    ".xls": "libreoffice --convert-to csv", ".ods": "libreoffice --convert-to csv",
}  # fmt: skip
"""Maps an extension to a program that converts such files to text."""
_LINE_END = re.compile(r"\S\n(?=\S)")
_SEARCHED = 2**16
SHORTEST_PART = LONGEST_PART - _SEARCHED


def check_is_plain(path: Path) -> None:
    if converter := CONVERTERS.get(ending(path)):
        raise ConfigError(f"{path} is not plain text", do=f"convert it, for example with {converter}")


def has_zeros(where: str) -> ConfigError:
    return ConfigError(f"{where} is not text", why="it has NUL bytes, as pictures and programs do")


def split_text(text: str, size: int) -> list[str]:
    """Parts of about `size` characters. The last one is not longer than that.

    A part ends with a line whose neighbors have no other white space there. Tokenizers that take words one by one, as
    those of GPT-2 and Llama 3 do, make the same tokens of the parts as of the whole."""
    parts, start = [], 0
    while len(text) - start > size:
        end = start + size
        for found in _LINE_END.finditer(text, max(start, end - _SEARCHED), end):
            end = found.end()
        parts.append(text[start:end])
        start = end
    return [*parts, text[start:]]
