"""Reads the files that an owner adds to a shared text, and leaves out what the run already has.

People often add a file to which they have appended rows. Its old rows would be read twice, and its held-out rows would
be trained on, so that validation figures would not be comparable.
"""

import bisect
import hashlib
from array import array
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from swarm.data.base.sample import Sample
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import MAX_FILE_DIGESTS, SharedSource, TextChunk
from swarm.data.sources.chunk_writer import SampleSpool, file_digest, sample_content, shared_pieces
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.held_out_split import content_key, split_document
from swarm.errors import ConfigError

MIN_LINE_CHARS = 30
"""Shorter lines occur in unrelated texts by chance"""


@dataclass
class NewText:
    text: SharedSource | None = None
    """The new text, or None if nothing is new"""
    files: list[Shard] = field(default_factory=list)
    """Those that gave new samples"""
    known_files: int = 0
    known_samples: int = 0
    held_out_lines: int = 0
    """The number of rows whose prompt is held out, and lines of plain text that only the held-out text has"""


def write_new_text(
    folder: Path,
    shards: list[Shard],
    store: ChunkStore,
    *,
    source: str,
    key: str,
    held_out_percent: float = 0,
    factor: int = 1,
) -> NewText:
    """Write to `folder`, as chunks, the samples of `shards` that `store` does not have in this source. `key` seeds
    their order; `held_out_percent` and the chunks' `factor` are those of the source. Raises ConfigError, DiskFull."""
    known = _KnownText(store, source)
    found = NewText()
    digests = set()
    with SampleSpool(folder) as spool:
        for shard in shards:
            digest = file_digest(shard.samples())
            before = len(spool)
            if digest in known.files:
                found.known_files += 1
                continue
            samples = (sample for sample in shard.samples() if sample.text)
            for piece in (piece for sample in samples for piece in known.pieces_of(sample, held_out_percent)):
                if piece in known:
                    found.known_samples += 1
                    continue
                if piece.prompt and content_key(piece) in known.held_out_prompts:
                    found.held_out_lines += 1
                    continue
                lines = piece.text.splitlines(keepends=True)
                kept = [line for line in lines if piece.prompt or line.strip() not in known.held_out_lines]
                found.held_out_lines += len(lines) - len(kept)
                if kept:
                    spool.add(piece._replace(text="".join(kept)))
            if len(spool) > before:
                found.files.append(shard)
                digests.add(digest)
        if len(spool):
            files = sorted(digests)[:MAX_FILE_DIGESTS]
            found.text = SharedSource(train=spool.write_chunks(key, factor), samples=len(spool), files=files)
    return found


class _KnownText:
    """All samples of a source, in 8 bytes each."""

    def __init__(self, store: ChunkStore, source: str) -> None:
        first = store.manifest.sources[source]
        texts = [first, *store.additions.of_source(source)]
        self.files = {digest for text in texts for digest in text.files}
        held_out = list(_samples(store, [first.held_out] if first.held_out else []))
        self.held_out_lines = {line for sample in held_out for line in _long_lines(sample)}
        self.held_out_prompts = {content_key(sample) for sample in held_out if sample.prompt}
        hashes = array("Q", map(_hash, held_out))
        for sample in _samples(store, [chunk for text in texts for chunk in text.train]):
            hashes.append(_hash(sample))
            self.held_out_lines.difference_update(_long_lines(sample))
        np.frombuffer(hashes, np.uint64).sort()
        self._hashes = hashes

    def pieces_of(self, sample: Sample, held_out_percent: float) -> list[Sample]:
        """Its `shared_pieces`. Of a known document that was split for validation, those that the store has."""
        parts = split_document(sample, held_out_percent) if held_out_percent and not sample.prompt else []
        trained = [piece for part, is_held in parts if not is_held for piece in shared_pieces(part)]
        return trained if trained and all(piece in self for piece in trained) else shared_pieces(sample)

    def __contains__(self, sample: Sample) -> bool:
        index = bisect.bisect_left(self._hashes, value := _hash(sample))
        return index < len(self._hashes) and self._hashes[index] == value


def _samples(store: ChunkStore, chunks: list[TextChunk]) -> Iterator[Sample]:
    for chunk in chunks:
        samples = store.samples(chunk)
        if samples is None:
            raise ConfigError(
                "this machine does not have all of the run's shared text",
                why="new text is compared with it",
                do="start your peer while another one is online, and try again once it says that all text is here",
            )
        yield from samples


def _long_lines(sample: Sample) -> Iterator[str]:
    lines = () if sample.prompt else map(str.strip, sample.text.splitlines())
    return (line for line in lines if len(line) >= MIN_LINE_CHARS)


def _hash(sample: Sample) -> int:
    return int.from_bytes(hashlib.blake2b(sample_content(sample), digest_size=8).digest(), "little")
