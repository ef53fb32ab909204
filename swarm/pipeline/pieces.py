"""Cuts microbatches into pieces, so that the stages of a pipeline can work on one step at the same time.

A piece is a smaller microbatch: some of the rows, or some of the examples that are packed into a row. Examples do not
attend to each other, and gradients are weighted by their targets, so the step's gradient stays the same.
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch
from torch.nn import functional

from swarm.data.base.batch import Batch
from swarm.model.objectives.training_loss import TrainingLoss


@dataclass(frozen=True)
class Piece:
    batch: Batch
    counted_tokens: int
    """Its part of the step's tokens, which include the padding that was cut off"""


def cut(batch: Batch, count: int, loss: TrainingLoss) -> list[Piece]:
    """Cut a batch into at most `count` pieces of similar sizes."""
    if count < 2 * len(batch):
        return [Piece(rows, rows.numel()) for rows in batch.split(math.ceil(len(batch) / count))]
    return [piece for row in batch.split(1) for piece in _cut_row(row, count // len(batch), loss)]


def in_pipeline_order(pieces: Sequence[Piece]) -> list[Piece]:
    """Short pieces first and last, because stages are idle until the first arrives and while the last returns."""
    rising = sorted(pieces, key=lambda piece: piece.batch.numel())
    return rising[::2] + rising[1::2][::-1]


def padded(batch: Batch, length: int) -> Batch:
    padding = length - batch.tokens.shape[1]
    if not padding or batch.segments is None:
        return batch
    segments = tuple((*row, (padding, padding)) for row in batch.segments)
    return Batch(functional.pad(batch.tokens, (0, padding)), segments)


def _cut_row(row: Batch, count: int, loss: TrainingLoss) -> list[Piece]:
    examples = sorted(_examples(row, loss), key=Batch.numel, reverse=True)
    if not examples:
        return [Piece(row, row.numel())]
    parts = examples[:count]
    for example in examples[count:]:
        parts.sort(key=Batch.numel)
        parts[0] = _joined(parts[0], example)
    others = [Piece(part, part.numel()) for part in parts[1:]]
    return [Piece(parts[0], row.numel() - sum(piece.counted_tokens for piece in others)), *others]


def _examples(row: Batch, loss: TrainingLoss) -> Iterator[Batch]:
    """The shortest parts of a packed row that have a loss of their own. Padding at its end is left out."""
    segments = row.segments[0] if row.segments else ()
    text_starts = [index for index, (prefix, length) in enumerate(segments) if index and prefix >= 0 and length]
    first = offset = 0
    for end in [*text_starts, len(segments)]:
        length = sum(size for _, size in segments[first:end])
        example = Batch(row.tokens[:, offset : offset + length], (segments[first:end],))
        if example.num_targets and loss.accepts(example):
            yield example
            first, offset = end, offset + length


def _joined(left: Batch, right: Batch) -> Batch:
    assert left.segments and right.segments
    return Batch(torch.cat([left.tokens, right.tokens], dim=1), (left.segments[0] + right.segments[0],))
