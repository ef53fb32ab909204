"""Reads the rows of parquet files and of tables saved by `datasets`, one batch at a time, and finds the header of CSV
files and spreadsheets, possibly below a title."""

import statistics
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarm.data.files.file_content import (
    MAX_ROW_BYTES,
    MAX_UNPACKED_BYTES,
    MAX_UNPACKED_RATIO,
    compression_of,
    ending,
    explain,
    open_unpacked,
    read_whole,
    too_large,
)
from swarm.data.files.ranged_file import RangedFile
from swarm.data.text.cell_values import without_nulls
from swarm.data.text.row_formats import MissingColumn, OtherFormat
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require

if TYPE_CHECKING:
    import pyarrow

PARQUET_ENDING = ".parquet"
ALL_ROWS = range(2**62)
ROWS_AT_ONCE, BUFFER = 1_000, 2**20
COLUMN_BUFFER = 2**22
"""The column of a usual row group fits, and so takes one request."""
BATCH_BYTES = 2**25
"""Fewer rows of parquet are decoded at a time if they could be larger than this together."""
SPLIT_ROW = "split its text into several rows"
Row = tuple[str, int, dict[str, Any] | ConfigError]
"""(location for error messages, row number, values of the selected columns or an error)."""
Pick = Callable[[Sequence[str], str], Sequence[str]]
"""Maps (available columns, location) to the columns to read. Raises ConfigError if one is missing."""
HEADER_LINES = 20
"""Number of leading lines that are searched for the header."""


def read_tables(path: Path, pick: Pick) -> Iterator[Row]:
    """Yield the rows of a parquet or Arrow file. Raises OSError, and ConfigError if the table is damaged or lacks the
    columns that `pick` selects."""
    require("pyarrow", path.name)
    from pyarrow import ArrowException

    try:
        yield from _numbered_rows(_batches(path, pick), path, ALL_ROWS)
    except ArrowException as error:
        raise explain(path, error) from None


def read_parquet_metadata(file: RangedFile) -> Any:
    """Read the metadata of a parquet file. Raises OSError, and ConfigError if the file is damaged."""
    require("pyarrow", file.name)
    from pyarrow import ArrowException, parquet

    try:
        return parquet.read_metadata(file.open_range())
    except ArrowException as error:
        raise explain(file.as_path(), error) from None


def parquet_columns(metadata: Any) -> list[str]:
    """The names of the columns. `metadata.schema` would form a reference cycle, which keeps megabytes until a full
    garbage collection."""
    from pyarrow import parquet

    return list(parquet.ParquetSchema(metadata).to_arrow_schema().names)


def read_parquet_range(file: RangedFile, metadata: Any, pick: Pick, span: range) -> Iterator[Row]:
    """The rows with these numbers. Only the selected columns of their row groups are read. Raises as `read_tables`."""
    from pyarrow import ArrowException, parquet

    stream = file.open_range()
    try:
        with parquet.ParquetFile(stream, metadata=metadata, buffer_size=COLUMN_BUFFER, pre_buffer=False) as table:
            yield from _numbered_rows(_parquet_batches(table, file.as_path(), pick, span), file.as_path(), span)
    except ArrowException as error:
        raise explain(file.as_path(), error) from None


def _numbered_rows(batches: Iterator[tuple[int, pyarrow.RecordBatch]], path: Path, span: range) -> Iterator[Row]:
    for start, batch in batches:
        if start >= span.stop:
            return
        first = max(start, span.start)
        for number, row in enumerate(_rows(batch[first - start : span.stop - start]), first):
            where = f"{path}, row {number}"
            yield where, number, too_large(where, MAX_ROW_BYTES, do=SPLIT_ROW) if row is None else without_nulls(row)


def _rows(batch: pyarrow.RecordBatch) -> Iterator[dict[str, Any] | None]:
    """None for a row that is too large."""
    if batch.nbytes <= MAX_ROW_BYTES:
        yield from batch.to_pylist()
    elif batch.num_rows == 1:
        yield None
    elif batch.num_rows:
        yield from _rows(batch.slice(0, batch.num_rows // 2))
        yield from _rows(batch.slice(batch.num_rows // 2))


def _rows_at_once(group: Any, wanted: Sequence[str], path: Path) -> int:
    """How many rows of a parquet row group to decode at a time, judged from its metadata. Raises ConfigError if the
    group is too large to be decoded at all."""
    columns = [
        column
        for column in map(group.column, range(group.num_columns))
        if any(f"{column.path_in_schema}.".startswith(f"{name}.") for name in wanted)
    ]
    unpacked = sum(column.total_uncompressed_size for column in columns)
    rows = max(1, group.num_rows)
    if unpacked > rows * MAX_ROW_BYTES:
        raise too_large(f"a row of {path}", MAX_ROW_BYTES, do=SPLIT_ROW)
    if unpacked > (limit := max(MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO * path.stat().st_size)):
        raise too_large(f"the unpacked content of a row group of {path}", limit, do="write smaller row groups")
    # A dictionary stores a repeated text once, so each row can be as large as the whole dictionary.
    dictionaries = sum(
        (column.data_page_offset - column.dictionary_page_offset)
        * column.total_uncompressed_size
        // max(1, column.total_compressed_size)
        for column in columns
        if column.dictionary_page_offset is not None
    )
    return int(max(1, min(ROWS_AT_ONCE, BATCH_BYTES // max(1, unpacked // rows, dictionaries))))


def _batches(path: Path, pick: Pick) -> Iterator[tuple[int, pyarrow.RecordBatch]]:
    """Yield (number of the first row, batch)."""
    import pyarrow.parquet

    start = 0
    open_unpacked(path).close()  # recognizes a Git LFS pointer
    if compression_of(path):
        source = pyarrow.BufferReader(read_whole(path))
    else:
        source = path.open("rb") if isinstance(path, RangedFile) else pyarrow.OSFile(bytes(path))
    if ending(path) == PARQUET_ENDING:
        with pyarrow.parquet.ParquetFile(source, buffer_size=BUFFER, pre_buffer=False) as file:
            yield from _parquet_batches(file, path, pick, ALL_ROWS)
    else:
        with pyarrow.ipc.open_stream(source) as table:
            wanted = list(pick(table.schema.names, str(path)))
            for batch in table:
                yield start, batch.select(wanted)
                start += batch.num_rows


def _parquet_batches(file: Any, path: Path, pick: Pick, span: range) -> Iterator[tuple[int, pyarrow.RecordBatch]]:
    wanted = list(pick(file.schema_arrow.names, str(path)))
    start = 0
    for group in range(file.num_row_groups):
        end = start + file.metadata.row_group(group).num_rows
        if max(start, span.start) < min(end, span.stop):
            at_once = _rows_at_once(file.metadata.row_group(group), wanted, path)
            # Arrow's own threads would call a Python file, which aborts an interpreter that is exiting
            for batch in file.iter_batches(at_once, row_groups=[group], columns=wanted, use_threads=False):
                yield start, batch
                start += batch.num_rows
        start = end


def find_header(candidates: Sequence[Sequence[str]], pick: Pick, where: str) -> int:
    """The index of the first candidate with the columns that `pick` wants.

    Raises OtherFormat for a header of another format, and otherwise the error of the first candidate with several
    names."""
    for index, names in enumerate(candidates):
        try:
            pick(names, where)
        except OtherFormat:
            raise
        except ConfigError:
            continue
        return index
    likely = next((names for names in candidates if sum(map(bool, names)) > 1), candidates[0] if candidates else [])
    try:
        pick(likely, where)
    except ConfigError as error:
        do = f"{error.do}. The first line must name the columns, or else use their numbers, from 0"
        raise MissingColumn(error.what, likely, why=error.why, do=do) from None
    raise AssertionError("pick is deterministic")


def numbered_header(rows: Sequence[Sequence[str]]) -> tuple[int, list[str]]:
    """The index of the first row and the names of the columns, for a table whose columns are named by number. Only a
    title is skipped, and the numbers that pandas writes above unnamed columns."""
    widths = [sum(map(bool, cells)) for cells in rows]
    fewest = min(2, statistics.median_high([width for width in widths if width] or [0]))
    start = next(index for index, width in enumerate(widths) if width >= fewest)
    names = [str(index) for index in range(len(rows[start]))]
    if len(names) > 1 and list(rows[start]) in (names, ["", *names[:-1]]):
        return start + 1, list(rows[start])
    return start, names


def column_indices(header: Sequence[str], pick: Pick, where: str) -> dict[str, int]:
    """The index of each wanted column. Raises ConfigError if one is missing or ambiguous."""
    wanted = {name: header.index(name) for name in pick(header, where)}
    twice = [name for name in wanted if header.count(name) > 1]
    if twice:
        raise ConfigError(f"{where} has two columns {twice[0]!r}", do="rename one of them")
    return wanted
