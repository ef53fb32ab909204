"""Builds the rows of one chunk of shared text for one epoch.

The rows depend only on the run, the epoch and the chunk, so all peers build the same ones and can divide them. Each
epoch shuffles and packs the samples anew.
"""

from __future__ import annotations

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence

import numpy as np
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.few_shot import group_samples
from swarm.data.examples.row_packing import PackedRow
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import SharedSource, TextChunk
from swarm.data.stream.concatenated_stream import tokenise_parts
from swarm.data.stream.row_source import make_read_settings, pack_rows
from swarm.data.text.special_tokens import SpecialTokens

CACHED_CHUNKS = 3


def part_name(source: str, part: SharedSource | None) -> str:
    """The same at all peers; the source's own name for its first text."""
    return source if part is None else f"{source}+{part.train[0].digest[:8]}"


class ChunkRows:
    """The rows of one source, or of a part that was added to it, in one phase. Safe from any thread, and simulated
    peers can share one."""

    def __init__(
        self, run: RunConfig, store: ChunkStore, tokenizer: PreTrainedTokenizerBase, special: SpecialTokens, *,
        name: str, phase: int, part: SharedSource | None = None, warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """`part`: text that was added to the source; by default its first text. Raises ConfigError for an objective
        that the run's sequence length or vocabulary does not allow."""
        source, self._length = run.named_sources()[name], run.train.sequence_length
        self.name, self.store = part_name(name, part), store
        self.chunks = (part or store.manifest.sources[name]).train
        self._tokenizer, self._pad, self._is_packed = tokenizer, special.end, run.is_mixture
        self._key, self._settings = f"{run.seed}/shared/{name}/{phase}", make_read_settings(run, source, tokenizer)
        self._examples = make_example_maker(
            source.format, run.all_phases()[phase].objective, tokenizer, special, length=self._length, warn=warn,
            train_on_inputs=source.train_on_inputs,
        )
        self._order: tuple[int, list[TextChunk]] = -1, []
        self._cache: OrderedDict[tuple[int, str], list[PackedRow]] = OrderedDict()
        self._making = threading.Lock()

    def order(self, pass_number: int) -> Sequence[TextChunk]:
        """The chunks in the order of this pass."""
        number, order = self._order
        if number != pass_number:
            order = [self.chunks[index] for index in seeded_rng(self._key, pass_number).permutation(len(self.chunks))]
            self._order = pass_number, order
        return order

    def rows(self, pass_number: int, chunk: TextChunk) -> list[PackedRow] | None:
        """None if the chunk is not on this machine. Raises ConfigError for samples that cannot be trained on."""
        key = pass_number, chunk.digest
        with self._making:
            if key not in self._cache:
                samples = self.store.samples(chunk)
                if samples is None:
                    return None
                for other_pass in [cached for cached in self._cache if cached[1] == chunk.digest]:
                    del self._cache[other_pass]  # or a short text would be in memory several times
                rng = seeded_rng(self._key, *key)
                rows = self._packed(samples, rng) if self._is_packed else self._windows(samples, rng)
                self._cache[key] = [rows[index] for index in rng.permutation(len(rows))]
                if len(self._cache) > CACHED_CHUNKS:
                    self._cache.popitem(last=False)
            self._cache.move_to_end(key)
            return self._cache[key]

    def _packed(self, samples: list[Sample], rng: np.random.RandomState) -> list[PackedRow]:
        groups = group_samples(samples, rng, shots=self._settings.shots, room_chars=self._settings.room_chars)
        return pack_rows(self._examples.make(groups, rng), length=self._length, pad=self._pad)

    def _windows(self, samples: list[Sample], rng: np.random.RandomState) -> list[PackedRow]:
        """Concatenate the documents into a ring and cut it from a random offset, so that no token is dropped."""
        parts = ((samples[index].text, True) for index in rng.permutation(len(samples)))
        tokens = np.concatenate(list(tokenise_parts(parts, self._tokenizer))).astype(np.int32)
        shape = -(-len(tokens) // self._length), self._length
        windows = np.resize(np.roll(tokens, rng.randint(len(tokens))), shape)
        whole = ((0, self._length),)
        return [PackedRow(window, whole) for window in windows]
