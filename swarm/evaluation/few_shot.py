"""Measures how well a model classifies from a few examples, on tasks that no run trains.

That is the aim of GPT-JT's recipe, and held-out rows cannot show it: a model can improve on the trained tasks while it
stops using the examples in its prompt. The sentences of few_shot_tasks.json were written and labeled for swarm by a
language model, so they need no download and are in no user's data.
"""

import contextlib
import json
from collections.abc import Callable, Iterator
from importlib import resources
from itertools import chain, islice
from typing import NamedTuple

import torch
from transformers import PreTrainedTokenizerBase

from swarm.checkpoint.scores.scorecard import Scorecard
from swarm.config import RunConfig
from swarm.data.base.batch import Batch, Segment
from swarm.data.text.general_text import is_pretrained
from swarm.data.text.tokenizer import tokenize_answers
from swarm.evaluation.comparison import compared_score
from swarm.evaluation.dataset import Dataset, Example
from swarm.evaluation.generation import context_length
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.online.time_budget import OutOfTime
from swarm.inference.generation import PromptFormat, text_to_ids
from swarm.inference.local_model import LocalModel
from swarm.model.structure import structure_of

SCORE_NAME = "unseen tasks"
NUM_LABELS = 4
"""The labels of each task. A prompt shows one solved example of each, and is followed by one question of each"""
WORSE_AT_UNSEEN_TASKS = (
    "the model classifies unseen tasks worse than the original. Try a larger model, or a lower learning rate"
)


class LabeledQuestion(NamedTuple):
    """A question with one of the labels, as token ids."""

    prompt: list[int]
    label: list[int]


def trains_few_shot(run: RunConfig) -> bool:
    return is_pretrained(run) and any(source.fill_rows for source in run.named_sources().values())


def rank_labels(
    model: LocalModel,
    tokenizer: PreTrainedTokenizerBase,
    prompt_format: PromptFormat,
    on_progress: Callable[[int, int], None],
) -> list[float | None]:
    """Score the built-in questions: 1 if the right label is the likeliest, and otherwise 0. The list ends early if
    `on_progress` raises OutOfTime, and is empty if the prompts exceed the model's context."""
    prompts = list(_prompts(tokenizer, prompt_format.leading_ids))
    if max(len(one.prompt) + len(one.label) for one in chain(*prompts)) > context_length(model, prompt_format):
        return []
    examples = []
    for candidates in prompts:
        if prompt_format.has_bidirectional_prompt or not structure_of(model.module).obeys_masks:
            rows = tuple(_row(one, prompt_format.has_bidirectional_prompt) for one in candidates)
        else:
            rows = (_forked_row(candidates),)
        examples.append(Example(SCORE_NAME, {}, (), "", 0, rows, is_scored=False))
    measured = Measurement(Dataset(tokenizer, examples))
    with contextlib.suppress(OutOfTime):
        measured.measure(model, prompt_format, measured.dataset.whole._replace(answers=[]), on_progress=on_progress)
    outcomes: list[float | None] = []
    for candidates, log_probs in zip(prompts, measured.log_probs.values(), strict=False):
        remaining = chain(*log_probs)
        sums = torch.tensor([sum(islice(remaining, len(one.label))) for one in candidates])
        likeliest = sums.view(NUM_LABELS, NUM_LABELS).argmax(1)
        outcomes += (likeliest == torch.arange(NUM_LABELS)).float().tolist()
    return outcomes


def with_few_shot_score(card: Scorecard, original: list[float | None], trained: list[float | None]) -> Scorecard:
    """A clear change of this score decides the verdict, but a gain does not hide a loss on the held-out rows."""
    scores = compared_score(SCORE_NAME, {"ranking": original}, {"ranking": trained}, "ranking")
    card = card.model_copy(update={"scores": card.scores + scores})
    verdict = scores[0].verdict if scores else ""
    if verdict == "worse":
        return card.model_copy(update={"verdict": verdict, "warnings": [*card.warnings, WORSE_AT_UNSEEN_TASKS]})
    if verdict == "better" and card.verdict != "worse":
        return card.model_copy(update={"verdict": verdict})
    return card


def _prompts(tokenizer: PreTrainedTokenizerBase, leading_ids: tuple[int, ...]) -> Iterator[list[LabeledQuestion]]:
    """For each set of solved examples, its questions with each label. The tasks alternate, so that the prompts for
    which there is time are a fair sample."""
    tasks = json.loads(resources.files(__package__).joinpath("few_shot_tasks.json").read_bytes()).values()
    for number in range(min(len(texts) for task in tasks for texts in task.values())):
        for task in tasks:
            labels = list(task)
            first = number % NUM_LABELS  # a small model prefers the label of a certain place
            labels = labels[first:] + labels[:first]
            shown = "".join(f"Query: {task[label][number - 1]}\nLabel: {label}\n\n" for label in labels)
            answers = tokenize_answers([(shown, f" {label}") for label in labels], tokenizer)
            questions = [text_to_ids(tokenizer, f"{shown}Query: {task[label][number]}\nLabel:") for label in labels]
            yield [LabeledQuestion([*leading_ids, *ids], answer.tolist()) for ids in questions for answer in answers]


def _row(candidate: LabeledQuestion, is_bidirectional: bool) -> Batch:
    if not is_bidirectional:
        return _forked_row([candidate])
    ids = candidate.prompt + candidate.label
    return Batch(torch.tensor([ids]), (((len(candidate.prompt), len(ids)),),))


def _forked_row(candidates: list[LabeledQuestion]) -> Batch:
    """One row in which each candidate shares its beginning with the one before it. The labels are the targets."""
    ids = candidates[0].prompt[:1]
    segments: list[Segment] = [(0, 1)]
    previous = candidates[0].prompt[:1]
    for prompt, label in candidates:
        kept = min(len(previous), len(prompt) - 1)
        while previous[:kept] != prompt[:kept]:
            kept -= 1
        if len(segments) > 1:
            segments.append((kept, 0))
        segments.append((kept - len(prompt), len(prompt) - kept + len(label)))
        ids += prompt[kept:] + label
        previous = prompt
    return Batch(torch.tensor([ids]), (tuple(segments),))
