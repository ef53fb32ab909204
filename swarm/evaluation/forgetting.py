"""Measures what a pretrained model forgets, by its loss on one passage of general text.

Held-out rows cannot show this, because they are like the training text. The passage is short, and thus shows only large
changes.
"""

import math
from statistics import fmean

from transformers import PreTrainedTokenizerBase

from swarm.checkpoint.scores.scorecard import ComparedScore, Scorecard
from swarm.config import RunConfig
from swarm.data.text.general_text import GENERAL_TEXT as GENERAL_TEXT
from swarm.data.text.general_text import general_row, is_pretrained
from swarm.evaluation.dataset import GENERAL_SOURCE, Example, text_example
from swarm.evaluation.measurement import Measurement
from swarm.events import FORGETTING_TOPIC, Bus, Validation, Warning

FORGETTING_NATS = 0.5
"""A rise of the loss by this much multiplies the perplexity by 1.65"""
ADVICE = "If it should keep its general abilities, lower the learning rate, or add general text to the data"
PREFIX_ADVICE = (
    "That loss is causal, and usually rises while a model learns bidirectional prompts. A lower learning rate limits it"
)


def forgetting_advice(run: RunConfig) -> str:
    return PREFIX_ADVICE if any(phase.spec.has_prefix for phase in run.phases) else ADVICE


def general_examples(run: RunConfig, tokenizer: PreTrainedTokenizerBase) -> list[Example]:
    """The passage as one row. Empty for a model that is known to start from random weights."""
    if not is_pretrained(run):
        return []
    row = general_row(run, tokenizer)
    return [text_example(row, tokenizer, GENERAL_SOURCE)] if row.num_targets else []


def general_loss(measured: Measurement) -> float | None:
    """The loss on general text, or None if it was not measured or is not finite."""
    losses = (-fmean(measured.log_probs[i][0]) for i in measured.dataset.general if i in measured.log_probs)
    return next((round(loss, 4) for loss in losses if math.isfinite(loss)), None)


def describe_forgetting(before: float | None, after: float | None, advice: str = ADVICE) -> str:
    """The warning that the loss on general text has clearly risen, or an empty string."""
    if before is None or after is None or after < before + FORGETTING_NATS:
        return ""
    return f"the model is forgetting: its loss on general text has risen from {before:.2f} to {after:.2f}. {advice}"


def with_general_loss(card: Scorecard, original: Measurement, trained: Measurement, advice: str = ADVICE) -> Scorecard:
    before = general_loss(original)
    after = general_loss(trained)
    if after is None:
        return card
    warning = describe_forgetting(before, after, advice)
    score = ComparedScore(name="general loss", before=before, after=after, rows=1, verdict="worse" if warning else "")
    return card.model_copy(update={"general_loss": score, "warnings": [*card.warnings, *filter(None, [warning])]})


class ForgettingWatch:
    """Warns once while a run trains, and withdraws the warning if the model recovers."""

    def __init__(self, bus: Bus, advice: str = ADVICE) -> None:
        self._bus = bus
        self._advice = advice
        self._has_warned = False

    def check(self, first: Validation | None, result: Validation) -> None:
        if first is None or first.general_loss is None or result.general_loss is None:
            return
        warning = describe_forgetting(first.general_loss, result.general_loss, self._advice)
        if warning and not self._has_warned:
            self._has_warned = True
            self._bus.emit(Warning(warning, FORGETTING_TOPIC))
        elif self._has_warned and result.general_loss < first.general_loss + FORGETTING_NATS / 2:
            self._has_warned = False
            self._bus.emit(Warning("the model has recovered on general text", FORGETTING_TOPIC, is_over=True))
