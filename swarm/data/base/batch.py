"""A batch of training sequences, each made of segments that do not see each other.

A segment is one training example. In plain text it is the whole row; packed tasks or UL2 examples share a row. In the
segment (prefix, length), the first `prefix` tokens see each other, the others see those before them, and positions
count from 0. The tokens after the prefix are predicted, except the first token of the segment, which has nothing before
it. So nothing is learned from a segment (n, n): it is padding.

With a negative prefix, a segment continues the text of the one before it, under causal attention. Its first -prefix
tokens are given and not predicted. So a chat is (0, 1), (-question, question + answer), (-question, ..), and so on.

A fork, (keep, 0), has no tokens: the segment after it continues only the first `keep` tokens of the text. So a prompt
of 10 tokens with answers of 3 and 4 is (0, 1), (-9, 12), (9, 0), (-1, 5). The second answer repeats the last token of
the prompt, because a target is predicted from the token before it in the row.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import torch

Segment = tuple[int, int]
"""(prefix, length) in tokens, -length <= prefix <= length, length >= 1; or a fork. See `is_valid_row`"""


@dataclass(frozen=True, eq=False)
class Batch:
    tokens: torch.Tensor
    """The token ids, as int64 [sequences, length]"""
    segments: tuple[tuple[Segment, ...], ...] | None = None
    """Segments of each row, whose lengths add up to the row length. None means that each row is one causal segment"""
    weights: tuple[tuple[float, ...], ...] | None = None
    """The weights of each row, one for each entry of `answer_lengths`, for losses that weight answers"""
    records: tuple[str, ...] | None = None
    """The sample of each row as JSON, if the row stands for a prompt whose answers have yet to be sampled"""

    def __post_init__(self) -> None:
        if self.segments is None:
            return
        if len(self.segments) != len(self.tokens):
            raise ValueError(f"{len(self.tokens)} rows, and segments of {len(self.segments)}")
        length = self.tokens.shape[1]
        for row in self.segments:
            if not is_valid_row(row, length):
                raise ValueError(f"segments {row} do not make a row of {length} tokens")

    def __len__(self) -> int:
        """Number of sequences."""
        return len(self.tokens)

    def numel(self) -> int:
        """Number of tokens including padding. The swarm counts these as trained."""
        return self.tokens.numel()

    @property
    def num_targets(self) -> int:
        """Number of predicted tokens. A loss is the mean over them."""
        if self.segments is None:
            return len(self.tokens) * (self.tokens.shape[1] - 1)
        return sum(count_row_targets(row) for row in self.segments)

    @property
    def answer_lengths(self) -> list[list[int]]:
        """Return for each row the number of targets in each segment that has any."""
        rows = self.segments or [((0, self.tokens.shape[1]),)] * len(self)
        return [[count for segment in row if (count := count_row_targets([segment]))] for row in rows]

    @property
    def num_segments(self) -> int:
        """Total number of segments; 0 if each row is one causal segment."""
        return sum(len(row) for row in self.segments or ())

    def split(self, sequences: int) -> list[Batch]:
        """Split into batches of `sequences` sequences; the last one may be smaller."""
        return [self.slice_rows(slice(first, first + sequences)) for first in range(0, len(self), sequences)]

    def slice_rows(self, rows: slice) -> Batch:
        return Batch(
            self.tokens[rows],
            self.segments and self.segments[rows],
            self.weights and self.weights[rows],
            self.records and self.records[rows],
        )


def packed_batch(rows: Sequence[Batch]) -> Batch:
    """The tokens and segments of single-sequence batches, end to end in one sequence."""
    segments = tuple(one for row in rows for one in _segments_of(row))
    return rows[0] if len(rows) == 1 else Batch(torch.cat([row.tokens for row in rows], dim=1), (segments,))


def stacked_batch(rows: Sequence[Batch]) -> Batch:
    """The tokens and segments of single-sequence batches of one length, as the sequences of one batch."""
    segments = tuple(map(_segments_of, rows)) if any(row.segments for row in rows) else None
    return Batch(torch.cat([row.tokens for row in rows]), segments)


def _segments_of(row: Batch) -> tuple[Segment, ...]:
    return row.segments[0] if row.segments else ((0, row.numel()),)


def is_valid_row(row: Sequence[Segment], length: int) -> bool:
    """Whether the segments make a row of `length` tokens. Only a causal text can be forked."""
    text = 0
    is_causal = True
    is_forked = False
    for prefix, size in row:
        if size == 0 and 0 < prefix <= text and is_causal and not is_forked:
            text, is_forked = prefix, True
        elif size < max(1, abs(prefix)) or (not text if prefix < 0 else is_forked):
            return False
        elif prefix < 0:
            text, is_forked = text + size, False
        else:
            text, is_causal = size, prefix == 0
    return not is_forked and sum(size for _, size in row) == length


def count_row_targets(row: Sequence[Segment]) -> int:
    """Number of tokens that are predicted in a row with these segments."""
    return sum(length - (-prefix if prefix < 0 else max(1, prefix)) for prefix, length in row if length > prefix)
