"""Rows of Arrow tables on disk: parquet, and what `datasets` saves. A batch of rows is in memory at a time."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarm.data.files.file_content import PACKED, ending, explain, open_unpacked, read_whole
from swarm.data.files.file_offsets import FilePlace
from swarm.data.text.cell_values import without_nulls
from swarm.errors import ConfigError
from swarm.host.installation import require

if TYPE_CHECKING:
    import pyarrow

PARQUET_ENDING = ".parquet"
ROWS_AT_ONCE, BUFFER = 1_000, 2**20
Row = tuple[str, int, dict[str, Any] | ConfigError]
"""(where, number, what the wanted columns hold, or what is wrong); `where` names the row in errors"""
Pick = Callable[[Sequence[str], str], Sequence[str]]
"""(the columns there are, where) -> the columns to read; raises ConfigError if one is missing"""


def read_tables(path: Path, pick: Pick, place: FilePlace) -> Iterator[Row]:
    """Raises ConfigError for a table that is damaged, or lacks the columns that `pick` wants, and OSError."""
    require("pyarrow", path.name)
    from pyarrow import ArrowException

    first = place.row
    try:
        for start, batch in _batches(path, pick, first):
            skipped = max(0, first - start)
            for number, row in enumerate(batch.slice(skipped).to_pylist(), start + skipped):
                place.row = number + 1
                yield f"{path}, row {number}", number, without_nulls(row)
    except ArrowException as error:
        raise explain(path, error) from None


def _batches(path: Path, pick: Pick, first: int) -> Iterator[tuple[int, pyarrow.RecordBatch]]:
    """(number of its first row, batch), from a batch on in which or before which row `first` is."""
    import pyarrow.parquet

    start = 0
    open_unpacked(path).close()  # recognises a Git LFS pointer
    source = pyarrow.BufferReader(read_whole(path)) if path.suffix.lower() in PACKED else pyarrow.OSFile(bytes(path))
    if ending(path) == PARQUET_ENDING:
        with pyarrow.parquet.ParquetFile(source, buffer_size=BUFFER) as file:
            wanted = list(pick(file.schema_arrow.names, str(path)))
            for group in range(file.num_row_groups):
                end = start + file.metadata.row_group(group).num_rows
                if end > first:
                    for batch in file.iter_batches(ROWS_AT_ONCE, row_groups=[group], columns=wanted):
                        yield start, batch
                        start += batch.num_rows
                start = end
    else:
        with pyarrow.ipc.open_stream(source) as table:
            wanted = list(pick(table.schema.names, str(path)))
            for batch in table:
                yield start, batch.select(wanted)
                start += batch.num_rows
