"""Reads the files of a run and writes their samples as the chunks of a shared text.

Samples are shuffled over all chunks, so that each chunk is a fair sample even of a sorted file. They wait in a
temporary file meanwhile, and memory holds 12 bytes for each. The same files and run give the same chunks.
"""

import hashlib
import math
import tempfile
from array import array
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import IO

from swarm.config import RunConfig
from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng, shuffled_numbers
from swarm.data.base.text_stream import empty_source
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_documents import split_text
from swarm.data.shared.chunk_store import (
    MANIFEST_FILE,
    ChunkStore,
    encode_sample,
    no_room_for_text,
    write_chunk,
    write_private,
)
from swarm.data.shared.manifest import (
    MAX_CHUNK_BYTES,
    MAX_CHUNKS,
    MAX_FILE_DIGESTS,
    SharedSource,
    TextChunk,
    TextManifest,
    file_sources,
)
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.held_out_split import HeldOutRule, content_key, split_samples
from swarm.data.sources.late_exclusions import LateExclusions
from swarm.data.sources.shards import find_shards, has_rows
from swarm.errors import ConfigError
from swarm.host.files import read_at
from swarm.units import format_bytes, printable

TEXT_CHUNK_BYTES = 2**19
"""This is less than a second's work for a tokenizer, and about two seconds on a line of 1 Mbit/s"""
LONG_RUN_CHUNK_FACTOR = 8
"""A peer shuffles one chunk at a time. At the learning rate of a long run, a hundred documents are too few for that:
the model drifts towards their topics"""
HELD_OUT_BYTES = 2**20
"""Cap on a source's held-out text. A larger part is sampled, and its rest is neither shared nor trained on"""
PIECE_CHARS = 2**16
"""Longer documents are cut, so that they are spread over the chunks"""
TASK_BUNDLE = 64
"""Number of consecutive samples that stay in one chunk with `fill_rows`, since a row is filled from a single chunk"""


def chunk_factor(run: RunConfig, source: str) -> int:
    """The size of a source's chunks, as a multiple of the usual one."""
    if run.named_sources()[source].fill_rows:
        return LONG_RUN_CHUNK_FACTOR
    is_plain_text = run.named_sources()[source].format == "text"
    return LONG_RUN_CHUNK_FACTOR if run.averaging.method.is_long and is_plain_text else 1


def write_shared_text(
    run: RunConfig,
    folder: Path,
    *,
    files: LocalFiles | None = None,
    warn: Callable[[str], None] = lambda text: None,
    on_file: Callable[[str], None] = lambda name: None,
) -> str:
    """Write the run's files to `folder` as chunks, and return the run's `text_digest`. `on_file` gets the name of each
    file that has given any text. Raises ConfigError and DiskFull."""
    sources = {}
    for name, source in file_sources(run).items():
        shards = find_shards(source, files=files, warn=warn)
        rule = HeldOutRule.of(source, files=files, warn=warn)
        key = f"{run.seed}/{name}"
        found = _write_source(
            folder,
            shards,
            rule,
            key=key,
            factor=chunk_factor(run, name),
            bundles=source.fill_rows,
            on_file=on_file,
            warn=warn,
        )
        if found is None:
            raise empty_source(name, has_rows=has_rows(shards))
        sources[name] = found
    return _write_manifest(folder, TextManifest(sources=sources))


def write_own_text(run: RunConfig, folder: Path, shards: dict[str, list[Shard]], shared: ChunkStore) -> str:
    """Write the chunks of the text that a peer adds to a shared one, by source. Copies of shared files and of held-out
    prompts are left out, since training on those would spoil the measurements of all peers."""
    sources = {}
    for name, found in shards.items():
        known = {content_key(sample) for sample in shared.held_out(name) or []}
        copies = set(shared.manifest.sources[name].files)
        new = [shard.samples for shard in found if file_digest(shard.samples()) not in copies]
        key = f"{run.seed}/{name}"
        source = run.named_sources()[name]
        # a run that ignores the splits inside of texts has trained on all that its members added
        eval_shards: list[Shard] | None = [] if "inner_splits" in source.ignored_marks else None
        by_size = source.held_out_by == "size"
        rule = HeldOutRule(source.held_out_percent, eval_shards=eval_shards, by_size=by_size, is_mixed=source.documents)
        exclusions = LateExclusions(source, found)
        with SampleSpool(folder) as train, SampleSpool(folder) as held_out:
            for sample, is_held_out, _ in split_samples([partial(_without, known, read) for read in new], rule):
                if is_held_out:
                    held_out.add(sample)
                elif (remainder := exclusions.remainder(sample)).text:
                    train.add(remainder)
            if len(train):
                chunks = train.write_chunks(key, chunk_factor(run, name), bundles=source.fill_rows)
                sources[name] = SharedSource(train=chunks, held_out=held_out.write_sample(key), samples=len(train))
    return _write_manifest(folder, TextManifest(sources=sources))


def _without(known: set[bytes], read: Callable[[], Iterator[Sample]]) -> Iterator[Sample]:
    return (sample for sample in read() if sample.text and content_key(sample) not in known)


def _write_source(
    folder: Path,
    shards: list[Shard],
    rule: HeldOutRule,
    *,
    key: str,
    factor: int,
    bundles: bool,
    on_file: Callable[[str], None],
    warn: Callable[[str], None],
) -> SharedSource | None:
    digests: dict[int, str] = {}

    def reader(number: int) -> Callable[[], Iterator[Sample]]:
        def read() -> Iterator[Sample]:
            digest, has_text = hashlib.sha256(), False
            for sample in shards[number].samples():
                digest.update(sample_content(sample))
                has_text |= bool(sample.text)
                yield sample
            if has_text:
                digests[number] = digest.hexdigest()[:16]

        return read

    with SampleSpool(folder) as train, SampleSpool(folder) as held_out:
        for found in split_samples([*map(reader, range(len(shards)))], rule, warn):
            (held_out if found.is_held_out else train).add(found.sample)
        if not len(train):
            return None
        for number in sorted(digests):
            on_file(shards[number].name)
        for shard in rule.eval_shards or ():
            on_file(shard.name)
        return SharedSource(
            train=train.write_chunks(key, factor, bundles=bundles),
            held_out=held_out.write_sample(key),
            samples=len(train),
            files=sorted(set(digests.values()))[:MAX_FILE_DIGESTS],
        )


def shared_pieces(sample: Sample) -> list[Sample]:
    """The samples that a chunk has of this one."""
    if sample.prompt:
        return [sample]
    return [sample._replace(text=piece) for piece in split_text(sample.text, PIECE_CHARS)]


def sample_content(sample: Sample) -> bytes:
    return f"{sample.prompt}\0{sample.text}\0".encode("utf-8", "replace")


def file_digest(samples: Iterable[Sample]) -> str:
    digest = hashlib.sha256()
    for sample in samples:
        digest.update(sample_content(sample))
    return digest.hexdigest()[:16]


def _write_manifest(folder: Path, manifest: TextManifest) -> str:
    if len(manifest.chunks) > MAX_CHUNKS:
        raise _too_much_text()
    content = manifest.model_dump_json().encode()
    write_private(folder / MANIFEST_FILE, content)
    return hashlib.sha256(content).hexdigest()


def _too_much_text() -> ConfigError:
    return ConfigError(
        "there is too much text to share",
        why=f"the limit is {format_bytes(MAX_CHUNKS * TEXT_CHUNK_BYTES)}",
        do="share a part of it, or put it on the Hugging Face hub and name the data set in the run file",
    )


class SampleSpool:
    """Samples in a temporary file, to be written as chunks in another order. A context manager."""

    def __init__(self, folder: Path) -> None:
        self._folder, self._ends = folder, array("Q", [0])
        self._file: IO[bytes]

    def __enter__(self) -> SampleSpool:
        try:
            self._folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._file = tempfile.TemporaryFile(dir=self._folder, buffering=0)
        except OSError as error:
            raise no_room_for_text(self._folder, error) from None
        return self

    def __exit__(self, *_: object) -> None:
        self._file.close()

    def __len__(self) -> int:
        return len(self._ends) - 1

    def add(self, sample: Sample) -> None:
        for piece in shared_pieces(sample):
            # Names and tasks are file names. Training needs only to tell tasks apart.
            task = hashlib.sha256(sample.task.encode("utf-8", "replace")).hexdigest()[:8] if sample.task else ""
            line = encode_sample(piece._replace(name="", task=task))
            if len(line) > MAX_CHUNK_BYTES - HELD_OUT_BYTES:
                raise ConfigError(
                    f"{printable(sample.name)} is too long to share",
                    why=f"it has {format_bytes(len(line))}",
                    do="divide it into several rows, or leave it out",
                )
            try:
                written = 0
                while written < len(line):
                    written += self._file.write(line[written:])
            except OSError as error:
                raise no_room_for_text(self._folder, error) from None
            self._ends.append(self._ends[-1] + len(line))

    def write_chunks(self, key: str, factor: int, *, bundles: bool = False) -> list[TextChunk]:
        """Write all samples in a random order, in chunks of about equal size. `factor` is the `chunk_factor`. With
        `bundles`, each `TASK_BUNDLE` consecutive samples stay together."""
        count = math.ceil(self._ends[-1] / (factor * TEXT_CHUNK_BYTES))
        if count * factor > MAX_CHUNKS:
            raise _too_much_text()
        chunks, content, target = [], bytearray(), self._ends[-1] / count
        size = TASK_BUNDLE if bundles else 1
        for number in map(int, shuffled_numbers(math.ceil(len(self) / size), seeded_rng(key, "chunks"))):
            for index in range(len(self))[number * size :][:size]:
                content += self._line(index)
                if len(content) >= target:
                    chunks.append(write_chunk(self._folder, bytes(content)))
                    content.clear()
        return [*chunks, write_chunk(self._folder, bytes(content))] if content else chunks

    def write_sample(self, key: str) -> TextChunk | None:
        """One chunk with as many samples as fit, drawn at random and kept in their order. None if there are none."""
        chosen, size = [], 0
        for index in map(int, shuffled_numbers(len(self), seeded_rng(key, "held out"))):
            if size >= HELD_OUT_BYTES:
                break
            chosen.append(index)
            size += self._ends[index + 1] - self._ends[index]
        return write_chunk(self._folder, b"".join(map(self._line, sorted(chosen)))) if chosen else None

    def _line(self, index: int) -> bytes:
        return read_at(self._file.fileno(), self._ends[index + 1] - self._ends[index], self._ends[index])
