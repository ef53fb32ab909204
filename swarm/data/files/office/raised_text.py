"""Writes raised and lowered text so that it keeps its meaning: 10 with a raised 4 is not 104."""

import re
from collections.abc import Iterable
from itertools import groupby
from operator import itemgetter

_PLAIN = "0123456789+-\u2212=()"
_POSITIONS = {
    "superscript": (
        "^",
        str.maketrans(
            _PLAIN, "\u2070\u00b9\u00b2\u00b3\u2074\u2075\u2076\u2077\u2078\u2079\u207a\u207b\u207b\u207c\u207d\u207e"
        ),
    ),
    "subscript": (
        "_",
        str.maketrans(
            _PLAIN, "\u2080\u2081\u2082\u2083\u2084\u2085\u2086\u2087\u2088\u2089\u208a\u208b\u208b\u208c\u208d\u208e"
        ),
    ),
}
_SAME_ON_THE_LINE = re.compile(r"st|nd|rd|th|er|re|\u00e8re|\u00e8me|TM|[^\w+\u2212-]*")
"""Word raises the endings of ordinal numbers by itself, and signs such as that of a trademark need no position."""


def with_positions(runs: Iterable[tuple[str | None, str]]) -> str:
    """Join runs of text. Each has the position that Office gives it, such as `superscript`."""
    joined = ((position, "".join(text for _, text in alike)) for position, alike in groupby(runs, itemgetter(0)))
    return "".join(_positioned(text, position) for position, text in joined)


def _positioned(text: str, position: str | None) -> str:
    core = text.strip()
    if position not in _POSITIONS or _SAME_ON_THE_LINE.fullmatch(core):
        return text
    mark, characters = _POSITIONS[position]
    return text.replace(core, mark + grouped(core) if core.strip(_PLAIN) else core.translate(characters))


def grouped(text: str) -> str:
    """The text as an operand of a formula."""
    return text if text.isdigit() or len(text) == 1 else f"({text})"
