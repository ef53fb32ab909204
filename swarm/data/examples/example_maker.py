"""Turns samples into training examples, according to the source's format and the phase's objective."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import Protocol

import numpy as np
from transformers import PreTrainedTokenizerBase

from swarm.config.data import CHAT_FORMATS
from swarm.data.base.sample import Objective, TrainingExample
from swarm.data.examples.chat_examples import ChatExamples
from swarm.data.examples.few_shot import SampleGroup, render_prompt_and_answer
from swarm.data.examples.objectives import make_objective
from swarm.data.examples.post_training import PairRows, PromptRows
from swarm.data.examples.row_packing import PackedRow
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import tokenise_answers, tokenise_texts


class ExampleMaker(Protocol):
    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample | PackedRow]:
        """The examples of these groups, or finished rows. The same `rng` state gives the same examples."""


class WordedExamples:
    """An ExampleMaker for documents and tasks. Tasks are rendered with a prompt template first."""

    def __init__(self, objective: Objective, tokenizer: PreTrainedTokenizerBase) -> None:
        self._objective, self._tokenizer = objective, tokenizer

    def make(self, groups: Sequence[SampleGroup], rng: np.random.RandomState) -> Iterator[TrainingExample]:
        texts = [render_prompt_and_answer(group, rng) for group in groups]
        prompts = tokenise_texts([prompt for prompt, _ in texts], self._tokenizer)
        answers = tokenise_answers(texts, self._tokenizer)
        for (asked, _), prompt, answer in zip(texts, prompts, answers, strict=True):
            ids = np.concatenate([prompt, answer])
            yield from self._objective.examples(ids, rng, prompt=len(prompt) if asked else 0)


def make_example_maker(
    format_name: str, objective: str, tokenizer: PreTrainedTokenizerBase, special: SpecialTokens, *, length: int,
    train_on_inputs: bool = False, warn: Callable[[str], None] = lambda text: None,
) -> ExampleMaker:
    """`length` is the row length. Raises ConfigError if it or the vocabulary does not suit the objective."""
    if objective == "dpo":
        return PairRows(tokenizer, length=length, end=special.end, warn=warn)
    if objective == "grpo":
        return PromptRows(length=length, end=special.end)
    learnt = make_objective(objective, sequence_length=length, special=special)
    if format_name in CHAT_FORMATS:
        return ChatExamples(tokenizer, length=length, end=special.end, train_on_inputs=train_on_inputs, warn=warn)
    return WordedExamples(learnt, tokenizer)
