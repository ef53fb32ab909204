"""Estimates the size of a run's text."""

from __future__ import annotations

import heapq
import json
from array import array
from collections.abc import Callable, Iterator
from itertools import islice
from typing import NamedTuple

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.base.spread_sample import spread_sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.block_layout import sample_blocks
from swarm.data.sources.shards import find_shards, is_read_in_blocks
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import start_ids, tokenise_texts

SAMPLE_CHARS = 1_000_000
"""So many characters from all over the text are tokenized. Their ratio of tokens to bytes is applied to the rest."""
EXCERPT_CHARS = 1_000
MEASURED_BLOCKS = 4
MEASURED_EXAMPLES = 32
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
    on_sample: Callable[[Sample], None] = lambda sample: None,
) -> TextSize:
    """The size of all local sources of the run, or with `with_hub`, of its only source wherever that is. `on_sample` is
    called with each sample.

    Raises ConfigError for text that cannot be read, and NetworkError."""
    share = 1.0
    longest = 0
    lengths = array("Q")
    needs = array("Q")

    def read() -> Iterator[Sample]:
        nonlocal share, longest
        for source in run.named_sources().values():
            if source.hub is not None and not with_hub:
                continue
            samples, share = typical_samples(source, files)
            for sample in samples:
                if size := utf8_size(sample.prompt + sample.text):
                    messages = sample.text.count('"role": ') if source.format == "chat" else 1
                    on_sample(sample)
                    lengths.append(size)
                    if sample.prompt or not source.documents:  # documents continue in further rows
                        longest = max(longest, size)
                        needs.append(size * MESSAGES_KEPT_TOGETHER // max(MESSAGES_KEPT_TOGETHER, messages))
                    yield from _excerpts(sample)

    excerpts = spread_sample(read(), SAMPLE_CHARS, size=lambda excerpt: len(excerpt.text))
    documents = round(len(lengths) / share)
    if run.objective.samples_answers:  # each prompt counts as one row
        return TextSize(documents, documents * run.train.sequence_length, run.train.sequence_length)
    total = sum(lengths) / share
    markers = documents * (1 + len(start_ids(tokenizer)))
    ratio = _tokens_per_byte(excerpts, tokenizer) + markers / max(1, total)
    sizes = total, longest, np.quantile(needs or [0], USUAL_SHARE, method="higher")
    return TextSize(documents, *(round(float(size) * ratio) for size in sizes))


def measure_longest(source: SourceConfig, tokenizer: PreTrainedTokenizerBase, files: LocalFiles) -> int:
    """The most tokens among the examples with the most bytes. Raises ConfigError."""
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None
    examples = (sample for sample in typical_samples(source, files)[0] if sample.prompt)
    longest = 0
    for sample in heapq.nlargest(MEASURED_EXAMPLES, examples, key=lambda one: utf8_size(one.prompt + one.text)):
        text = _written_chat(sample.text, template) if sample.kind == "chat" else sample.prompt + sample.text
        longest = max(longest, len(tokenise_texts([text[:SAMPLE_CHARS]], tokenizer)[0]) + 1)
    return longest


def typical_samples(source: SourceConfig, files: LocalFiles) -> tuple[Iterator[Sample], float]:
    """Samples, and their share of the source: all of it, unless it is streamed from the hub."""
    shards = find_shards(source, files=files)
    if source.hub is None or not is_read_in_blocks(source):
        return (sample for shard in shards for sample in shard.samples()), 1.0
    blocks = list(islice(sample_blocks(shards), MEASURED_BLOCKS))
    return (sample for samples, _ in blocks for sample in samples), blocks[-1][1] or 1.0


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


def _tokens_per_byte(excerpts: list[Sample], tokenizer: PreTrainedTokenizerBase) -> float:
    """Without the tokens that start and end a text."""
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None
    start = str(tokenizer.bos_token) if start_ids(tokenizer) else ""
    size = tokens = 0
    for excerpt in excerpts:
        written = _written_chat(excerpt.text, template) if excerpt.kind == "chat" else excerpt.text
        measured = written[:SAMPLE_CHARS]
        size += utf8_size(excerpt.prompt + excerpt.text) * len(measured) // max(1, len(written))
        tokens += len(tokenise_texts([measured.removeprefix(start)], tokenizer, starts=False)[0])
    return tokens / max(1, size)


def _written_chat(text: str, template: ChatTemplate | None) -> str:
    """The rendered chat, or the input unchanged if it is empty or the template refuses it."""
    try:
        chat = json.loads(text)
        rejected = chat.get("rejected")  # it shares the prompt
        if "completion" in chat:
            return str(chat["prompt"] + chat["completion"] + (rejected["completion"] if rejected else ""))
        written = text if template is None else "".join(part.text for part in template.write(chat))
        return written + (str(rejected["messages"][-1]["content"]) if rejected else "")
    except (ValueError, KeyError, TemplateError):
        return text
