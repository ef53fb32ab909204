"""Formats samples as the model sees them, marking the parts that have a loss."""

import os
import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from swarm.data.base.batch import Batch, Segment
from swarm.units import format_bytes, printable

SAMPLE_LINES = 6
"""Lines shown of each part; the middle of a longer part is omitted"""
MAX_PARTS_SHOWN = 8
MAX_FILES_LISTED = 15


def format_files(sizes: Mapping[Path, int], *, lists_all: bool = False) -> Iterator[str]:
    """One line for each of the largest files, with its size and its path below the folder that all share."""
    top = os.path.commonpath([path.parent for path in sizes]) if sizes else ""
    largest = sorted(sizes, key=lambda path: (-sizes[path], path))
    listed = largest if lists_all else largest[:MAX_FILES_LISTED]
    for path in sorted(listed):
        yield f"  {format_bytes(sizes[path]):>8}  {printable(str(path.relative_to(top)))}"
    if len(sizes) > len(listed):
        yield f"  and {len(sizes) - len(listed):,} more; -v lists all files"


def format_samples(
    batch: Batch, tokenizer: PreTrainedTokenizerBase, *, width: int, names: Mapping[int, str] | None = None
) -> Iterator[str]:
    """Lines with the first text of each row. `names` are shown for tokens that stand for no text."""
    names = names or {}
    for row in range(len(batch)):
        segments = [(0, batch.tokens.shape[1])] if batch.segments is None else batch.segments[row]
        parts = parts_of_first(segments)
        yield f"sample {row + 1}, {sum(length for _, length in parts)} tokens"
        first = 0
        for is_learned, length in parts[:MAX_PARTS_SHOWN]:
            text = ""
            for is_named, group in groupby(batch.tokens[row, first : first + length].tolist(), names.__contains__):
                ids = list(group)
                text += "".join(names[one] for one in ids) if is_named else str(tokenizer.decode(ids))
            yield from _marked(f"  {'learnt' if is_learned else 'given':<6} | ", text, width)
            first += length
        if hidden := sum(is_learned for is_learned, _ in parts[MAX_PARTS_SHOWN:]):
            yield f"  and {hidden} more {'answer' if hidden == 1 else 'answers'}"
        yield ""


def format_answers(prompt: str, answers: Iterable[tuple[str, str]], *, width: int) -> Iterator[str]:
    """Lines with a prompt and its answers, each of which has a label."""
    for label, text in (("prompt", prompt), *answers):
        margin = f"  {label:<11} | "
        first, *others = _marked(margin, text, width)
        yield from (first, *("|".rjust(len(margin) - 1) + line[len(margin) - 1 :] for line in others))
    yield ""


def parts_of_first(segments: Sequence[Segment]) -> list[tuple[bool, int]]:
    """Return (whether it has a loss, length in tokens) for each part of a row's first text. A segment with a negative
    prefix continues the preceding text."""
    parts: list[tuple[bool, int]] = []
    for number, (prefix, length) in enumerate(segments):
        if number and prefix >= 0:
            break
        given = length if length == 1 else abs(prefix)  # nothing is before a first token, from which to predict it
        for is_learned, size in ((False, given), (True, length - given)):
            if parts and size and parts[-1][0] == is_learned:
                parts[-1] = is_learned, parts[-1][1] + size
            elif size:
                parts.append((is_learned, size))
    return parts


def _marked(margin: str, text: str, width: int) -> Iterator[str]:
    lines = [
        part
        for line in text.removesuffix("\n").split("\n")
        for part in textwrap.wrap(printable(line, max_chars=10**6), width - len(margin)) or [""]
    ]
    if len(lines) > SAMPLE_LINES:
        lines[SAMPLE_LINES - 2 : -1] = [f"... {len(lines) - SAMPLE_LINES + 1} more lines ..."]
    yield from (f"{margin}{line}".rstrip() for line in lines)
