"""Reads a section of a file, if possible without reading what comes before it.

Each sample has a position, and belongs to the section that contains it:

JSON Lines   the offset of its line
parquet      the number of its row. Sections begin at a row group if one is near
all others   roughly its offset in the stored, possibly compressed, file. They are read from their beginning
"""

import contextlib
import functools
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, chain, groupby, takewhile
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import PACKED, ending, explain, read_prefix
from swarm.data.files.file_rows import (
    PARQUET_ENDING,
    Pick,
    Row,
    parquet_columns,
    read_parquet_metadata,
    read_parquet_range,
)
from swarm.data.files.json_rows import first_line_bytes, read_line_range
from swarm.data.files.ranged_file import RangedFile
from swarm.data.files.text_documents import split_text
from swarm.data.sources.file_samples import BINARY, JSON, JSON_LINES, ROW_READERS, encoding_of, read_samples
from swarm.data.sources.row_reader import RowReader
from swarm.data.text.cell_values import Finding, Note
from swarm.errors import ConfigError
from swarm.host.hardware.malloc import trim_heaps

COMPRESSION_RATIOS = {PARQUET_ENDING: 2} | dict.fromkeys(PACKED, 3)
"""Typical ratios for text. They only decide how many blocks a file is cut into"""
DOCUMENT_PIECE_CHARS = 2**17
"""A text file is cut into pieces of this size, so that a book is spread over several blocks"""
CACHED_FOOTERS = 16
"""Those of one bundle. A parsed footer can take several megabytes"""
LONGEST_MEAN_LINE_BYTES = 2**11
"""Longer rows of parquet are documents, so no row group has to be fetched to see whether they are lines"""
LINE_SECTION_FACTOR = 4
"""The last document in a section of lines ends in the next row group, which is then fetched twice"""
PREFIX_FACTOR = 3
"""The sample of a compressed file is this much longer, since its beginning compresses worse than the rest"""
LARGEST_SKIPPED_BYTES = 2**23
"""A larger row group is sampled at its start"""

ReadAll = Callable[[Note], Iterable[Sample | ConfigError]]
Locate = Callable[[], tuple[Path, SourceConfig]]
"""Returns the path of a file, and how it is read."""
KeepGood = Callable[[ReadAll], Iterator[Sample]]
"""Skips and reports bad rows, as `LeftOut.keep_good` does."""


class Section(NamedTuple):
    """One of `total` equal sections of a file. It has `steps` equal steps, and is read from `first_step` on."""

    number: int = 0
    total: int = 1
    steps: int = 1
    first_step: int = 0

    def span(self, length: int) -> range:
        return range(length * self.number // self.total, length * (self.number + 1) // self.total)

    def remaining(self, span: range) -> range:
        return span[-(-len(span) * self.first_step // self.steps) :]

    def step_of(self, position: int, span: range) -> int:
        return (position - span.start) * self.steps // len(span)


class Divisible(Protocol):
    """A file that can be read in sections."""

    size: int
    """Estimated bytes of its content, which are known without opening it"""
    kind: str
    """Files of one kind are assumed to have the same `smallest_section`"""
    is_remote: bool

    def smallest_section(self) -> float:
        """The least `size` that is worth reading separately; infinite if reading must start at the beginning."""

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        """The samples of a section in their order, each with its step. Raises NetworkError."""

    def sample(self, places: Sequence[float], size: int, keep_good: KeepGood) -> tuple[list[Sample], float]:
        """The samples in about `size` bytes at each of these ascending fractions of the file, or else at its start,
        and their share of the file. For estimates only, since a document may be cut off. Raises NetworkError."""


def content_size(stored_size: int, suffix: str) -> int:
    """Estimate the size of a file's content from its stored size and its suffix."""
    return stored_size * COMPRESSION_RATIOS.get(suffix.lower(), 1)


class FileSections:
    """A `Divisible` for the file types that swarm reads itself.

    `source()` says how the rows are read. It is called late, since it may have to open the file."""

    def __init__(self, file: RangedFile, name: str, size: int, source: Callable[[], SourceConfig]) -> None:
        self.kind = file.suffix.lower()
        self.size = size
        self.is_remote = file.is_remote
        self._file = file
        self._name = name
        self._source = source
        self._lock = threading.Lock()
        self._is_probed = False
        self._access: tuple[RowReader, int] | None = None

    def smallest_section(self) -> float:
        return math.inf if self._random_access is None else self._random_access[1]

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        if self._random_access is None:
            return self._read_sequentially(section, keep_good)
        return self._read_directly(self._random_access[0].copy(), section, keep_good)

    def sample(self, places: Sequence[float], size: int, keep_good: KeepGood) -> tuple[list[Sample], float]:
        total = size * len(places)
        if total >= self.size:
            return sample_start(self, total, keep_good)
        if self._random_access is None:
            return self._sample_prefix(PREFIX_FACTOR * total, keep_good) or sample_start(self, total, keep_good)
        reader, smallest = self._random_access
        whole = self._span(Section())
        length = math.ceil(len(whole) * size / self.size)
        spans = [range(0)]
        for place in places:
            start = int(place * (len(whole) - length))
            if self.kind == PARQUET_ENDING and smallest > LARGEST_SKIPPED_BYTES:
                start = max(border for border in self._borders() if border <= start)
            spans.append(whole[max(start, spans[-1].stop) :][:length])
        reader = reader.copy()
        rows = (row for span in spans if span for row in self._documents(reader, span))
        samples = list(keep_good(lambda note: reader.samples(rows, self._name, note)))
        return samples, sum(map(len, spans)) / len(whole) if whole else 1.0

    def _sample_prefix(self, size: int, keep_good: KeepGood) -> tuple[list[Sample], float] | None:
        """None if the beginning of this file cannot be parsed without its rest."""
        if ending(self._file.as_path()) in BINARY:
            return None
        samples: list[Sample] = []
        with contextlib.suppress(ConfigError, OSError):  # the prefix of a JSON list ends with an error
            content, share = read_prefix(self._file.copy().as_path(), size)
            if share < 1 and (end := content.rfind(b"\n", len(content) // 4) + 1):
                share *= end / len(content)
                content = content[:end]
            name = self._file.stem if self.kind in PACKED else self._file.name
            prefix = RangedFile(name, len(content), lambda first, last: content[first:last])
            found = read_samples(prefix.as_path(), self._name, self._source())
            samples.extend(sample for sample in found if isinstance(sample, Sample))
        return (list(keep_good(lambda note: samples)), share) if samples else None

    @property
    def _random_access(self) -> tuple[RowReader, int] | None:
        """A reader and the smallest section, if each row can be read by itself."""
        with self._lock:  # a `cached_property` would let each thread probe the file, which may be remote
            if not self._is_probed:
                self._access = self._probe()
                self._is_probed = True
            return self._access

    def _probe(self) -> tuple[RowReader, int] | None:
        reader = RowReader(self._source(), lambda pick: self._rows(pick, self._span(Section())))
        smallest = 0
        with contextlib.suppress(ConfigError, OSError):  # the sequential reader reports it
            if self.kind == PARQUET_ENDING:
                metadata = _footer(self._file)
                reader.pick(parquet_columns(metadata), str(self._file))
                smallest = self.size // max(1, metadata.num_row_groups)
                first = metadata.row_group(0) if metadata.num_rows else None
                if first is not None and first.total_byte_size < first.num_rows * LONGEST_MEAN_LINE_BYTES:
                    reader.detect_lines()
            elif self.kind in (JSON, JSON_LINES, ".ndjson") and not encoding_of(self._file.as_path(), self._source()):
                smallest = first_line_bytes(self._file, reader.pick)
                if smallest:
                    reader.detect_lines()
        if reader.boundary is not None:
            smallest *= LINE_SECTION_FACTOR
        return (reader, smallest) if smallest and not reader.joins_rows else None

    def _span(self, section: Section) -> range:
        if self.kind != PARQUET_ENDING:
            return section.span(self._file.size)
        borders = self._borders()

        def aligned(row: int) -> int:
            nearest: int = min(borders, key=lambda border: abs(border - row))
            return nearest if abs(nearest - row) <= borders[-1] / section.total else row

        span = section.span(borders[-1])
        return range(aligned(span.start), aligned(span.stop))

    def _borders(self) -> list[int]:
        """The rows at which row groups begin and end."""
        metadata = _footer(self._file)
        return [0, *accumulate(metadata.row_group(index).num_rows for index in range(metadata.num_row_groups))]

    def _documents(self, reader: RowReader, span: range) -> Iterable[Row]:
        rows = self._rows(reader.pick, span)
        if reader.boundary is None:
            return rows
        return reader.join_lines(chain(rows, self._rows(reader.pick, self._span(Section())[span.stop :])), span)

    def _rows(self, pick: Pick, span: range) -> Iterator[Row]:
        try:
            if self.kind == PARQUET_ENDING:
                yield from read_parquet_range(self._file, _footer(self._file), pick, span)
            else:
                yield from read_line_range(self._file, pick, span)
        except OSError as error:
            raise explain(self._file.as_path(), error) from None

    def _read_directly(self, reader: RowReader, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        span = self._span(section)
        position = span.start

        def rows() -> Iterator[Row]:
            nonlocal position
            for row in self._documents(reader, section.remaining(span)):
                position = row[1]
                yield row

        for sample in keep_good(lambda note: reader.samples(rows(), self._name, note)):
            yield section.step_of(position, span), sample

    def _read_sequentially(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        file = self._file.copy()
        samples = keep_good(lambda note: read_samples(file.as_path(), self._name, self._source(), note=note))
        if ending(file.as_path()) not in ROW_READERS:
            samples = _in_pieces(samples)
        return within_section(_with_offsets(samples, file), section, file.size)


def sample_start(file: Divisible, size: int, keep_good: KeepGood) -> tuple[list[Sample], float]:
    """The samples in about the first `size` bytes of a file, and their share of it."""
    steps = max(1, file.size // size)
    first_step = takewhile(lambda found: found[0] == 0, file.read(Section(steps=steps), keep_good))
    return [sample for _, sample in first_step], 1 / steps


def within_section(
    positioned: Iterable[tuple[int, Sample]], section: Section, length: int
) -> Iterator[tuple[int, Sample]]:
    """Select a section from all samples of a file of that `length`, and replace their positions by steps."""
    span = section.span(length)
    remaining = section.remaining(span)
    for position, sample in positioned:
        position = min(position, length - 1)
        if position >= span.stop:
            return
        if position in remaining:
            yield section.step_of(position, span), sample


def _with_offsets(samples: Iterator[Sample], file: RangedFile) -> Iterator[tuple[int, Sample]]:
    """Readers buffer their input, so the samples that one read yields are spread evenly over its bytes."""
    start = 0
    for position, group in groupby(samples, key=lambda _: file.position):
        batch = list(group)
        end = max(start, position)
        for index, sample in enumerate(batch):
            yield start + (end - start) * index // len(batch), sample
        start = end


def _in_pieces(samples: Iterator[Sample]) -> Iterator[Sample]:
    for sample in samples:
        texts = [sample.text] if sample.prompt else split_text(sample.text, DOCUMENT_PIECE_CHARS)
        yield from (sample._replace(text=text) for text in texts)


def release_memory(num_files: int) -> None:
    """Free the cached footers and the heaps of the fetching threads. Call it between two bundles of a source with so
    many files. Each fetching thread has had a heap of its own."""
    if num_files > CACHED_FOOTERS:  # the next bundle has other files
        _footer.cache_clear()
    trim_heaps()


@functools.lru_cache(CACHED_FOOTERS)
def _footer(file: RangedFile) -> Any:
    return read_parquet_metadata(file)


class Shard(NamedTuple):
    name: str
    samples: Callable[[], Iterator[Sample]]
    """Each call reads from the first sample and skips bad ones. Raises ConfigError if the whole source has no good
    sample, and NetworkError if content is unreachable."""
    stamp: str = ""
    """Changes with the content; empty if unknown."""
    file: Divisible | None = None
    read_section: Callable[[Section], Iterator[tuple[int, Sample]]] | None = None
    """`file.read` without the bad rows. Both are only for streamed sources."""
    size: int = 0
    """See `Divisible.size`; 0 if unknown."""
    sample: Callable[[Sequence[float], int], tuple[list[Sample], float]] | None = None
    """`file.sample` without the bad rows."""
    read_unfiltered: ReadAll = lambda note: ()
    """Reads all samples. It also yields the errors of bad rows, and counts nothing."""
    locate: Locate | None = None
    """Only a local file has this function."""

    def findings(self) -> list[str]:
        """What the reader detects at the start of the file."""
        remarks: list[str] = []
        with contextlib.suppress(ConfigError):  # reading the samples reports it
            next(iter(self.read_unfiltered(remarks.append)), None)
        return [remark for remark in remarks if isinstance(remark, Finding)]
