"""Rows of prompts with several answers. Tokens that a prompt shares with the one before it are in the row only once."""

import bisect
import os
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch

from swarm.data.base.batch import Batch, Segment
from swarm.data.examples.row_packing import OPEN_ROWS, PackedRow


class Continuation(NamedTuple):
    prompt: tuple[int, ...]
    """The prompt, which has at least one token"""
    answer: tuple[int, ...]
    """The targets; at least one"""


class _Row:
    def __init__(self) -> None:
        self.tokens: list[int] = []
        self.segments: list[Segment] = []
        self.last_prompt: tuple[int, ...] = ()

    def length_with(self, group: Sequence[Continuation]) -> int:
        return len(self.tokens) + packed_length(group, after=self.last_prompt)

    def add(self, group: Sequence[Continuation]) -> None:
        for prompt, answer in group:
            shared = _shared_tokens(self.last_prompt, prompt)
            given = len(prompt) - shared
            if shared:
                self.segments += [(shared, 0), (-given, given + len(answer))]
            elif given > 1:
                self.segments += [(0, 1), (1 - given, given - 1 + len(answer))]
            else:
                self.segments.append((0, 1 + len(answer)))
            self.tokens += prompt[shared:] + answer
            self.last_prompt = prompt

    def padded(self, length: int, pad: int) -> PackedRow:
        room = max(0, length - len(self.tokens))
        padding = [(room, room)] if room else []
        return PackedRow(np.array(self.tokens + [pad] * room, dtype=np.int32), (*self.segments, *padding))


def packed_length(group: Sequence[Continuation], *, after: tuple[int, ...] = ()) -> int:
    """The tokens that these answers take in a row whose last prompt is `after`."""
    total = 0
    for prompt, answer in group:
        total = total + len(prompt) - _shared_tokens(after, prompt) + len(answer)
        after = prompt
    return total


def pack_groups(groups: Iterable[Sequence[Continuation]], *, length: int, pad: int) -> Iterator[PackedRow]:
    """Rows of `length` tokens. The answers of a group follow each other in one row, which is longer if they need it."""
    rows: list[_Row] = []
    for group in groups:
        fitting = [row for row in rows if row.length_with(group) <= length]
        if not fitting and len(rows) == OPEN_ROWS:
            rows.sort(key=lambda row: len(row.tokens))
            yield rows.pop().padded(length, pad)
        if not fitting:
            rows.append(_Row())
        max(fitting or rows[-1:], key=lambda row: len(row.tokens)).add(group)
    yield from (row.padded(length, pad) for row in rows)


def weighted_batch(answers: Sequence[Continuation], weights: Sequence[float], *, max_length: int, pad: int) -> Batch:
    """The answers in their order, in as few rows as `max_length` allows. The rows are as short as possible."""

    def fill(length: int) -> list[_Row]:
        rows = [_Row()]
        for answer in answers:
            if rows[-1].length_with([answer]) > length:
                rows.append(_Row())
            rows[-1].add([answer])
        return rows

    fewest = len(fill(max_length))
    lengths = range(max(packed_length([one]) for one in answers), max_length + 1)
    length = lengths[bisect.bisect_left(lengths, True, key=lambda length: len(fill(length)) <= fewest)]
    rows, left = [row.padded(length, pad) for row in fill(length)], iter(weights)
    batch = Batch(torch.from_numpy(np.stack([row.tokens for row in rows])).long(), tuple(row.segments for row in rows))
    return Batch(batch.tokens, batch.segments, tuple(tuple(next(left) for _ in row) for row in batch.answer_lengths))


def _shared_tokens(before: tuple[int, ...], prompt: tuple[int, ...]) -> int:
    """The last token of a prompt is never shared: a target is predicted from the token before it in the row."""
    return len(os.path.commonprefix([before, prompt[:-1]]))  # noqa: RUF071 - tokens
