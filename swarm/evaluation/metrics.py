"""The scores of each row of a measurement, by the run's own loss, and their totals as a `Validation`."""

import math
from dataclasses import replace
from itertools import chain
from statistics import fmean, pstdev

import torch

from swarm.checkpoint.scores.verdict import RowScores
from swarm.data.base.batch import Batch, packed_batch
from swarm.evaluation.dataset import Subset
from swarm.evaluation.forgetting import general_loss
from swarm.evaluation.held_out_evaluation import target_bytes
from swarm.evaluation.measurement import Measurement
from swarm.events import Validation
from swarm.model.objectives.training_loss import CROSS_ENTROPY, PairLoss, Predictions, TrainingLoss


def row_scores(
    measured: Measurement, subset: Subset, loss: TrainingLoss = CROSS_ENTROPY, original: Measurement | None = None
) -> RowScores:
    """The scores of each row. `original` is needed for a loss with a reference.

    Pairs are ranked by the model's own likelihood per token, since the margin of a pair loss is 0 for the original."""
    inputs = [_loss_inputs(measured, index, loss, original) for index in subset.losses]
    pairs = [measured.log_probs[index] for index in subset.losses if len(measured.log_probs[index]) == 2]
    return {
        "reward": [measured.answers[index].reward for index in subset.answers],
        "ranking": [float(fmean(chosen) > fmean(rejected)) for chosen, rejected in pairs],
        "loss": [round(float(loss(predictions, batch)) * loss.count(batch), 6) for predictions, batch in inputs],
    }


def loss_terms(measured: Measurement, subset: Subset, loss: TrainingLoss) -> int:
    """The number by which the sum of the rows' losses is divided."""
    return sum(loss.count(_loss_inputs(measured, index, loss, None)[1]) for index in subset.losses)


def validation_of(
    measured: Measurement, subset: Subset, loss: TrainingLoss = CROSS_ENTROPY, original: Measurement | None = None
) -> Validation:
    """The caller fills in which weights and which text were measured."""
    rows = row_scores(measured, subset, loss, original)
    terms = loss_terms(measured, subset, loss)
    rewards = [reward for reward in rows["reward"] if reward is not None]
    result = Validation(
        swarm_tokens=0,
        loss=round(sum(filter(None, rows["loss"])) / max(1, terms), 4),
        right=sum(reward >= 1 for reward in rewards),
        questions=len(rewards),
        targets=terms,
        left_out=measured.dataset.num_rows - len({*chain(*subset)}),
        rows=rows,
        general_loss=general_loss(measured),
    )
    if isinstance(loss, PairLoss):
        margins = [float(loss.margins(*_loss_inputs(measured, index, loss, original))) for index in subset.losses]
        return replace(result, right=sum(margin > 0 for margin in margins), questions=len(margins), ranks_pairs=True)
    if subset.losses:
        num_bytes = plain_text_bytes(measured, subset)
        bits = sum(filter(None, rows["loss"])) / math.log(2)
        return replace(
            result,
            bits_per_byte=round(bits / num_bytes, 4) if num_bytes else None,
            source_losses=_source_losses(measured, subset),
        )
    answers = [measured.answers[index] for index in subset.answers]
    rewards = rewards or [0.0]
    tokens = sum(len(answer.ids) for answer in answers)
    return replace(
        result,
        loss=round(sum(answer.nats for answer in answers) / tokens, 4),
        targets=tokens,
        reward=round(fmean(rewards), 4),
        reward_error=round(pstdev(rewards) / math.sqrt(len(rewards)), 4),
        answer_tokens=round(tokens / len(answers), 1),
    )


def plain_text_bytes(measured: Measurement, subset: Subset) -> int:
    """The size of the text whose loss is measured; 0 unless all of it is plain text."""
    examples = [measured.dataset.examples[index] for index in subset.losses]
    if not all(one.is_plain_text for one in examples):
        return 0
    return sum(target_bytes(one.sequences[0], measured.dataset.tokenizer) for one in examples)


def _source_losses(measured: Measurement, subset: Subset) -> dict[str, float]:
    log_probs: dict[str, list[float]] = {}
    for index in subset.losses:
        log_probs.setdefault(measured.dataset.examples[index].source, []).extend(measured.log_probs[index][0])
    if len(log_probs) < 2:
        return {}
    return {source: round(-fmean(values), 4) for source, values in sorted(log_probs.items()) if values}


def is_loss_only(result: Validation, first: Validation | None) -> bool:
    """Whether a validation has skipped the answers that the run's first one has."""
    return first is not None and first.questions > 0 and not result.questions


def _loss_inputs(
    measured: Measurement, index: int, loss: TrainingLoss, original: Measurement | None
) -> tuple[Predictions, Batch]:
    count = 2 if isinstance(loss, PairLoss) else 1

    def log_probs(of: Measurement | None = measured) -> torch.Tensor:
        assert of is not None
        return torch.tensor([*chain(*of.log_probs[index][:count])])

    predictions = Predictions(lambda: -log_probs().mean(), log_probs, lambda: log_probs(original))
    return predictions, packed_batch(measured.dataset.examples[index].sequences[:count])
