"""Splits long texts, so that only one part needs to be in memory."""

from __future__ import annotations

import re

_LINE_END = re.compile(r"\S\n(?=\S)")
_SEARCHED = 2**16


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
