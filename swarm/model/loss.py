"""Evaluates a model by its loss on held-out text.

The loss is the mean over all tokens that are predicted in training: in plain text, all but the first of each sequence.
It is defined in the same way for a model on this machine and for a live swarm (swarm/cli/evaluate.py). Functions that
use a model restore its mode and torch's random state, so they can run between two inner steps.
"""

import math
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

import torch
from torch.nn import functional
from transformers import PreTrainedModel

from swarm.model.compute.segment_attention import IGNORED, BatchLike, count_targets, model_inputs, targets_of


def held_out_loss(model: PreTrainedModel, batch: BatchLike, batch_sequences: int = 16) -> float:
    """Mean loss in nats per token over the predicted tokens of `batch`; 0 if there are none.

    `batch`: at least one row, with at least two tokens each. With byte tokens the loss is per byte. `batch_sequences`
    changes memory and speed, not the result, since the mean is over tokens.
    """
    rows = range(0, len(batch.tokens), batch_sequences)
    with evaluating(model):
        return mean_loss(_loss_of(model, batch, slice(first, first + batch_sequences)) for first in rows)


def _loss_of(model: PreTrainedModel, batch: BatchLike, rows: slice) -> tuple[float, int]:
    """(mean loss, number of predicted tokens) of these rows."""
    tokens = batch.tokens[rows].to(model.device)
    segments = None if batch.segments is None else batch.segments[rows]
    targets = targets_of(tokens, segments)
    count = count_targets(targets)
    if not count:
        return 0.0, 0
    logits = model(input_ids=tokens, **model_inputs(model, segments)).logits[:, :-1].float()  # [rows, length - 1, ids]
    loss = functional.cross_entropy(logits.flatten(0, 1), targets[:, 1:].flatten(), ignore_index=IGNORED)
    return loss.item(), count


def mean_loss(parts: Iterable[tuple[float, int]]) -> float:
    """The mean loss of a text, from (mean loss, number of tokens) of its parts; 0 without tokens."""
    total, count = 0.0, 0
    for loss, tokens in parts:
        total += loss * tokens
        count += tokens
    return total / max(1, count)


def perplexity(loss: float) -> float:
    """Return exp(loss) for a mean loss in nats per token, clamped to avoid an overflow."""
    return math.exp(min(loss, 700.0))


@contextmanager
def evaluating(model: PreTrainedModel) -> Iterator[None]:
    """Turn off dropout and gradients within the block."""
    training = model.training
    model.train(False)
    try:
        with torch.no_grad():
            yield
    finally:
        model.train(training)
