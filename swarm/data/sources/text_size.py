"""Estimates the size of a run's local text."""

from __future__ import annotations

import json
from array import array
from typing import NamedTuple

import numpy as np
from jinja2 import TemplateError
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.sources.shards import find_shards
from swarm.data.text.chat_template import ChatTemplate
from swarm.data.text.tokenizer import tokenise_texts

SAMPLE_CHARS = 1_000_000
"""Number of characters that are tokenised. Their ratio of tokens to characters is applied to the rest."""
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


def measure_text(run: RunConfig, tokenizer: PreTrainedTokenizerBase, files: LocalFiles) -> TextSize:
    """The size of all local sources of the run. Raises ConfigError for text that cannot be read."""
    sample_chars = sample_tokens = 0
    lengths, needs = array("Q"), array("Q")
    template = ChatTemplate(tokenizer) if tokenizer.chat_template else None
    for source in run.named_sources().values():
        if source.hub is not None:
            continue
        for shard in find_shards(source, files=files):
            for sample in shard.samples():
                text = sample.prompt + sample.text
                if text:
                    messages = text.count('"role": ') if sample.kind == "chat" and source.format == "chat" else 1
                    lengths.append(len(text))
                    needs.append(len(text) * MESSAGES_KEPT_TOGETHER // max(MESSAGES_KEPT_TOGETHER, messages))
                if sample_chars < SAMPLE_CHARS:
                    part = text if sample.kind == "chat" else text[:SAMPLE_CHARS]
                    written = _written_chat(sample.text, template) if sample.kind == "chat" else part
                    measured = written[:SAMPLE_CHARS]
                    sample_chars += len(part) * len(measured) // max(1, len(written))
                    sample_tokens += len(tokenise_texts([measured], tokenizer)[0]) + 1  # and the end of the text
    documents = len(lengths)
    if run.objective.samples_answers:  # each prompt counts as one row
        return TextSize(documents, documents * run.train.sequence_length, run.train.sequence_length)
    tokens_per_char = sample_tokens / max(1, sample_chars)
    chars = sum(lengths), max(lengths, default=0), np.quantile(needs or [0], USUAL_SHARE, method="higher")
    return TextSize(documents, *(round(float(count) * tokens_per_char) for count in chars))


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
