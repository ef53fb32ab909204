"""The validation set: a small part of the held-out text, on which a model is measured during training.

The rows are those of `swarm evaluate`, so both give the same loss unless there is more held-out text than is used here.
An answer is right if each of its tokens is the likeliest one after those before it. That is what greedy generation
would give, and takes one forward pass for all answers of a row.
"""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.nn import functional
from transformers import PreTrainedModel

from swarm.config import RunConfig
from swarm.config.data import CAUSAL_OBJECTIVES
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream.concatenated_stream import held_out_windows
from swarm.data.stream.held_out_data import held_out_rows
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError
from swarm.evaluation.held_out_evaluation import held_out_tokens
from swarm.events import Validation
from swarm.inference.generation import generate_tokens, ids_to_text, make_token_sampler
from swarm.inference.local_model import LocalModel
from swarm.inference.prompt_format import prompt_format_of_run
from swarm.model.architecture import architecture
from swarm.model.chunked_loss import CHUNK_TARGETS, has_chunked_loss
from swarm.model.compute.segment_attention import IGNORED, model_inputs, targets_of

FEWEST_TOKENS, MOST_TOKENS, RUN_SHARE = 2_048, 16_384, 0.025
"""tokens to measure, of all sources together: this share of the run's, within these bounds. Eleven forward passes over
that share take about a tenth of the time of the training"""
CHARS_READ_PER_TOKEN = 32
"""read from a continuous text, so that the rows come from more than its first document"""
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
        tokens = min(MOST_TOKENS, max(FEWEST_TOKENS, RUN_SHARE * run.train.total_tokens))
        sequences = max(NUM_PROMPTS, math.ceil(tokens / run.train.sequence_length / len(sources)))
        if run.is_mixture:
            batches = held_out_rows(
                run, self._tokenizer, vocabulary=vocabulary, cache=cache, files=files, sequences=sequences,
                objective="answers" if run.all_phases()[-1].objective in CAUSAL_OBJECTIVES else "prefix",
            )
        else:
            batches = self._windows(run, sequences, files=files, cache=cache)
        self._rows = [
            ValidationRow(without_padding(row), [] if sources[name].format == "text" else list(_answers(row)))
            for name, batch in batches.items() for row in batch.split(1) if row.num_targets
        ]
        if not self._rows:
            raise ConfigError("none of the text on this machine is held out")
        self._rows.sort(key=lambda row: not row.answers)
        ids = torch.cat([row.batch.tokens[0] for row in self._rows])
        self.digest = hashlib.sha256(ids.numpy().tobytes()).hexdigest()[:32]
        """results with the same digest are comparable"""

    def _windows(self, run: RunConfig, sequences: int, *, files: LocalFiles, cache: Path | None) -> dict[str, Batch]:
        length = run.train.sequence_length
        tokens = held_out_tokens(
            run, self._tokenizer, files=files, cache=cache, max_chars=CHARS_READ_PER_TOKEN * sequences * length
        )
        if len(tokens) < 2:
            return {}
        return {"data": held_out_windows(tokens, sequence_length=min(length, len(tokens)), num_sequences_max=sequences)}

    @torch.no_grad()
    def measure(self, model: PreTrainedModel, *, swarm_tokens: int, between: Callable[[], None]) -> Validation:
        """The result without samples. `between` is called before each forward pass, and may raise to end it."""
        model.train(False)
        nats, right = 0.0, 0
        for batch, answers in self._rows:
            between()
            tokens = batch.tokens.to(model.device)
            targets = targets_of(tokens, batch.segments)[0]
            places = (targets[1:] != IGNORED).nonzero()[:, 0] + 1
            chunks, misses = _logits_at(model, tokens, places - 1, model_inputs(model, batch.segments)), []
            for chunk in torch.split(places, CHUNK_TARGETS):
                logits = next(chunks).float()
                nats += functional.cross_entropy(logits, targets[chunk], reduction="sum").item()
                misses += chunk[logits.argmax(-1) != targets[chunk]].tolist()
                del logits
            del chunks  # it may hold the logits of the whole row
            right += sum(not any(answer.start <= miss < answer.stop for miss in misses) for answer in answers)
        count, questions = sum(row.batch.num_targets for row in self._rows), sum(len(row.answers) for row in self._rows)
        return Validation(swarm_tokens, round(nats / count, 4), right, questions, targets=count, held_out=self.digest)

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
        prompt = row.batch.tokens[0, :row.answers[0].start if row.answers else PROMPT_TOKENS].tolist()
        choose = make_token_sampler(self._format, temperature=0.0 if row.answers else 0.7, seed=sum(prompt))
        written = []
        for token in generate_tokens(model, prompt, self._format, choose=choose, max_tokens=WRITTEN_TOKENS):
            written.append(token)
            between()
        return {
            "prompt": ids_to_text(self._tokenizer, prompt)[-SHOWN_PROMPT_CHARS:],
            "text": ids_to_text(self._tokenizer, written),
        }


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
