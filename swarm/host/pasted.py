"""Repairs commands that a chat program has altered: long dashes, curly quotes, invisible characters and line breaks."""

import re
import sys
from collections.abc import Iterable

from swarm.units import maddr_problem

_LONG_DASH = re.compile("^-?[\u2010-\u2015\u2212]+-?(?=[a-z])")
_DECORATION = re.compile("[\"'`<>\\\\\u00ab\u00bb\u2018-\u201f\u2039\u203a\u00ad\u200b-\u200f\u2060\ufeff]")
_NEW_ADDRESS = re.compile(r"/(ip[46]|dns\w*)/")


def plain_arguments(arguments: Iterable[str]) -> list[str]:
    """Replace a long dash before an option with `--`, and split arguments that a no-break space joins."""
    found: list[str] = []
    for argument in arguments:
        plain = _LONG_DASH.sub("--", argument)
        if re.match("--[a-z-]+\u00a0|/(ip[46]|dns).*\u00a0", plain):
            found += plain_arguments(plain.split())
        else:
            found.append(plain)
    return found


def plain_word(text: str) -> str:
    """Remove quotes, invisible characters and white space."""
    return "".join(_DECORATION.sub("", text).split())


def plain_addresses(words: Iterable[str]) -> list[str]:
    """The peer addresses in these words. A word may contain several addresses, or part of one."""
    found: list[str] = []
    for piece in filter(None, map(plain_word, re.split(r"[\s,]+", " ".join(words)))):
        if found and not _NEW_ADDRESS.match(piece) and maddr_problem(found[-1], needs_peer_id=True):
            found[-1] += piece
        else:
            found.append(piece)
    return [maddr.rstrip(".") for maddr in found]


def note_altered_line(arguments: list[str]) -> None:
    if plain_arguments(arguments) != arguments:
        print("note: a chat program has changed this line; long dashes are read as --", file=sys.stderr, flush=True)
