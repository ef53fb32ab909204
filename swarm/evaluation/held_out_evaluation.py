"""Loss on the held-out text of a run, which no peer trains on, for each source and objective."""

import dataclasses
import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.stream import held_out_data as held_out_data
from swarm.data.stream.concatenated_stream import held_out_windows, join_tokens, tokenize_parts
from swarm.data.stream.row_source import SampleSource
from swarm.data.text.tokenizer import text_bytes
from swarm.errors import ConfigError
from swarm.inference.generation import InferenceModel
from swarm.inference.prompt_format import CAUSAL
from swarm.model.compute.segment_attention import IGNORED, targets_of
from swarm.model.loss import mean_loss, perplexity

DEFAULT_ROWS_PER_SOURCE = 256
"""These are spread over the text; a smaller number takes the first of them"""
Batches = Mapping[tuple[str, str], Batch]
"""(source, objective) -> its held-out rows"""


@dataclass(frozen=True)
class Loss:
    """The loss on one source under one objective. Targets are the tokens that are predicted."""

    source: str
    objective: str
    nats_per_token: float
    nats_per_byte: float
    """The loss per byte of the text that the targets encode"""
    targets: int
    sequences: int


def held_out_report(
    run: RunConfig,
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    objectives: Sequence[str] = (),
    sequences: int = DEFAULT_ROWS_PER_SOURCE,
    files: LocalFiles | None = None,
    on_progress: Callable[[str, int, int], None] = lambda what, done, total: None,
) -> dict[str, Any]:
    """The overall loss and that of each source and objective, as plain data. There is no overall loss without rows, as
    in a run that holds out only prompts. Raises ConfigError."""
    batches = make_held_out_batches(
        run, tokenizer, vocabulary=vocabulary, objectives=objectives, sequences=sequences, files=files
    )
    found = losses(model, tokenizer, batches, on_progress=on_progress)
    return {**(overall(found) if found else {}), "held_out": [dataclasses.asdict(loss) for loss in found]}


def make_held_out_batches(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    objectives: Sequence[str] = (),
    sequences: int = DEFAULT_ROWS_PER_SOURCE,
    files: LocalFiles | None = None,
) -> Batches:
    """Held-out rows, cut and packed as in training, and the same on all machines that have the same text.

    `objectives`: default: those of the run's phases; `files`: those of this machine that may be read (default: all).
    Raises ConfigError if the text is not on this machine."""
    if run.is_mixture or objectives:
        own = (phase.objective if phase.spec.is_supervised else "answers" for phase in run.all_phases())
        wanted = objectives or list(dict.fromkeys(own))
        return {
            (source, objective): batch
            for objective in wanted
            for source, batch in held_out_data.held_out_rows(
                run, tokenizer, vocabulary=vocabulary, objective=objective, sequences=sequences, files=files
            ).items()
        }
    tokens = held_out_tokens(run, tokenizer, files=files)
    count = max(DEFAULT_ROWS_PER_SOURCE, sequences)
    rows = held_out_windows(tokens, sequence_length=run.train.sequence_length, num_sequences_max=count)
    return {("data", CAUSAL): rows.slice_rows(slice(sequences))}


def held_out_tokens(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    files: LocalFiles | None,
    cache: Path | None = None,
    max_chars: float = math.inf,
) -> torch.Tensor:
    """The held-out documents of a run with `data`, end to end. If they are longer than `max_chars`, a sample of
    them. Raises ConfigError."""
    source = SampleSource("data", run.named_sources()["data"], cache=cache, files=files)
    held = held_out_data.sample_held_out(source, chars=max_chars)
    parts = ((found.sample.text, found.is_first) for found in held)
    return join_tokens(tokenize_parts(parts, tokenizer, source.source))


def losses(
    model: InferenceModel,
    tokenizer: PreTrainedTokenizerBase,
    batches: Batches,
    *,
    on_progress: Callable[[str, int, int], None] = lambda what, done, total: None,
) -> list[Loss]:
    """The loss on each source under each objective. `on_progress(what, sequences done, all sequences)`."""
    found = []
    for (source, objective), batch in batches.items():
        if not batch.num_targets:
            raise ConfigError(
                f"nothing of {source} can be predicted under {objective}",
                why="its rows are padding or prompts only",
                do="hold out more of that source",
            )

        def tell(done: int, total: int, what: str = f"{source}, {objective}") -> None:
            on_progress(what, done, total)

        loss, targets = model.loss(batch, on_progress=tell)
        num_bytes = target_bytes(batch, tokenizer)
        found.append(Loss(source, objective, loss, loss * targets / max(1, num_bytes), targets, len(batch)))
    return found


def target_bytes(batch: Batch, tokenizer: PreTrainedTokenizerBase) -> int:
    """The number of bytes of text that the targets encode."""
    targets = targets_of(batch.tokens, batch.segments)[:, 1:]
    return sum(text_bytes(tokenizer, row[row != IGNORED].tolist()) for row in targets)


def overall(found: Iterable[Loss]) -> dict[str, float | int]:
    """The loss on all sources together, as the mean over their tokens."""
    parts = list(found)
    loss = mean_loss((part.nats_per_token, part.targets) for part in parts)
    num_bytes = sum(part.nats_per_token * part.targets / part.nats_per_byte for part in parts if part.nats_per_byte)
    tokens = sum(part.targets for part in parts)
    return {
        "nats_per_token": loss,
        "nats_per_byte": loss * tokens / max(1.0, num_bytes),
        "perplexity": perplexity(loss),
        "sequences": sum(part.sequences for part in parts),
        "tokens": tokens,
    }
