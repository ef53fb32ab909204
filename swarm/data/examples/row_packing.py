"""Packs examples into rows of a fixed length. Examples in a row do not attend to each other (see batch.py).

This is best-fit packing with a bounded number of open rows. If no row has room, the fullest one is closed: a causal
example is split to fill it, and for any other example the row is padded.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np
import torch

from swarm.data.base.batch import Batch, Segment
from swarm.data.base.sample import Ids, TrainingExample

OPEN_ROWS = 16


class PackedRow(NamedTuple):
    tokens: Ids
    """A vector of int32. It has the run's `sequence_length`, or is longer for a single long example"""
    segments: tuple[Segment, ...]
    record: str = ""
    """The row's entry in `Batch.records`"""


@dataclass
class _OpenRow:
    room: int
    """The tokens that are still free"""
    examples: list[TrainingExample] = field(default_factory=list)


class Packer:
    """Packs examples into rows, deterministically for a given order of examples.

    `pad`: the token id that fills the rest of a row, such as end-of-text."""

    def __init__(self, sequence_length: int, pad: int, *, open_rows: int = OPEN_ROWS) -> None:
        self._length = sequence_length
        self._pad = pad
        self._open_rows = open_rows
        self._open: list[_OpenRow] = []
        self.padded = 0
        """The tokens of padding in all rows so far"""

    def add(self, example: TrainingExample) -> list[PackedRow]:
        """Add an example and return the rows that it completes. Raises ValueError if it is longer than a row."""
        size = len(example.tokens)
        if not 0 < size <= self._length:
            raise ValueError(f"an example of {size} tokens in rows of {self._length}")
        best = min((row for row in self._open if row.room >= size), key=lambda row: row.room, default=None)
        done: list[PackedRow] = []
        if best is None and len(self._open) == self._open_rows:
            fullest = min(self._open, key=lambda row: row.room)
            room = fullest.room
            may_cut = example.prefix == 0 and not example.answers
            if may_cut and room > 1 and size - room > 1:  # a single token teaches nothing
                done += self._append(fullest, TrainingExample(example.tokens[:room], 0))
                return done + self.add(TrainingExample(example.tokens[room:], 0))
            done.append(self._close(fullest))
        if best is None:
            best = _OpenRow(self._length)
            self._open.append(best)
        return done + self._append(best, example)

    def flush(self) -> list[PackedRow]:
        """Pad and return the open rows."""
        return [self._close(row) for row in list(self._open)]

    def _append(self, row: _OpenRow, example: TrainingExample) -> list[PackedRow]:
        row.examples.append(example)
        row.room -= len(example.tokens)
        return [] if row.room else [self._close(row)]

    def _close(self, row: _OpenRow) -> PackedRow:
        self._open = [other for other in self._open if other is not row]
        segments = [segment for example in row.examples for segment in to_segments(example)]
        parts = [example.tokens for example in row.examples]
        if row.room:
            self.padded += row.room
            segments.append((row.room, row.room))
            parts.append(np.full(row.room, self._pad, dtype=np.int32))
        return PackedRow(np.concatenate(parts), tuple(segments))


def to_segments(example: TrainingExample) -> list[Segment]:
    """Return the segments of an example: a single one, or one per answer together with its preceding prompt."""
    size = len(example.tokens)
    if not example.answers:
        return [(example.prefix, size)]
    made, done = [(0, 1)], 1  # the first token of a text is never learned
    for first, last in (*example.answers, (size, size)):
        if first > done:
            made.append((done - first, last - done))
        else:
            made[-1] = made[-1][0], made[-1][1] + last - done
        done = last
    return made


def draw_batch(next_row: Callable[[], PackedRow], num_sequences: int, length: int) -> Batch:
    """Draw `num_sequences` rows of `length` tokens. A longer row takes the place of several, and the others are joined
    to its length, so that a step keeps about its usual size."""
    rows = []
    left = num_sequences * length
    while left > 0:
        rows.append(next_row())
        left -= max(length, len(rows[-1].tokens))
    has_equal_lengths = len({len(row.tokens) for row in rows}) == 1
    return to_batch(rows if has_equal_lengths else _joined(rows))


def _joined(rows: Sequence[PackedRow]) -> list[PackedRow]:
    """Pack rows into as few as the longest one allows, by first-fit decreasing."""
    rows = sorted(map(_unpadded, rows), key=lambda row: -len(row.tokens))
    length = len(rows[0].tokens)
    joined: list[PackedRow] = []
    for row in rows:
        for index, other in enumerate(joined):
            if len(other.tokens) + len(row.tokens) <= length:
                joined[index] = PackedRow(np.concatenate([other.tokens, row.tokens]), other.segments + row.segments)
                break
        else:
            joined.append(row)
    return [_padded(row, length) for row in joined]


def _unpadded(row: PackedRow) -> PackedRow:
    prefix, size = row.segments[-1]
    return PackedRow(row.tokens[:-size], row.segments[:-1]) if prefix == size else row


def _padded(row: PackedRow, length: int) -> PackedRow:
    room = length - len(row.tokens)
    return PackedRow(np.pad(row.tokens, (0, room), mode="edge"), (*row.segments, (room, room))) if room else row


def to_batch(rows: Sequence[PackedRow]) -> Batch:
    """A batch of these rows, at least one. If each row is one causal segment, the batch has no segments, as from plain
    text."""
    tokens = torch.from_numpy(np.stack([row.tokens for row in rows])).long()
    plain = all(len(row.segments) == 1 and row.segments[0][0] <= 1 for row in rows)
    records = tuple(row.record for row in rows) if rows[0].record else None
    return Batch(tokens, None if plain else tuple(row.segments for row in rows), records=records)
