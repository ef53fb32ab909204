"""Keeps control codes out of everything that a command prints.

File names, rows and other peers' names can contain escape sequences, with which a terminal changes its screen, title or
clipboard. The standard streams filter them, so that no single message can forget to.
"""

import re
import sys
from collections.abc import Iterable
from typing import Any, TextIO

_COLOR = re.compile(r"\x1b\[[0-9;]*m")
"""Libraries color their messages"""
_REDRAW = re.compile(r"\r|(\x1b\[A)+\Z")
"""With such writes, the progress bars of libraries return to their line"""
_CONTROL = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u202d\u202e]")


class _TextStream:
    def __init__(self, stream: TextIO) -> None:
        self.stream = stream

    def write(self, text: str) -> int:
        start = found.end() if (found := _REDRAW.match(text)) else 0
        self.stream.write(text[:start] + _CONTROL.sub("?", _COLOR.sub("", text[start:])))
        return len(text)

    def writelines(self, lines: Iterable[str]) -> None:
        self.write("".join(lines))

    def __getattr__(self, name: str) -> Any:
        return getattr(self.stream, name)


def filter_standard_streams() -> None:
    """Filter control codes out of stdout and stderr. A stream that a caller has replaced is that caller's, and
    stays."""
    for name in ("stdout", "stderr"):
        if (stream := getattr(sys, name)) is getattr(sys, f"__{name}__"):
            setattr(sys, name, _TextStream(stream))


def unfiltered(stream: TextIO) -> TextIO:
    """The stream without the filter of control codes, for views that draw with escape sequences. They must clean their
    own text."""
    return stream.stream if isinstance(stream, _TextStream) else stream
