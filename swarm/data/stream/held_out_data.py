"""The validation data of each source: rows for measuring the loss, and questions for measuring accuracy.

It is the same on every machine. Sample names decide what is held out (held_out_split.py), and the run's seed decides
the order and the prompt templates.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.data import CHAT_FORMATS
from swarm.data.base.batch import Batch
from swarm.data.base.sample import CHAT, Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.few_shot import SampleGroup, group_samples, labels_of, render_prompt_and_answer
from swarm.data.examples.row_packing import to_batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.held_out_split import is_held_out
from swarm.data.stream.row_source import SampleSource, make_read_settings, pack_rows
from swarm.data.text.special_tokens import SpecialTokens

MAX_ROWS_PER_SOURCE = 64
STREAMED_SHARDS, STREAMED_SAMPLES = 8, 2_500
"""For a streamed source: how many shards, and how many leading samples of each, are searched for held-out samples"""


@dataclass(frozen=True)
class HeldOutQuestion:
    """One held-out example of a task, rendered as a prompt."""

    name: str
    prompt: str
    answer: str
    labels: tuple[str, ...]
    """all answers of the task, if there are few"""


def held_out_rows(
    run: RunConfig, tokenizer: PreTrainedTokenizerBase, *, vocabulary: int, objective: str | None = None,
    sequences: int = MAX_ROWS_PER_SOURCE, cache: Path | None = None, files: LocalFiles | None = None,
) -> dict[str, Batch]:
    """Source -> at most `sequences` rows. Sources without held-out text are left out.

    `objective`: default: that of the last phase that has the source; `files`: those of this machine that may be read
    (default: all). Raises ConfigError and NetworkError for a source that cannot be read.
    """
    special = SpecialTokens.of(tokenizer, vocabulary)
    found = {}
    for name, source in run.named_sources().items():
        wanted = objective or [phase.objective for phase in run.all_phases() if name in phase.mixture][-1]
        rng, settings = seeded_rng(f"{run.seed}/held out/{name}/{wanted}"), make_read_settings(run, source, tokenizer)
        enough = 2 * sequences * settings.room_chars  # a row may be padded, and a document longer than one
        samples, chars = [], 0
        downloads = cache if source.hub is not None else None  # places in streamed files belong to the trainer
        for sample in _held(SampleSource(name, source, cache=downloads, files=files)):
            samples.append(sample)
            chars += len(sample.prompt) + len(sample.text)
            if chars > enough and len(samples) > sequences:
                break
        chosen = group_samples(samples, rng, shots=source.shots, room_chars=settings.room_chars)
        length = run.train.sequence_length
        examples = make_example_maker(source.format, wanted, tokenizer, special, length=length).make(chosen, rng)
        rows = pack_rows(examples, length=length, pad=special.end)
        if rows:
            found[name] = to_batch([rows[index] for index in sorted(rng.permutation(len(rows))[:sequences])])
    return found


def held_out_questions(
    run: RunConfig, *, most: int = 200, cache: Path | None = None, files: LocalFiles | None = None
) -> dict[str, list[HeldOutQuestion]]:
    """Source of tasks -> at most `most` of its held-out examples, spread over its tasks, without solved examples before
    them. Sources of plain text and of chats are left out. Raises ConfigError and NetworkError for a source that cannot
    be read."""
    found = {}
    for name, source in run.named_sources().items():
        stock = SampleSource(name, source, cache=cache, files=files)
        samples = [sample for sample in _held(stock) if sample.prompt not in ("", CHAT)]
        if not samples:
            continue
        tasks: dict[str, list[Sample]] = {}
        for sample in samples:
            tasks.setdefault(sample.task, []).append(sample)
        labels = {task: labels_of(members) for task, members in tasks.items()}
        rng = seeded_rng(f"{run.seed}/questions/{name}")
        chosen = [samples[index] for index in sorted(rng.permutation(len(samples))[:most])]
        questions = []
        for sample in chosen:
            prompt, answer = render_prompt_and_answer(SampleGroup((sample,), labels[sample.task]), rng)
            questions.append(HeldOutQuestion(sample.name, prompt, answer.strip(), labels[sample.task]))
        found[name] = questions
    return found


def held_out_chats(
    run: RunConfig, *, most: int = 200, files: LocalFiles | None = None, cache: Path | None = None
) -> dict[str, list[dict[str, Any]]]:
    """Map each chat source to its first `most` held-out chats (see chat_rows.py). Raises as `held_out_rows`."""
    sources = (
        SampleSource(name, source, files=files, cache=cache if source.hub is not None else None)
        for name, source in run.named_sources().items() if source.format in CHAT_FORMATS
    )
    found = {one.name: [json.loads(sample.text) for sample in islice(_held(one), most)] for one in sources}
    return {name: chats for name, chats in found.items() if chats}


def _held(samples: SampleSource) -> Iterator[Sample]:
    """The held-out samples; of a streamed source only those near the beginning of its first shards."""
    if samples.is_shared or not samples.source.streaming:
        yield from samples.held_out()
        return
    for shard in samples.shards()[:STREAMED_SHARDS]:
        for sample in islice(shard.samples(), STREAMED_SAMPLES):
            if sample.text and is_held_out(sample.name, held_out_percent=samples.source.held_out_percent):
                yield sample
