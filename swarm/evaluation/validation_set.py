"""The validation set: a small part of the held-out text, on which a model is measured during training.

The rows are those of `swarm evaluate`, so both give the same loss unless there is more held-out text than is used here.
Short answers are generated and compared as it does. Long ones would take too much time from the training.
"""

from __future__ import annotations

import hashlib
import math
import statistics
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn import functional
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.concatenated_stream import held_out_windows
from swarm.data.stream.held_out_data import held_out_rows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.held_out_evaluation import held_out_tokens
from swarm.evaluation.questions import (
    SPARE_TOKENS,
    Question,
    encode_questions,
    generate_answers,
    held_out_examples,
    score_answer,
    within_tokens,
)
from swarm.events import Validation
from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler, text_to_ids
from swarm.inference.local_model import LocalModel
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.model.architecture import architecture
from swarm.model.chunked_loss import CHUNK_TARGETS, has_chunked_loss
from swarm.model.compute.segment_attention import IGNORED, model_inputs, targets_of

MILESTONES = 10
"""equal parts of a run, after each of which the model is measured"""
OVERFITTING = "overfitting"
"""the topic of its warning"""
FEWEST_TOKENS, MOST_TOKENS, RUN_SHARE = 2_048, 16_384, 0.025
"""tokens to measure, of all sources together: this share of the run's, within these bounds. Eleven forward passes over
that share take about a tenth of the time of the training"""
CHARS_READ_PER_TOKEN = 32
"""read from a continuous text, so that the rows come from more than its first document"""
MOST_QUESTIONS, SHORT_ANSWER_TOKENS = 256, 64
"""answers are generated for the sources whose median answer is this short"""
NUM_PROMPTS, PROMPT_TOKENS, WRITTEN_TOKENS, SHOWN_PROMPT_CHARS = 3, 24, 40, 200


class ValidationRow(NamedTuple):
    batch: Batch
    answers: list[slice]
    """the tokens of each answer; none in plain text"""


class ValidationSet:
    def __init__(self, run: RunConfig, *, files: LocalFiles, base: str | None, cache: Path | None) -> None:
        """Raises SwarmError if this machine has no held-out text."""
        vocabulary, sources = architecture(run).get_text_config().vocab_size, run.named_sources()
        self._tokenizer = load_tokenizer(run, rows=vocabulary, base=base)
        self._format = prompt_format_of_run(run, self._tokenizer, vocabulary)
        batches = validation_batches(
            run, self._tokenizer, vocabulary=vocabulary, sequences=validation_sequences(run), files=files, cache=cache
        )
        self._rows = [
            ValidationRow(without_padding(row), [] if sources[name].format == "text" else list(_answers(row)))
            for name, batch in batches.items()
            for row in batch.split(1)
            if row.num_targets
        ]
        if not self._rows:
            raise ConfigError("none of the text on this machine is held out")
        self._rows.sort(key=lambda row: not row.answers)
        self._questions = self._short_questions(run, files=files, cache=cache)
        ids = torch.cat([row.batch.tokens[0] for row in self._rows])
        asked = repr([one.prompt for one in self._questions]) if self._questions else ""
        self.digest = hashlib.sha256(ids.numpy().tobytes() + asked.encode()).hexdigest()[:32]
        """results with the same digest are comparable"""

    def _short_questions(self, run: RunConfig, *, files: LocalFiles, cache: Path | None) -> list[Question]:
        if run.objective.compares_pairs:
            return []
        rows = held_out_examples(run, most=MOST_QUESTIONS, files=files, cache=cache)
        questions = []
        for source in rows:
            found = [one for one in encode_questions({source: rows[source]}, self._tokenizer) if one and one.reference]
            lengths = [len(one.answer) or len(text_to_ids(self._tokenizer, one.reference)) for one in found]
            questions += found if found and statistics.median(lengths) <= SHORT_ANSWER_TOKENS else []
        longest, tokens = 2 * SHORT_ANSWER_TOKENS + SPARE_TOKENS, validation_tokens(run)
        return [replace(one, max_tokens=min(one.max_tokens, longest)) for one in within_tokens(questions, tokens)]

    @torch.no_grad()
    def measure(self, model: PreTrainedModel, *, swarm_tokens: int, between: Callable[[], None]) -> Validation:
        """The result without samples. `between` is called before each forward pass, and may raise to end it."""
        model.train(False)
        nats = 0.0
        for batch, _ in self._rows:
            between()
            tokens = batch.tokens.to(model.device)
            targets = targets_of(tokens, batch.segments)[0]
            places = (targets[1:] != IGNORED).nonzero()[:, 0] + 1
            chunks = _logits_at(model, tokens, places - 1, model_inputs(model, batch.segments))
            for chunk in torch.split(places, CHUNK_TARGETS):
                logits = next(chunks).float()
                nats += functional.cross_entropy(logits, targets[chunk], reduction="sum").item()
                del logits
            del chunks  # it may hold the logits of the whole row
        count, questions, right = sum(row.batch.num_targets for row in self._rows), self._questions, 0
        if questions and math.isfinite(nats):
            answers = generate_answers(LocalModel(model), self._tokenizer, self._format, questions, between=between)
            right = sum(score_answer(*both) == 1 for both in zip(questions, answers, strict=True))
        return Validation(
            swarm_tokens, round(nats / count, 4), right, len(questions), targets=count, held_out=self.digest
        )

    def samples(
        self, model: PreTrainedModel, *, between: Callable[[], None], seconds: float = math.inf
    ) -> list[dict[str, str]]:
        """What the model writes after the same prompts each time: at least one sample, and no further one begins after
        `seconds`. `between` is called after each token."""
        found, deadline = [], time.monotonic() + seconds
        for row in self._rows[:NUM_PROMPTS]:
            found.append(self._sample(LocalModel(model), row, between))
            if time.monotonic() >= deadline:
                break
        return found

    def close(self) -> None:
        """It holds nothing that needs closing."""

    def _sample(self, model: LocalModel, row: ValidationRow, between: Callable[[], None]) -> dict[str, str]:
        """What the model writes after the row's first question, or after its first words."""
        prompt = row.batch.tokens[0, : row.answers[0].start if row.answers else PROMPT_TOKENS].tolist()
        choose = make_token_sampler(self._format, temperature=0.0 if row.answers else 0.7, seed=sum(prompt))
        written = []
        for token in generate_tokens(model, prompt, self._format, choose=choose, max_tokens=WRITTEN_TOKENS):
            written.append(token)
            between()
        return {
            "prompt": ids_to_text(self._tokenizer, prompt)[-SHOWN_PROMPT_CHARS:],
            "text": ids_to_text(self._tokenizer, written),
        }


def validation_tokens(run: RunConfig) -> float:
    return min(MOST_TOKENS, max(FEWEST_TOKENS, RUN_SHARE * run.train.total_tokens))


def validation_sequences(run: RunConfig) -> int:
    """For each source."""
    return max(NUM_PROMPTS, math.ceil(validation_tokens(run) / run.train.sequence_length / len(run.named_sources())))


def validation_batches(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    sequences: int,
    files: LocalFiles | None,
    cache: Path | None = None,
) -> dict[str, Batch]:
    """Source -> at most `sequences` held-out sequences. Raises SwarmError."""
    if run.is_mixture:
        return held_out_rows(
            run,
            tokenizer,
            vocabulary=vocabulary,
            cache=cache,
            files=files,
            sequences=sequences,
            objective="prefix" if run.objective.has_prefix else "answers",
        )
    length = run.train.sequence_length
    max_chars = CHARS_READ_PER_TOKEN * sequences * length
    tokens = held_out_tokens(run, tokenizer, files=files, cache=cache, max_chars=max_chars)
    if len(tokens) < 2:
        return {}
    return {"data": held_out_windows(tokens, sequence_length=min(length, len(tokens)), num_sequences_max=sequences)}


def _logits_at(model: Any, tokens: torch.Tensor, places: torch.Tensor, inputs: dict[str, Any]) -> Iterator[Any]:
    """[places, vocabulary] for one row, `CHUNK_TARGETS` places at a time. A linear LM head is applied only there."""
    if has_chunked_loss(model):
        hidden = model.base_model(input_ids=tokens, **inputs)[0][0, places]
        return map(model.get_output_embeddings(), hidden.split(CHUNK_TARGETS))
    logits = model(input_ids=tokens, **inputs).logits[0]
    return (logits[chunk] for chunk in torch.split(places, CHUNK_TARGETS))


def without_padding(row: Batch) -> Batch:
    if row.segments is None:
        return row
    *texts, (prefix, length) = row.segments[0]
    return Batch(row.tokens[:, :-length], (tuple(texts),)) if prefix == length else row


def _answers(row: Batch) -> Iterator[slice]:
    start = 0
    for prefix, length in row.segments[0] if row.segments else ():
        if 0 < abs(prefix) < length:
            yield slice(start + abs(prefix), start + length)
        start += length
