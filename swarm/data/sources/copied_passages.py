"""Finds passages of the validation text inside training documents, as when valid.txt was cut from train.txt."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from itertools import groupby

SHORTEST_SENTENCE_CHARS = 30
SHORTEST_PASSAGE_CHARS = 200
"""Unrelated texts share shorter ones, such as the opening of a fairy tale."""
LONGEST_SENTENCE_CHARS = 1_000
_SENTENCE = re.compile(r"[^\r\n.!?\u3002]+[\r\n.!?\u3002]*|[\r\n.!?\u3002]+")
_BETWEEN_EQUAL_LETTERS = re.compile(r"(\w) (?=\1)")
"""Cuts text without punctuation at the same places, wherever a copy of it begins."""


class CopiedPassages:
    def __init__(self, validation: Iterable[str], warn: Callable[[str], None]) -> None:
        sentences = (sentence.strip() for text in validation for sentence in _sentences(text))
        self._known = {hash(sentence) for sentence in sentences if len(sentence) >= SHORTEST_SENTENCE_CHARS}
        self._trained: set[int] = set()
        self._warn = warn
        self._warned: set[str] = set()

    def split(self, text: str) -> list[tuple[str, bool]]:
        """The pieces of a training document, each with whether the validation text has it."""
        if not self._known:
            return [(text, False)]
        sentences = list(_sentences(text))
        if self._known.isdisjoint(map(hash, map(str.strip, sentences))):
            return [(text, False)]
        runs = [self._judge(list(run)) for _, run in groupby(sentences, key=self._is_new)]
        if 2 * len(self._trained) > len(self._known):
            self._warn_once("most sentences of the validation data are also in training text, so it scores too well")
        return [("".join(part for part, _ in run), is_copy) for is_copy, run in groupby(runs, key=lambda run: run[1])]

    def _is_new(self, sentence: str) -> bool:
        return len(sentence.strip()) >= SHORTEST_SENTENCE_CHARS and hash(sentence.strip()) not in self._known

    def _judge(self, run: list[str]) -> tuple[str, bool]:
        known = [sentence for sentence in map(str.strip, run) if hash(sentence) in self._known]
        is_copy = sum(map(len, known)) >= SHORTEST_PASSAGE_CHARS
        if is_copy:
            self._warn_once("left out passages of the training text that are also in the validation data")
        else:
            self._trained.update(map(hash, known))
        return "".join(run), is_copy

    def _warn_once(self, text: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            self._warn(text)


def _sentences(text: str) -> Iterator[str]:
    for sentence in _SENTENCE.findall(text):
        start = 0
        if len(sentence) > LONGEST_SENTENCE_CHARS:
            for cut in _BETWEEN_EQUAL_LETTERS.finditer(sentence):
                yield sentence[start : cut.end()]
                start = cut.end()
        yield sentence[start:]
