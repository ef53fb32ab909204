"""Measures what a pretrained model forgets, by its loss on one passage of general text.

Held-out rows cannot show this, because they are like the training text. The passage was written for this purpose, so
it needs no download and is in no user's data. It is short, and thus shows only large changes.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from statistics import fmean

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import BYTES
from swarm.evaluation.dataset import GENERAL_SOURCE, Example, text_example
from swarm.evaluation.measurement import Measurement
from swarm.events import Event, Validation, Warning
from swarm.inference.generation import text_to_ids
from swarm.train.storage.scorecard import ComparedScore, Scorecard

GENERAL_TEXT = (
    "Most of the water on Earth is in the oceans. When the sun heats the surface, some of it rises into the air, where"
    " it cools and forms clouds. The rain that falls on the land flows into rivers, and people have built their towns"
    " along these rivers for thousands of years. Farmers needed the water for their crops, and merchants used boats to"
    " carry goods to the market. My grandmother grew up in such a town. She once told me that the bridge was destroyed"
    " by a flood when she was ten years old, and that the children could not go to school for a month."
)
MAX_TOKENS = 128
FORGETTING_NATS = 0.5
"""A rise of the loss by this much multiplies the perplexity by 1.65"""
TOPIC = "forgetting"
ADVICE = "If it should keep its general abilities, lower the learning rate, or add general text to the data"


def general_examples(run: RunConfig, tokenizer: PreTrainedTokenizerBase) -> list[Example]:
    """The passage as one row. Empty for a model that is known to start from random weights."""
    if run.model.from_scratch or (run.model.source is None and run.tokenizer == BYTES):
        return []
    ids = text_to_ids(tokenizer, GENERAL_TEXT)[: min(MAX_TOKENS, run.train.sequence_length)]
    return [text_example(Batch(torch.tensor([ids])), tokenizer, GENERAL_SOURCE)] if len(ids) > 1 else []


def general_loss(measured: Measurement) -> float | None:
    """None if it was not measured, or is not finite."""
    losses = (-fmean(measured.log_probs[i][0]) for i in measured.dataset.general if i in measured.log_probs)
    return next((round(loss, 4) for loss in losses if math.isfinite(loss)), None)


def describe_forgetting(before: float | None, after: float | None) -> str:
    """Empty unless the loss on general text has clearly risen."""
    if before is None or after is None or after < before + FORGETTING_NATS:
        return ""
    return f"the model is forgetting: its loss on general text has risen from {before:.2f} to {after:.2f}. {ADVICE}"


def with_general_loss(card: Scorecard, original: Measurement, trained: Measurement) -> Scorecard:
    before = general_loss(original)
    after = general_loss(trained)
    if after is None:
        return card
    warning = describe_forgetting(before, after)
    score = ComparedScore(name="general loss", before=before, after=after, rows=1, verdict="worse" if warning else "")
    return card.model_copy(update={"general_loss": score, "warnings": [*card.warnings, *filter(None, [warning])]})


class ForgettingWatch:
    """Warns once while a run trains, and withdraws the warning if the model recovers."""

    def __init__(self, emit: Callable[[Event], None]) -> None:
        self._emit = emit
        self._has_warned = False

    def check(self, first: Validation | None, result: Validation) -> None:
        if first is None or first.general_loss is None or result.general_loss is None:
            return
        if not self._has_warned and (warning := describe_forgetting(first.general_loss, result.general_loss)):
            self._has_warned = True
            self._emit(Warning(warning, TOPIC))
        elif self._has_warned and result.general_loss < first.general_loss + FORGETTING_NATS / 2:
            self._has_warned = False
            self._emit(Warning("the model has recovered on general text", TOPIC, is_over=True))
