"""Finds what a shared text has, but its files no longer have.

Rows with a prompt are compared whole. Documents are compared by their lines and sentences, because the shared text has
them in pieces, and because text may have been inserted anywhere.
"""

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import NamedTuple

import numpy as np

from swarm.data.base.sample import Sample
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.passages import LONG_SENTENCE_CHARS, SHORTEST_CUT_CHARS, begins_one, passages_of
from swarm.errors import ConfigError

MAX_LISTED = 1_000_000
"""The comparison ends once this many passages are missing"""
SORTED_AT_ONCE = 500_000


class Missing(NamedTuple):
    passages: set[str]
    """Rows, lines and sentences"""
    share: float
    """Their share of all that were compared"""


class PresentText:
    """The text of some files, in 8 bytes for each passage. What cannot be read counts as missing."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._shards = shards
        self._hashes = np.fromiter((hash(one) for sample in self._samples() for one in passages_of(sample)), np.int64)
        self._hashes.sort()

    def missing(self, shared: Iterable[Sample]) -> Missing:
        whole = set[str]()
        at_edges = set[str]()
        count = 0
        for sample in shared:
            passages = passages_of(sample)
            count += len(passages)
            for index, passage in enumerate(passages):
                if not self._has(passage):
                    may_be_cut = not sample.prompt and index in (0, len(passages) - 1)
                    (at_edges if may_be_cut else whole).add(passage)
            if len(whole) + len(at_edges) > MAX_LISTED:
                break
        missing = whole | self._without_cut_sentences(at_edges)
        return Missing(missing, len(missing) / max(1, count))

    def _has(self, passage: str) -> bool:
        index = self._hashes.searchsorted(value := hash(passage))
        return bool(index < len(self._hashes) and self._hashes[index] == value)

    def _without_cut_sentences(self, passages: set[str]) -> set[str]:
        """A piece begins with the end of a sentence, and ends with the beginning of one."""
        documents = (one for one in self._samples() if not one.prompt and len(one.text) >= SHORTEST_CUT_CHARS)
        sentences = (sentence for document in documents for sentence in passages_of(document))
        while passages and (batch := sorted(islice(sentences, SORTED_AT_ONCE))):
            backwards = sorted(sentence[::-1] for sentence in batch)
            long = "\n".join(sentence for sentence in batch if len(sentence) > LONG_SENTENCE_CHARS)
            passages = {one for one in passages if not (begins_one(one, batch) or begins_one(one[::-1], backwards))}
            passages = {one for one in passages if len(one) < SHORTEST_CUT_CHARS or one not in long}
        return passages

    def _samples(self) -> Iterator[Sample]:
        for shard in self._shards:
            with contextlib.suppress(ConfigError, OSError):
                yield from shard.samples()
