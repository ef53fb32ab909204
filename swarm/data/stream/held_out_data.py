"""The validation data of each source: rows for measuring the loss, and questions for measuring accuracy.

It is the same on every machine. held_out_split.py decides what is held out. A measurement takes a random sample of
all of that, and the run's seed decides the order and the prompt templates.
"""

import hashlib
import heapq
import json
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.config.data import CHAT_FORMATS, ConcatenatedSource
from swarm.data.base.batch import Batch
from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.few_shot import SampleGroup, group_samples, labels_of, render_prompt_and_answer
from swarm.data.examples.row_packing import to_batch
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_documents import split_text
from swarm.data.sources.block_layout import sample_blocks
from swarm.data.sources.chunk_writer import sample_content
from swarm.data.sources.held_out_split import SplitSample
from swarm.data.stream.concatenated_stream import read_split
from swarm.data.stream.row_source import SampleSource, make_read_settings, pack_rows
from swarm.data.text.special_tokens import SpecialTokens

MAX_ROWS_PER_SOURCE = 64
SEARCHED_SHARE = 0.02
FEWEST_HELD_CHARS = 2**16
MOST_SEARCHED_BLOCKS = 32
"""Every peer fetches the searched blocks of a streamed source, so they are a small share of it"""
SEARCHED_CHARS = 2**29
"""Only this much of a longer source is searched for held-out samples, which takes about ten seconds"""
PIECE_CHARS = 2**13
"""A long document is sampled in pieces, so that it cannot fill a measurement alone"""

_held_of_pinned: dict[str, list[SplitSample]] = {}
"""The held-out samples of each source whose data set never changes"""


@dataclass(frozen=True)
class HeldOutQuestion:
    """One held-out example of a task, rendered as a prompt."""

    name: str
    prompt: str
    answer: str
    labels: tuple[str, ...]
    """All answers of the task, if there are few"""


def held_out_rows(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    vocabulary: int,
    objective: str | None = None,
    sequences: int = MAX_ROWS_PER_SOURCE,
    with_chats: bool = True,
    cache: Path | None = None,
    files: LocalFiles | None = None,
) -> dict[str, Batch]:
    """Source -> at most `sequences` rows. Sources without held-out text are left out.

    `objective`: default: that of the last phase that has the source; `files`: those of this machine that may be read
    (default: all). Raises ConfigError and NetworkError for a source that cannot be read.
    """
    special = SpecialTokens.of(tokenizer, vocabulary)
    found = {}
    for name, source in run.named_sources().items():
        wanted = objective or [phase.objective for phase in run.all_phases() if name in phase.mixture][-1]
        rng = seeded_rng(f"{_seed(run, source)}/held out/{name}/{wanted}")
        settings = make_read_settings(run, source, tokenizer)
        enough = 2 * sequences * settings.room_chars  # a row may be padded, and a document longer than one
        stock = SampleSource(name, source, cache=cache, files=files)
        held = sample_held_out(stock, count=sequences + 1, chars=enough + 1, without="" if with_chats else "chat")
        samples = [found.sample for found in held]
        chosen = group_samples(samples, rng, shots=source.shots, room_chars=settings.room_chars)
        length = run.train.sequence_length
        tokens = special.for_source(source, tokenizer)
        maker = make_example_maker(source.format, wanted, tokenizer, tokens, length=length)
        rows = pack_rows(maker.make(chosen, rng), length=length, pad=special.end)
        if rows:
            found[name] = to_batch([rows[index] for index in sorted(rng.permutation(len(rows))[:sequences])])
    return found


def _seed(run: RunConfig, source: SourceConfig) -> int:
    """Runs with different seeds are measured on the same rows, so that they can be compared."""
    return run.seed if "same_sample" in source.ignored_marks else 0


def held_out_questions(
    run: RunConfig, *, most: int = 200, cache: Path | None = None, files: LocalFiles | None = None
) -> dict[str, list[HeldOutQuestion]]:
    """Source of tasks -> at most `most` of its held-out examples, spread over its tasks, without solved examples before
    them. Sources of plain text and of chats are left out. Raises ConfigError and NetworkError for a source that cannot
    be read."""
    found = {}
    for name, source in run.named_sources().items():
        stock = SampleSource(name, source, cache=cache, files=files)
        samples = [sample for sample, *_ in _held(stock) if sample.kind == "task"]
        if not samples:
            continue
        tasks: dict[str, list[Sample]] = {}
        for sample in samples:
            tasks.setdefault(sample.task, []).append(sample)
        labels = {task: labels_of(members) for task, members in tasks.items()}
        rng = seeded_rng(f"{_seed(run, source)}/questions/{name}")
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
    """Map each chat source to at most `most` held-out chats (see chat_rows.py). Raises as `held_out_rows`."""
    found = {
        one.name: [json.loads(held.sample.text) for held in sample_held_out(one, count=most, without="text")]
        for one in _chat_sources(run, files, cache)
    }
    return {name: chats for name, chats in found.items() if chats}


def scan_held_out_chats(
    run: RunConfig, *, files: LocalFiles | None = None, cache: Path | None = None
) -> dict[str, Iterator[dict[str, Any]]]:
    """Map each chat source to an iterator over its held-out chats, which need not fit into memory together."""

    def scan(one: SampleSource) -> Iterator[dict[str, Any]]:
        return (json.loads(found.sample.text) for found in _held(one) if found.sample.kind != "text")

    return {one.name: scan(one) for one in _chat_sources(run, files, cache)}


def _chat_sources(run: RunConfig, files: LocalFiles | None, cache: Path | None) -> list[SampleSource]:
    return [
        SampleSource(name, source, files=files, cache=cache)
        for name, source in run.named_sources().items()
        if source.format in CHAT_FORMATS
    ]


def sample_held_out(source: SampleSource, *, count: int = 0, chars: float = 0, without: str = "") -> list[SplitSample]:
    """A random sample of the held-out set, in the order of its files: the fewest samples that are at least `count` and
    have at least `chars` characters, or all. Exact copies count once, and samples of the kind `without` not at all.
    Raises the errors of `SampleSource.shards`."""
    held = (found for found in _held(source) if found.sample.kind != without)
    return _lowest_hashes(_in_pieces(held), count, chars)


def _lowest_hashes(samples: Iterable[SplitSample], count: int, chars: float) -> list[SplitSample]:
    """A choice that does not depend on the order of the samples. The heap has the highest chosen hash on top."""
    chosen: list[tuple[int, int, SplitSample]] = []
    ranks = set[int]()
    size = 0
    for index, found in enumerate(samples):
        rank = int.from_bytes(hashlib.sha256(sample_content(found.sample)).digest(), "big")
        if rank in ranks:
            continue
        ranks.add(rank)
        heapq.heappush(chosen, (-rank, index, found))
        size += _chars(found)
        while len(chosen) > count and size - _chars(chosen[0][2]) >= chars:
            highest, _, dropped = heapq.heappop(chosen)
            ranks.remove(-highest)
            size -= _chars(dropped)
    return [found for _, _, found in sorted(chosen, key=lambda entry: entry[1])]


def _chars(found: SplitSample) -> int:
    return len(found.sample.prompt) + len(found.sample.text)


def _in_pieces(held: Iterable[SplitSample]) -> Iterator[SplitSample]:
    for sample, _, is_first in held:
        for number, text in enumerate([sample.text] if sample.prompt else split_text(sample.text, PIECE_CHARS)):
            yield SplitSample(sample._replace(text=text), True, is_first and not number)


def _held(samples: SampleSource) -> Iterator[SplitSample]:
    """The held-out samples; of a streamed source only those in a part of it."""
    source = samples.source
    if not samples.is_shared and samples.rule().eval_shards is not None:
        yield from samples.rule().eval_samples()
    elif samples.is_shared or not source.streaming:
        searched = 0
        for found in read_split(samples) if isinstance(source, ConcatenatedSource) else samples.split():
            if found.is_held_out:
                yield found
            searched += _chars(found)
            if searched > SEARCHED_CHARS and found.is_held_out:
                return
    else:
        yield from _held_in_blocks(samples)


def _held_in_blocks(samples: SampleSource) -> list[SplitSample]:
    if (known := _held_of_pinned.get(repr(samples.source))) is not None:
        return known
    held: list[SplitSample] = []
    for block, share in islice(sample_blocks(samples.shards()), MOST_SEARCHED_BLOCKS):
        pieces = (piece for sample in block for piece in samples.rule().pieces(sample))
        held += [SplitSample(piece, True, True) for piece, is_held_out in pieces if is_held_out]
        if share >= SEARCHED_SHARE and sum(map(_chars, held)) >= FEWEST_HELD_CHARS:
            break
    if samples.source.commit:
        _held_of_pinned[repr(samples.source)] = held
    return held
