"""Removes the middle of a text that is far too long for a row, before it is tokenized. A tokenizer needs over 100 bytes
of memory for each byte of text, while a row keeps only the first or last tokens."""

from collections.abc import Iterable
from itertools import pairwise
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.data.base.sample import utf8_size
from swarm.data.templates.thought_tags import THINK
from swarm.data.text.chat_template import ChatText
from swarm.data.text.tokenizer import tokenize_texts

LONGEST_ROW = 32_768
"""In tokens, unless the run asks for more."""
UNCUT_BYTES_PER_TOKEN = 8
"""A text with fewer bytes for each token of a row is tokenized whole."""
MARGIN_TOKENS = 64
"""The tokens near a cut differ from those of the whole text."""


class TextCutter:
    """Keeps so much of both ends of a text that its first and last `length` tokens stay the same."""

    def __init__(self, tokenizer: PreTrainedTokenizerBase, length: int) -> None:
        self._tokenizer = tokenizer
        self._tokens = length + MARGIN_TOKENS

    def is_far_too_long(self, text: str) -> bool:
        return bool(self._middle(text))

    def cut(self, text: str) -> str:
        middle = self._middle(text)
        return text[: middle.start] + text[middle.stop :]

    def cut_all(self, value: Any) -> Any:
        """Cut each text inside a chat. A thought and the answer after it are two texts."""
        if isinstance(value, str):
            return THINK.end.join(map(self.cut, value.split(THINK.end)))
        if isinstance(value, dict):
            return {key: self.cut_all(item) for key, item in value.items()}
        return [self.cut_all(item) for item in value] if isinstance(value, list) else value

    def cut_around(self, written: ChatText, places: Iterable[int]) -> ChatText:
        """Cut the parts between these characters separately."""
        text, answers = written
        for start, end in reversed(list(pairwise(sorted({0, *places, len(text)})))):
            if middle := self._middle(text[start:end]):
                removed = range(start + middle.start, start + middle.stop)
                text = text[: removed.start] + text[removed.stop :]
                answers = tuple((_moved(first, removed), _moved(last, removed)) for first, last in answers)
        return ChatText(text, answers)

    def _middle(self, text: str) -> range:
        half = self._tokens
        most_bytes = UNCUT_BYTES_PER_TOKEN * self._tokens
        if utf8_size(text[: most_bytes + 1]) <= most_bytes:
            return range(0)
        while 2 * half < len(text):
            if min(map(len, tokenize_texts([text[:half], text[-half:]], self._tokenizer))) >= self._tokens:
                return range(half, len(text) - half)
            half *= 2
        return range(0)


def _moved(position: int, removed: range) -> int:
    return min(position, max(removed.start, position - len(removed)))
