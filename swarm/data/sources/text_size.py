"""Estimates the size of a run's text."""

import heapq
import json
from array import array
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.base.spread_sample import spread_sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.block_layout import sample_source
from swarm.data.sources.shards import find_shards
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import start_ids, tokenise_texts

SAMPLE_CHARS = 1_000_000
"""So many characters from all over the text are tokenized. Their ratio of tokens to bytes is applied to the rest."""
EXCERPT_CHARS = 1_000
MEASURED_EXAMPLES = 32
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


def measure_text(
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    files: LocalFiles,
    *,
    with_hub: bool = False,
    on_sample: Callable[[Sample], None] | None = None,
) -> TextSize:
    """The size of all local sources of the run, or with `with_hub`, of its only source wherever that is. `on_sample` is
    called with each sample, for which all of a streamed local source is read.

    Raises ConfigError for text that cannot be read, and NetworkError."""
    sources = [source for source in run.named_sources().values() if with_hub or source.hub is None]
    count = 0.0
    total = 0.0
    longest = 0
    needs = array("Q")

    def read() -> Iterator[Sample]:
        nonlocal count, total, longest
        for source in sources:
            samples, share = typical_samples(source, files, reads_all_local=on_sample is not None)
            for sample in samples:
                if size := utf8_size(sample.prompt + sample.text):
                    if on_sample is not None:
                        on_sample(sample)
                    count += 1 / share
                    total += size / share
                    if sample.prompt or not source.documents:  # documents continue in further rows
                        longest = max(longest, size)
                        needs.append(_kept_together(sample, size) if source.format == "chat" else size)
                    yield from [sample] if sample.prompt else _excerpts(sample)

    excerpts = spread_sample(read(), SAMPLE_CHARS, size=_chars)
    documents = round(count)
    if run.objective.samples_answers:  # each prompt counts as one row
        return TextSize(documents, documents * run.train.sequence_length, run.train.sequence_length)
    markers = 1 + len(start_ids(tokenizer))
    measured = list(_tokenise(excerpts, tokenizer))
    ratio = sum(one.tokens for one in measured) / max(1, sum(one.size for one in measured))
    ratio += documents * markers / max(1, total)
    # A minority of examples, as in a second language, can have many more tokens per byte than the rest
    examples = [one for one in measured if one.excerpt.prompt]
    usual = _usual([_kept_together(one.excerpt, one.tokens + markers) for one in examples])
    longest = max([round(longest * ratio), *(one.tokens + markers for one in examples)])
    return TextSize(documents, round(total * ratio), longest, max(round(_usual(needs) * ratio), usual))


def measure_longest(source: SourceConfig, tokenizer: PreTrainedTokenizerBase, files: LocalFiles) -> int:
    """The most tokens among the examples with the most bytes, and among random ones. Raises ConfigError."""
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None

    def examples() -> Iterator[Sample]:
        return (sample for sample in typical_samples(source, files, reads_all_local=True)[0] if sample.prompt)

    chosen = heapq.nlargest(MEASURED_EXAMPLES, examples(), key=lambda one: utf8_size(one.prompt + one.text))
    if len(chosen) == MEASURED_EXAMPLES:
        chosen += spread_sample(examples(), RANDOM_EXAMPLES)
    longest = 0
    for sample in chosen:
        longest = max(longest, len(tokenise_texts([_written(sample, template)[:SAMPLE_CHARS]], tokenizer)[0]) + 1)
    return longest


def typical_samples(
    source: SourceConfig, files: LocalFiles, *, reads_all_local: bool = False
) -> tuple[Iterator[Sample], float]:
    """Samples, and their share of the source: all of it, unless it is large and streamed."""
    shards = find_shards(source, files=files)
    if not source.streaming or (source.hub is None and reads_all_local):
        return (sample for shard in shards for sample in shard.samples()), 1.0
    samples, share = sample_source(shards)
    return iter(samples), share


def _usual(lengths: Sequence[int]) -> int:
    return int(np.quantile(lengths or [0], USUAL_SHARE, method="higher"))


def _kept_together(sample: Sample, length: int) -> int:
    return length * MESSAGES_KEPT_TOGETHER // max(MESSAGES_KEPT_TOGETHER, sample.text.count('"role": '))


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
    """In its first `size` bytes, without the tokens that start and end a text."""


def _tokenise(excerpts: list[Sample], tokenizer: PreTrainedTokenizerBase) -> Iterator[_Measured]:
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None
    start = str(tokenizer.bos_token) if start_ids(tokenizer) else ""
    for excerpt in excerpts:
        written = _written(excerpt, template)
        measured = written[:SAMPLE_CHARS]
        size = utf8_size(excerpt.prompt + excerpt.text) * len(measured) // max(1, len(written))
        yield _Measured(excerpt, size, len(tokenise_texts([measured.removeprefix(start)], tokenizer, starts=False)[0]))


def _written(sample: Sample, template: ChatTemplate | None) -> str:
    return _written_chat(sample.text, template) if sample.kind == "chat" else sample.prompt + sample.text


def _written_chat(text: str, template: ChatTemplate | None) -> str:
    """The rendered chat, or the input unchanged if it is empty or the template refuses it."""
    try:
        chat = json.loads(text)
        rejected = chat.get("rejected")  # it shares the prompt
        if "completion" in chat:
            return str(chat["prompt"] + chat["completion"] + (rejected["completion"] if rejected else ""))
        written = text if template is None else "".join(part.text for part in template.write(chat))
        return written + (str(rejected["messages"][-1]["content"]) if rejected else "")
    except ValueError, KeyError, TemplateError:
        return text
