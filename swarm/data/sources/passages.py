"""Cuts samples into passages, by which they can be found again in a text that was cut or changed.

A row with a prompt is one passage. A document has one for each line and sentence.
"""

import bisect
import re
from collections.abc import Collection, Sequence

from swarm.data.base.sample import Sample

SHORTEST_CUT_CHARS = 200
"""Shorter documents are shared whole"""
LONG_SENTENCE_CHARS = 1_000
"""A piece can lie inside a sentence that is longer than this"""
_BOUNDARY = re.compile(r"([\r\n]+|(?<=[.!?])\s+|(?<=\u3002))")


def passages_of(sample: Sample) -> list[str]:
    prompt, text = _as_in_chunk(sample.prompt), _as_in_chunk(sample.text)
    return [f"{prompt}\0{text}"] if prompt else list(filter(None, map(str.strip, _BOUNDARY.split(text)[::2])))


def without_passages(document: str, passages: Collection[str]) -> str:
    """What stands between the passages stays, so the others remain as they are."""
    parts = _BOUNDARY.split(document)
    parts[::2] = ["" if _as_in_chunk(part.strip()) in passages else part for part in parts[::2]]
    return "".join(parts)


def begins_one(beginning: str, ordered: Sequence[str]) -> bool:
    index = bisect.bisect_left(ordered, beginning)
    return index < len(ordered) and ordered[index].startswith(beginning)


def _as_in_chunk(text: str) -> str:
    """A chunk has no lone surrogates."""
    return text.encode("utf-8", "replace").decode()
