"""Reads a section of a file, if possible without reading what comes before it.

Each sample has a position, and belongs to the section that contains it:

JSON Lines   the offset of its line
parquet      the number of its row. Sections begin at a row group if one is near
all others   roughly its offset in the stored, possibly compressed, file. They are read from their beginning
"""

from __future__ import annotations

import contextlib
import functools
import math
from collections.abc import Callable, Iterable, Iterator
from itertools import accumulate, groupby
from typing import Any, NamedTuple, Protocol

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import PACKED, ending, explain
from swarm.data.files.file_rows import PARQUET_ENDING, Pick, Row, read_parquet_metadata, read_parquet_range
from swarm.data.files.json_rows import first_line_bytes, read_line_range
from swarm.data.files.ranged_file import RangedFile
from swarm.data.files.text_documents import split_text
from swarm.data.sources.file_samples import JSON, JSON_LINES, ROW_READERS, encoding_of, read_samples
from swarm.data.sources.row_reader import RowReader
from swarm.data.text.cell_values import Note
from swarm.errors import ConfigError

COMPRESSION_RATIOS = {PARQUET_ENDING: 2} | dict.fromkeys(PACKED, 3)
"""Typical ratios for text. They only decide how many blocks a file is cut into"""
DOCUMENT_PIECE_CHARS = 2**17
"""A text file is cut into pieces of this size, so that a book is spread over several blocks"""
CACHED_FOOTERS = 32

ReadAll = Callable[[Note], Iterable[Sample | ConfigError]]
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

    def smallest_section(self) -> float:
        """The least `size` that is worth reading separately; infinite if reading must start at the beginning."""

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        """The samples of a section in their order, each with its step. Raises NetworkError."""


class FileSections:
    """A `Divisible` for the file types that swarm reads itself."""

    def __init__(self, file: RangedFile, name: str, source: Callable[[], SourceConfig]) -> None:
        """`source()` says how the rows are read. It is called late, since it may have to open the file."""
        self.kind = file.suffix.lower()
        self.size = file.size * COMPRESSION_RATIOS.get(self.kind, 1)
        self._file = file
        self._name = name
        self._source = source

    def smallest_section(self) -> float:
        return math.inf if self._random_access is None else self._random_access[1]

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        if self._random_access is None:
            return self._read_sequentially(section, keep_good)
        return self._read_directly(self._random_access[0].copy(), section, keep_good)

    @functools.cached_property
    def _random_access(self) -> tuple[RowReader, int] | None:
        """A reader and the smallest section, if each row can be read by itself."""
        reader = RowReader(self._source(), lambda pick: self._rows(pick, self._span(Section())))
        smallest = 0
        with contextlib.suppress(ConfigError, OSError):  # the sequential reader reports it
            if self.kind == PARQUET_ENDING:
                metadata = _footer(self._file)
                reader.pick(metadata.schema.to_arrow_schema().names, str(self._file))
                smallest = self.size // max(1, metadata.num_row_groups)
            elif self.kind in (JSON, JSON_LINES, ".ndjson") and not encoding_of(self._file.as_path(), self._source()):
                smallest = first_line_bytes(self._file, reader.pick)
        return (reader, smallest) if smallest and not reader.joins_rows else None

    def _span(self, section: Section) -> range:
        if self.kind != PARQUET_ENDING:
            return section.span(self._file.size)
        metadata = _footer(self._file)
        borders = [0, *accumulate(metadata.row_group(index).num_rows for index in range(metadata.num_row_groups))]

        def aligned(row: int) -> int:
            nearest: int = min(borders, key=lambda border: abs(border - row))
            return nearest if abs(nearest - row) <= borders[-1] / section.total else row

        span = section.span(borders[-1])
        return range(aligned(span.start), aligned(span.stop))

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
            for row in self._rows(reader.pick, section.remaining(span)):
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


@functools.lru_cache(CACHED_FOOTERS)
def _footer(file: RangedFile) -> Any:
    return read_parquet_metadata(file)
