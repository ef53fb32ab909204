"""Measures a model row by row, so that two models can be compared on the same rows (comparison.py)."""

from __future__ import annotations

import hashlib
import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import torch
from pydantic import BaseModel
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.rewards.reward import Reward
from swarm.evaluation.held_out_evaluation import target_bytes
from swarm.evaluation.questions import (
    Question,
    Row,
    encode_question,
    encode_questions,
    generate_answers,
    is_checkable,
    make_encoder,
    score_answer,
    spread,
    within_tokens,
)
from swarm.evaluation.validation_set import validation_batches
from swarm.inference.generation import InferenceModel, PromptFormat, ids_to_text, text_to_ids
from swarm.inference.local_model import LocalModel
from swarm.train.storage.scorecard import MAX_SAMPLES

FREE_ANSWERS, FREE_ANSWER_TOKENS = 16, 128
"""Answers that cannot be right or wrong are only shown and checked for degeneration, so a few short ones suffice"""
OPENING_TOKENS, CONTINUATION_TOKENS = 24, 40
LOSS_BATCH_TOKENS = 256
"""A pass over one short row is bound by reading the weights. A batch of this size needs less memory than a step"""


class Outcome(BaseModel):
    """How one model did in an exam. The lists follow `Exam.loss_rows` and `Exam.asked`."""

    exam: str
    """The digest of the exam"""
    losses: list[float] = []
    """In nats per token"""
    replies: list[str] = []
    are_cut: list[bool] = []
    rewards: list[float | None] = []


@dataclass(frozen=True)
class Exam:
    """Rows in the tokens of one model."""

    tokenizer: PreTrainedTokenizerBase
    questions: list[Question]
    windows: list[Batch] = field(default_factory=list)
    """Single sequences of the sources that are not chats"""
    is_scored: bool = False
    """Whether all questions are answered and scored"""

    @property
    def digest(self) -> str:
        rows = [[one.prompt, one.reference, one.max_tokens] for one in self.questions]
        windows = [one.tokens.tolist() for one in self.windows]
        return hashlib.sha256(json.dumps([rows, windows, self.is_scored]).encode()).hexdigest()[:32]

    @property
    def asked(self) -> list[Question]:
        """What the model generates from. In plain text, these are the first words of a few sequences."""
        if self.is_scored:
            return self.questions
        if self.questions:
            chosen = spread(self.questions, FREE_ANSWERS)
            return [replace(one, max_tokens=min(one.max_tokens, FREE_ANSWER_TOKENS)) for one in chosen]
        openings = [one.tokens[0, :OPENING_TOKENS].tolist() for one in spread(self.windows, MAX_SAMPLES)]
        return [
            Question("", {"prompt": ids_to_text(self.tokenizer, ids)}, tuple(ids), (), "", CONTINUATION_TOKENS)
            for ids in openings
        ]

    @property
    def references(self) -> list[Batch]:
        """The sequences whose loss is reported: the windows, then each question with its reference."""
        return self.windows + [_answered(one.prompt + one.answer, len(one.answer)) for one in self._learnable]

    @property
    def loss_rows(self) -> list[Batch]:
        """`references`, then the rejected answers of all pairs."""
        pairs = [one for one in self._learnable if one.rejected]
        return self.references + [_answered(one.rejected, one.rejected_tokens) for one in pairs]

    def pair_losses(self, outcome: Outcome) -> list[tuple[float, float]]:
        """The losses of the chosen and the rejected answer of each pair."""
        losses = outcome.losses[len(self.windows) :]
        chosen = [loss for loss, one in zip(losses, self._learnable, strict=False) if one.rejected]
        return list(zip(chosen, losses[len(self._learnable) :], strict=True))

    def reference_bytes(self) -> int:
        return sum(target_bytes(row, self.tokenizer) for row in self.references)

    @property
    def _learnable(self) -> list[Question]:
        return [one for one in self.questions if one.answer]


def _answered(ids: tuple[int, ...], answer_tokens: int) -> Batch:
    given = len(ids) - answer_tokens - 1
    return Batch(torch.tensor([ids]), (((0, 1), (-given, len(ids) - 1)) if given else ((0, len(ids)),),))


def make_exam(
    rows: Mapping[str, Sequence[Row]],
    windows: Sequence[Batch],
    tokenizer: PreTrainedTokenizerBase,
    *,
    length: int,
    tokens: float = math.inf,
    max_tokens: int | None = None,
    is_scored: bool = False,
) -> Exam:
    """Rows with more than `length` tokens are left out, and the others are thinned to about `tokens`. They are scored
    if their answers are short, or with `is_scored`. `max_tokens`: a limit for all answers."""
    encoded = [one for one in encode_questions(rows, tokenizer) if one is not None and _fits(one, length)]
    questions = [replace(one, max_tokens=max_tokens or one.max_tokens) for one in within_tokens(encoded, tokens)]
    return Exam(tokenizer, questions, list(windows), bool(questions) and (is_scored or is_checkable(questions)))


def held_out_windows(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    sequences: int,
    files: LocalFiles | None,
    cache: Path | None = None,
) -> list[Batch]:
    """Up to `sequences` held-out sequences of each source that is not of chats. Raises SwarmError."""
    names = {name for name, source in run.named_sources().items() if source.format not in CHAT_FORMATS}
    if not names:
        return []
    batches = validation_batches(run, tokenizer, vocabulary=vocabulary, sequences=sequences, files=files, cache=cache)
    return [row for name, batch in batches.items() if name in names for row in batch.split(1) if row.num_targets]


def answer_limit(run: RunConfig | None) -> int | None:
    """A run with rewards has its own limit on the length of an answer."""
    return run.phases[0].max_answer_tokens if run and run.objective.samples_answers else None


def _fits(question: Question, length: int) -> bool:
    return max(len(question.prompt) + len(question.answer), len(question.rejected)) <= length


def translate_exam(
    exam: Exam, tokenizer: PreTrainedTokenizerBase, *, length: int, max_tokens: int | None = None
) -> tuple[Exam, Exam]:
    """The rows that another model can take too, in the tokens of the first model and of that one. Plain text
    that is too long for it is split."""
    encoder, is_same = make_encoder(tokenizer), tokenizer.get_vocab() == exam.tokenizer.get_vocab()
    questions, windows = [], []
    for own in exam.questions:
        other = encode_question(own.source, own.row, encoder, tokenizer)
        if other is not None and _fits(other, length) and bool(other.rejected) == bool(own.rejected):
            questions.append((own, replace(other, max_tokens=max_tokens or other.max_tokens)))
    waiting = list(reversed(exam.windows))
    while waiting:
        row = waiting.pop()
        ids = text_to_ids(tokenizer, str(exam.tokenizer.decode(row.tokens[0].tolist())))
        translated = row if is_same else Batch(torch.tensor([ids]))
        if (is_same or row.segments is None) and 1 < translated.numel() <= length and row.num_targets:
            windows.append((row, translated))
        elif row.segments is None and row.numel() > 3 and translated.numel() > length:
            waiting += [Batch(half) for half in reversed(row.tokens.chunk(2, dim=1))]
    first, second = (
        Exam(own_tokenizer, [both[side] for both in questions], [both[side] for both in windows], exam.is_scored)
        for side, own_tokenizer in enumerate((exam.tokenizer, tokenizer))
    )
    return first, second


def take_exam(
    exam: Exam,
    model: InferenceModel,
    prompt_format: PromptFormat,
    *,
    reward: Reward | None = None,
    between: Callable[[], None] = lambda: None,
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> Outcome:
    """`between` is called before each forward pass, and may raise to abort. Raises SwarmError."""
    rows, asked, losses = exam.loss_rows, exam.asked, dict[int, float]()
    for indices in _loss_batches(rows, first=len(exam.windows) if isinstance(model, LocalModel) else len(rows)):
        between()
        if len(indices) > 1 and isinstance(model, LocalModel):
            losses.update(zip(indices, model.row_losses([rows[index] for index in indices]), strict=True))
        else:
            losses[indices[0]] = model.loss(rows[indices[0]])[0]
        on_progress(len(losses), len(rows) + len(asked))
    answers = generate_answers(
        model,
        exam.tokenizer,
        prompt_format,
        asked,
        between=between,
        on_progress=lambda done: on_progress(len(rows) + done, len(rows) + len(asked)),
    )
    return Outcome(
        exam=exam.digest,
        losses=[losses[index] for index in range(len(rows))],
        replies=[one.reply or one.text for one in answers],
        are_cut=[one.is_cut for one in answers],
        rewards=[score_answer(*both, reward) for both in zip(asked, answers, strict=True)] if exam.is_scored else [],
    )


def _loss_batches(rows: Sequence[Batch], *, first: int) -> list[list[int]]:
    """Indices of rows for each forward pass. From the index `first` on, rows of similar length share a pass."""
    batches = [[index] for index in range(first)]
    waiting = sorted(range(first, len(rows)), key=lambda index: -rows[index].numel())
    while waiting:
        count = max(1, LOSS_BATCH_TOKENS // rows[waiting[0]].numel())
        batches.append(waiting[:count])
        del waiting[:count]
    return batches


def read_outcome(path: Path, exam: Exam) -> Outcome | None:
    """None if the file is missing, damaged, or from another exam."""
    try:
        outcome = Outcome.model_validate_json(path.read_bytes())
    except (OSError, ValueError):
        return None
    return outcome if outcome.exam == exam.digest else None
