"""Estimates the size of a run's text, without what is too long to be trained."""

import json
import math
import os
import statistics
from array import array
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.spread_sample import spread_sample
from swarm.data.examples.long_texts import LONGEST_ROW
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.block_layout import sample_source
from swarm.data.sources.shards import find_shards
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.messages import REASONING
from swarm.data.text.tokenizer import start_ids, tokenize_texts
from swarm.model.architecture import architecture, max_positions

SAMPLE_CHARS = 1_000_000
"""This many characters from all over the text are tokenized. Their ratio of tokens to bytes is applied to the rest."""
MEASURED_FILES = 20_000
"""The size of the sample of small files of one type. Opening such a file takes longer than reading it."""
SMALL_FILE_BYTES = 2**13
EXCERPT_CHARS = 1_000
EXAMPLE_CHARS = 2**15
"""Only this much of a longer example is tokenized."""
OVERSIZE_BYTES_PER_TOKEN = 8
"""An example with more bytes for each token of a row could outweigh a sample, so it is counted by itself."""
SIZE_STEP = 1.05
"""The search for the longest example tokenizes one for each such step of their sizes."""
RANDOM_EXAMPLES = 256
USUAL_SHARE = 0.99
MESSAGES_KEPT_TOGETHER = 32
"""A chat with more messages can be divided between its turns, and needs no row for all of them."""


class TextSize(NamedTuple):
    documents: int
    """Number of documents or task examples."""
    tokens: int
    longest: int
    """Length of the longest text in tokens."""
    usual_longest: int = 0
    """The same without the longest hundredth of the texts, and with `MESSAGES_KEPT_TOGETHER` of a longer chat."""
    too_long: float = 0.0
    """Share of the texts of which nothing is trained, because their prompt does not fit into a row."""
    refused: float = 0.0
    """Share of the texts that the chat template refuses."""


def longest_possible_row(run: RunConfig) -> int:
    """The most tokens that an example can keep, as far as the model has positions for them."""
    return min(max_positions(architecture(run)) or LONGEST_ROW, LONGEST_ROW)


def measure_text(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    files: LocalFiles,
    *,
    with_hub: bool = False,
    on_sample: Callable[[Sample], None] | None = None,
    longest_row: int = 0,
) -> TextSize:
    """The size of all local sources of the run, or with `with_hub`, of its only source wherever that is. `on_sample` is
    called with each sample, for which all of a streamed local source is read. `longest_row`: the tokens that an example
    can keep, if that is fewer than the model allows.

    Raises ConfigError for text that cannot be read, and NetworkError."""
    sources = [source for source in run.named_sources().values() if with_hub or source.hub is None]
    has_examples = any(source.format != "text" for source in sources)
    limit = longest_row or (max(longest_possible_row(run), run.train.sequence_length) if has_examples else LONGEST_ROW)
    cut_prompts = any(source.cut_prompts or source.fill_rows for source in sources)
    count = 0.0
    total = 0.0
    longest = 0
    needs = array("Q")
    oversize: list[_Oversize] = []

    def is_oversize(sample: Sample) -> bool:
        return bool(sample.prompt) and _size(sample) > OVERSIZE_BYTES_PER_TOKEN * limit

    def read() -> Iterator[Sample]:
        nonlocal count, total, longest
        for source in sources:
            for sample, weight in _weighted_samples(source, files, reads_all_local=on_sample is not None):
                if size := _size(sample):
                    if on_sample is not None:
                        on_sample(sample)
                    count += weight
                    if is_oversize(sample):
                        oversize.append(_Oversize(_turns(sample), size, weight))
                    else:
                        total += size * weight
                    if sample.prompt or not source.documents:  # documents continue in further rows
                        longest = max(longest, size)
                        needs.append(_kept_together(sample, size) if source.format == "chat" else size)
                    yield from [sample] if sample.prompt else _excerpts(sample)

    excerpts = spread_sample(read(), SAMPLE_CHARS, size=lambda sample: min(_chars(sample), EXAMPLE_CHARS))
    documents = round(count)
    if run.objective.samples_answers:  # each prompt counts as one row
        return TextSize(documents, documents * run.train.sequence_length, run.train.sequence_length)
    markers = 1 + len(start_ids(tokenizer))
    measured = list(_tokenize(excerpts, tokenizer))
    ordinary = [one for one in measured if not is_oversize(one.excerpt)]
    num_ordinary = count - sum(one.weight for one in oversize)
    large = [one for one in measured if is_oversize(one.excerpt)]
    tokens, too_long = _count_oversize(oversize, large or measured, limit, cut_prompts)
    shares = [_fit(one, limit, cut_prompts).share for one in ordinary]
    kept = [one._replace(tokens=round(one.tokens * share)) for one, share in zip(ordinary, shares, strict=True)]
    weight = num_ordinary / max(1, len(ordinary))  # of one measured text
    left_out = weight * shares.count(0)
    refused = weight * sum(not one.tokens for one in ordinary)
    tokens += total * _tokens_per_byte(kept or measured) + (num_ordinary - left_out - refused) * markers
    ratio = _tokens_per_byte(ordinary or measured) + num_ordinary * markers / max(1, total)
    # A minority of examples, as in a second language, can have many more tokens per byte than the rest
    examples = [one for one in measured if one.excerpt.prompt]
    usual = _usual([_kept_together(one.excerpt, one.tokens + markers) for one in examples])
    return TextSize(
        documents,
        round(tokens),
        max([round(longest * ratio), *(one.tokens + markers for one in examples)]),
        max(round(_usual(needs) * ratio), usual),
        (too_long + left_out) / max(1, count),
        refused / max(1, count),
    )


def measure_longest(source: SourceConfig, tokenizer: PreTrainedTokenizerBase, files: LocalFiles, limit: int) -> int:
    """The tokens of the longest example, or part of one, that rows of `limit` tokens keep. Only examples of different
    sizes and random ones are tokenized. Raises ConfigError and NetworkError."""
    by_size: dict[int, Sample] = {}

    def examples() -> Iterator[Sample]:
        for sample in typical_samples(source, files)[0]:
            if sample.prompt and sample.text:
                step = int(math.log(min(_size(sample), 2 * OVERSIZE_BYTES_PER_TOKEN * limit), SIZE_STEP))
                by_size[step] = max(by_size.get(step, sample), sample, key=_size)
                yield sample

    drawn = spread_sample(examples(), RANDOM_EXAMPLES * EXCERPT_CHARS, size=lambda one: max(_chars(one), EXCERPT_CHARS))
    markers = 1 + len(start_ids(tokenizer))
    measured = _tokenize(list({*drawn, *by_size.values()}), tokenizer)
    return min(limit, max((_fit(one, limit, source.cut_prompts).longest for one in measured), default=0) + markers)


def typical_samples(source: SourceConfig, files: LocalFiles) -> tuple[Iterator[Sample], float]:
    """Samples, and their share of the source: all of it, unless it is large and streamed."""
    shards = find_shards(source, files=files)
    if not source.streaming:
        return (sample for shard in shards for sample in shard.samples()), 1.0
    samples, share = sample_source(shards)
    return iter(samples), share


def _weighted_samples(
    source: SourceConfig, files: LocalFiles, *, reads_all_local: bool
) -> Iterator[tuple[Sample, float]]:
    """Samples, each with the number of samples that it stands for."""
    reads_all = reads_all_local and source.hub is None
    if source.streaming and not reads_all:
        samples, share = typical_samples(source, files)
        yield from ((sample, 1 / share) for sample in samples)
        return
    shards = find_shards(source, files=files)
    # Each type is drawn from separately, so that a few texts among many pictures are all read
    types = [os.path.splitext(shard.name)[1] if shard.size <= SMALL_FILE_BYTES else None for shard in shards]
    counts = Counter(types)
    rng = seeded_rng("measured files")
    for shard, kind in zip(shards, types, strict=True):
        weight = 1.0 if reads_all or kind is None else max(1.0, counts[kind] / MEASURED_FILES)
        if rng.rand() * weight < 1:
            yield from ((sample, weight) for sample in shard.samples())


def _usual(lengths: Sequence[int]) -> int:
    return int(np.quantile(lengths or [0], USUAL_SHARE, method="higher"))


def _kept_together(sample: Sample, length: int) -> int:
    return length * MESSAGES_KEPT_TOGETHER // max(MESSAGES_KEPT_TOGETHER, sample.text.count('"role": '))


def _size(sample: Sample) -> int:
    return utf8_size(sample.prompt) + utf8_size(sample.text)


def _chars(sample: Sample) -> int:
    return len(sample.text) + (len(sample.prompt) if sample.kind == "task" else 0)


def _excerpts(sample: Sample) -> Iterator[Sample]:
    """Short parts, cut between words, so that no document fills the sample alone. A chat can only be rendered whole."""
    if sample.kind == "chat":
        yield sample
        return
    text = sample.prompt + sample.text
    start = 0
    while start < len(text):
        end = start + EXCERPT_CHARS
        end = max(end, text.find(" ", end, end + EXCERPT_CHARS))
        yield Sample(sample.name, text[start:end])
        start = end


class _Measured(NamedTuple):
    excerpt: Sample
    size: int
    tokens: int
    """The tokens without those that start and end a text, or 0 for a chat that the template refuses."""
    density: float
    """Tokens per character."""
    longest: int
    """Tokens of its longest text. There are several if the template writes earlier turns again for each answer."""


class _Fit(NamedTuple):
    """What rows keep of an example."""

    share: float
    longest: int


class _TurnSize(NamedTuple):
    """Characters of a question and its answer."""

    prompt: int
    answer: int


class _Oversize(NamedTuple):
    turns: list[_TurnSize]
    size: int
    weight: float
    """The number of examples that it stands for."""


def _count_oversize(
    oversize: Sequence[_Oversize], measured: Sequence[_Measured], limit: int, cut_prompts: bool
) -> tuple[float, float]:
    """(tokens that remain, examples of which none do). `measured` has the ratio of tokens to bytes."""
    density = statistics.fmean([one.density for one in measured] or [0])
    kept_bytes = left_out = 0.0
    for turns, size, weight in oversize:
        share = _fit_turns(turns, density, limit, cut_prompts).share
        kept_bytes += weight * share * size
        left_out += weight * (share == 0)
    return kept_bytes * _tokens_per_byte(measured), left_out


def _tokenize(excerpts: list[Sample], tokenizer: PreTrainedTokenizerBase) -> Iterator[_Measured]:
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None
    start = str(tokenizer.bos_token) if start_ids(tokenizer) else ""
    parts, lengths = [], []
    for excerpt in excerpts:
        texts = [text.removeprefix(start) for text in _written(excerpt, template)]
        parts.append("".join(text[:EXAMPLE_CHARS] for text in texts)[:EXAMPLE_CHARS])
        lengths.append([*map(len, texts)] or [0])
    tokenized = tokenize_texts(parts, tokenizer, starts=False)
    for excerpt, part, ids, chars in zip(excerpts, parts, tokenized, lengths, strict=True):
        density = len(ids) / max(1, len(part))
        yield _Measured(excerpt, _size(excerpt), round(density * sum(chars)), density, round(density * max(chars)))


def _tokens_per_byte(measured: Sequence[_Measured]) -> float:
    return sum(one.tokens for one in measured) / max(1, sum(one.size for one in measured))


def _fit(one: _Measured, limit: int, cut_prompts: bool) -> _Fit:
    if one.longest <= limit or not one.excerpt.prompt:
        return _Fit(1.0, one.longest)
    return _fit_turns(_turns(one.excerpt), one.density, limit, cut_prompts)


def _fit_turns(turns: Sequence[_TurnSize], density: float, limit: int, cut_prompts: bool) -> _Fit:
    """For an example that is longer than a row, by the rules of chat_examples.py."""
    room = limit / max(density, 1e-9)
    kept = [0.0]
    for prompt, answer in turns:
        if not prompt:  # it continues in further rows
            return _Fit(1.0, 0)
        if prompt + answer <= room or cut_prompts or prompt <= room / 2:
            kept.append(min(prompt + answer, room))
    return _Fit(sum(kept) / max(1, sum(map(sum, turns))), round(density * max(kept)))


def _turns(sample: Sample) -> list[_TurnSize]:
    if sample.kind != "chat":
        return [_TurnSize(len(sample.prompt), len(sample.text))]
    chat = json.loads(sample.text)
    if "completion" in chat:
        given = chat["learnt"][0][0] + 1 if "learnt" in chat else len(chat["prompt"])
        return [_TurnSize(given, len(chat["prompt"]) + len(chat["completion"]) - given)]
    turns, asked = [], 1
    for message in chat["messages"]:
        if message["role"] == "assistant":
            turns.append(_TurnSize(asked, len(message["content"]) + len(message.get(REASONING, ""))))
            asked = 1
        else:
            asked += len(message["content"])
    return turns


def _written(sample: Sample, template: ChatTemplate | None) -> list[str]:
    """The texts that are trained of a sample; none if the template refuses it."""
    if sample.kind != "chat":
        return [sample.prompt + sample.text]
    try:
        chat = json.loads(sample.text)
        rejected = chat.get("rejected")  # it shares the prompt
        if "completion" in chat:
            return [chat["prompt"] + chat["completion"] + (rejected["completion"] if rejected else "")]
        texts = [sample.text] if template is None else [part.text for part in template.write(chat)]
        return ["".join(texts) + rejected["messages"][-1]["content"]] if rejected else texts
    except TemplateError:
        return []
    except ValueError, KeyError:
        return [sample.text]
