"""Training losses, as functions of the log-probabilities of a batch's targets.

The span with the last layer calls a `TrainingLoss` (pipeline/span.py). To add one,
write a dataclass with its interface and name it in config/objectives.py. Its fields are keys of the phase.

Each segment of a row that has targets is an *answer* (data/base/batch.py). Batches are split only between rows, so
answers that a loss compares with each other are packed into one row.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import Any, Protocol

import torch
from torch import nn
from torch.nn import functional

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.host.hardware.device import copies_async
from swarm.model.chunked_loss import has_chunked_loss, lm_head_log_probs, lm_head_loss, target_log_probs, target_states
from swarm.model.compute.segment_attention import BatchLike, model_inputs, takes_positions, targets_of
from swarm.model.lora import adapters_off
from swarm.model.model_builder import CausalModel
from swarm.model.structure import longest_packed_row


class LossBatch(BatchLike, Protocol):
    """The part of swarm.data's Batch that losses read."""

    @property
    def num_targets(self) -> int: ...

    @property
    def answer_lengths(self) -> list[list[int]]: ...

    @property
    def weights(self) -> Sequence[Sequence[float]] | None: ...

    def slice_rows(self, rows: slice) -> LossBatch: ...


@dataclass(frozen=True)
class Predictions:
    """What a model predicts for a batch. Each call is a forward pass."""

    cross_entropy: Callable[[], torch.Tensor]
    """`-log_probs().mean()`, computed in less time and memory"""
    log_probs: Callable[[], torch.Tensor]
    """Returns the log-probabilities as fp32 [targets], row after row"""
    reference_log_probs: Callable[[], torch.Tensor]
    """The same with the adapters off, and without a gradient"""


class TrainingLoss(Protocol):
    @property
    def has_reference(self) -> bool:
        """Whether it calls `reference_log_probs`, for which each stage must compute the reference model as well."""

    def accepts(self, batch: LossBatch) -> bool:
        """Whether the batch has the structure that this loss needs."""

    def count(self, batch: LossBatch) -> int:
        """The number of terms that the loss is the mean of. Parts of a batch are weighted by it."""

    def __call__(self, predictions: Predictions, batch: LossBatch) -> torch.Tensor:
        """The mean loss of a batch whose `count` is not 0."""


@dataclass(frozen=True)
class CrossEntropyLoss:
    """Mean negative log-likelihood of the targets, in nats per token."""

    has_reference = False

    def accepts(self, batch: LossBatch) -> bool:
        return True

    def count(self, batch: LossBatch) -> int:
        return batch.num_targets

    def __call__(self, predictions: Predictions, batch: LossBatch) -> torch.Tensor:
        return predictions.cross_entropy()


@dataclass(frozen=True)
class PairLoss(ABC):
    """A loss on the margins of preference pairs. Answers alternate: chosen, rejected."""

    beta: float
    has_reference = True

    def accepts(self, batch: LossBatch) -> bool:
        return all(len(row) % 2 == 0 for row in batch.answer_lengths)

    def count(self, batch: LossBatch) -> int:
        return sum(map(len, batch.answer_lengths)) // 2

    def __call__(self, predictions: Predictions, batch: LossBatch) -> torch.Tensor:
        return self.pair_losses(self.margins(predictions, batch)).mean()

    @abstractmethod
    def pair_losses(self, margins: torch.Tensor) -> torch.Tensor:
        """The loss of each pair, in training and in validation."""

    def margins(self, predictions: Predictions, batch: LossBatch) -> torch.Tensor:
        """The implicit reward of each pair's chosen answer, minus that of its rejected one."""
        reference = predictions.reference_log_probs()  # first, so that no graph is in memory during this pass
        sizes = [size for row in batch.answer_lengths for size in row]
        answers = torch.split(predictions.log_probs() - reference, sizes)
        log_ratios = torch.stack([answer.sum() for answer in answers])
        return self.beta * (log_ratios[0::2] - log_ratios[1::2])


class DpoLoss(PairLoss):
    """Direct preference optimization (https://arxiv.org/abs/2305.18290)."""

    def pair_losses(self, margins: torch.Tensor) -> torch.Tensor:
        return -functional.logsigmoid(margins)


@dataclass(frozen=True)
class PolicyGradientLoss:
    """GRPO (https://arxiv.org/abs/2402.03300) with one update per batch of samples, so that nothing needs clipping.

    The weight of an answer is its advantage. The loss is a mean over tokens and has no KL term, as by default in TRL.
    """

    has_reference = False

    def accepts(self, batch: LossBatch) -> bool:
        return batch.weights is not None

    def count(self, batch: LossBatch) -> int:
        return batch.num_targets

    def __call__(self, predictions: Predictions, batch: LossBatch) -> torch.Tensor:
        assert batch.weights is not None
        rows = zip(batch.weights, batch.answer_lengths, strict=True)
        answers = (pair for row in rows for pair in zip(*row, strict=True))
        log_probs = predictions.log_probs()
        advantages = log_probs.new_tensor([weight for weight, size in answers for _ in range(size)])
        return -(advantages * (log_probs - log_probs.detach()).exp()).mean()


CROSS_ENTROPY = CrossEntropyLoss()


def loss_of(run: RunConfig) -> TrainingLoss:
    kind = globals()[run.objective.loss]
    phase = run.all_phases()[-1]
    loss: TrainingLoss = kind(**{field.name: getattr(phase, field.name) for field in fields(kind)})
    return loss


def prepare_for_loss(model: Any, loss: TrainingLoss) -> None:
    """Turn dropout off for losses that compare a forward pass with another one: the reference's or the sampler's.

    Raises ConfigError for a model that cannot compute several answers after one prompt."""
    if isinstance(loss, CrossEntropyLoss):
        return
    is_unpacked = isinstance(loss, PairLoss) and longest_packed_row(model) == 0  # and nothing is sampled
    if not takes_positions(model) and not is_unpacked:
        raise ConfigError(
            f"model_type {model.config.model_type!r} cannot learn from preferences or rewards",
            why="it takes no position_ids, which answers that share a prompt need",
            do="use another model",
        )
    for module in model.modules():
        if isinstance(module, nn.Dropout):
            module.p = 0.0
        if isinstance(getattr(module, "attention_dropout", None), float):
            module.attention_dropout = 0.0


@contextmanager
def as_reference(model: nn.Module) -> Iterator[None]:
    """Make the model compute what its frozen base does, without a gradient, within the block."""
    with adapters_off(model), torch.no_grad():
        yield


def row_shares(loss: TrainingLoss, batch: LossBatch, total: int) -> torch.Tensor:
    """[rows]: the share of each row of `batch` in a mean over `total` terms."""
    counts = [loss.count(batch.slice_rows(slice(row, row + 1))) for row in range(len(batch.tokens))]
    return torch.tensor(counts) / max(1, total)


def predictions_of(model: Any, batch: BatchLike) -> Predictions:
    """The predictions of a whole model."""
    # a wrapper around the model, as of data parallelism, must see each forward
    is_chunked = isinstance(model, CausalModel) and has_chunked_loss(model)

    def full_rows() -> tuple[torch.Tensor, dict[str, Any]]:
        tokens = batch.tokens.to(model.device, non_blocking=copies_async(model.device))
        return targets_of(tokens, batch.segments), {"input_ids": tokens, **model_inputs(model, batch.segments)}

    def cross_entropy() -> torch.Tensor:
        if is_chunked:
            return lm_head_loss(model, *target_states(model, batch))
        targets, inputs = full_rows()
        loss: torch.Tensor = model(labels=targets, **inputs).loss
        return loss

    def log_probs() -> torch.Tensor:
        if is_chunked:
            return lm_head_log_probs(model, *target_states(model, batch))
        targets, inputs = full_rows()
        return target_log_probs(model, targets, **inputs, use_cache=False)

    def reference_log_probs() -> torch.Tensor:
        with as_reference(model):
            return log_probs()

    return Predictions(cross_entropy, log_probs, reference_log_probs)
