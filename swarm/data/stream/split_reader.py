"""One peer's rows of one shared source: those that no other peer has read in this pass.

Each chunk has the same number of slots (pass_split.py), which its rows divide evenly. So peers can agree on who reads
what without having tokenised, or even received, the chunks that others read. A peer reads only chunks that it has, and
tells the store which ones it would like next.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterable

from swarm.data.base.text_stream import TextClosed
from swarm.data.examples.row_packing import PackedRow
from swarm.data.shared.manifest import TextChunk
from swarm.data.shared.pass_split import PassSplit, ReadingReport, Slots
from swarm.data.stream.chunk_rows import ChunkRows
from swarm.errors import ConfigError

CHUNK_SLOTS = 2**22
"""more than a chunk has rows"""
CHUNKS_AHEAD = 3
"""that are asked for before they are needed"""
CLOSE_CHECK_S = 0.25


class SplitReader:
    """Only one thread may draw rows; `split` and `report` are safe from any."""

    def __init__(
        self, rows: ChunkRows, *, reader: str, read: Iterable[Slots] = (), is_closed: Callable[[], bool] = lambda: False
    ) -> None:
        """`read`: the slots that were read before a restart; `is_closed()` ends a wait for the first chunk."""
        self._source, self._store, self._is_closed = rows, rows.store, is_closed
        self._pass_slots = len(rows.chunks) * CHUNK_SLOTS
        self.split = PassSplit(reader, pass_slots=self._pass_slots, read=read)
        self._block, self._rows = -1, list[PackedRow]()
        """the chunk that is being read, counted through all passes, and its rows"""
        self._position = 0, 0, 1
        """(that chunk's first slot, its next row, number of its rows)"""
        self._awaited: TextChunk | None = None
        """a chunk with unread rows of an earlier pass, which this peer turns to as soon as it arrives"""

    def next_row(self) -> PackedRow:
        """Waits if no chunk is here. Raises TextClosed, and ConfigError if the text gives no rows."""
        self.open_chunk()
        start, index, count = self._position
        self.split.mark_read((start + _first_slot(index, count), start + _first_slot(index + 1, count)))
        self._position = start, index + 1, count
        return self._rows[index]

    def open_chunk(self) -> int:
        """Make the next row ready without drawing it. Returns about how many rows a pass has."""
        empty = 0
        while empty <= len(self._source.chunks):
            block, offset = divmod(self._choose_slot(), CHUNK_SLOTS)
            if block != self._block and not self._load(block):
                continue
            if count := len(self._rows):
                self._position = block * CHUNK_SLOTS, offset * count // CHUNK_SLOTS, count
                return count * len(self._source.chunks)
            self.split.mark_read((block * CHUNK_SLOTS, (block + 1) * CHUNK_SLOTS))
            empty += 1
        raise ConfigError(
            f"the source {self._source.name!r} holds nothing to train on", why="there is no row in a whole pass",
            do="check its files",
        )

    def is_ready(self) -> bool:
        """Whether `next_row` would not wait for a chunk. If it would, that chunk is asked for."""
        if any(map(self._store.has, self._source.chunks)):
            return True
        self._want(self.split.jump_target() // CHUNK_SLOTS)
        return False

    def report(self, *, rows_ahead: int) -> ReadingReport:
        """`rows_ahead`: how many rows this peer may read before the others have its next report."""
        start, index, count = self._position
        return self.split.report(start + _first_slot(index + rows_ahead, count))

    def _choose_slot(self) -> int:
        slot = self.split.next_slot()
        if self._awaited is not None and self._store.has(self._awaited):
            self._awaited = None
        elif slot is not None and slot // CHUNK_SLOTS == self._block:
            return slot
        while not self._store.wait_for_any(self._source.chunks, timeout_s=0):
            self._want(self.split.jump_target() // CHUNK_SLOTS)
            if self._is_closed():
                raise TextClosed
            self._store.wait_for_any(self._source.chunks, timeout_s=CLOSE_CHECK_S)
        target = self.split.jump_target(None if self._store.is_complete else self._present_slots)
        may_continue = slot is not None and self._store.has(self._chunk(slot // CHUNK_SLOTS))
        # rows that are left over from an earlier pass come first
        return slot if slot and may_continue and slot // self._pass_slots <= target // self._pass_slots else target

    def _present_slots(self, pass_number: int) -> list[Slots]:
        first, order = pass_number * len(self._source.chunks), self._source.order(pass_number)
        blocks = [block for block, chunk in enumerate(order, first) if self._store.has(chunk)]
        # the last chunk may just have been deleted: then loading fails, and the reader waits
        return [(block * CHUNK_SLOTS, (block + 1) * CHUNK_SLOTS) for block in blocks or [first]]

    def _chunk(self, block: int) -> TextChunk:
        pass_number, rank = divmod(block, len(self._source.chunks))
        return self._source.order(pass_number)[rank]

    def _load(self, block: int) -> bool:
        """False: the chunk was damaged or has been deleted."""
        count = len(self._source.chunks)
        rows = self._source.rows(block // count, self._chunk(block))
        if rows is None:
            return False
        self._block, self._rows = block, rows
        if not self._store.is_complete:
            earliest = self.split.jump_target() // CHUNK_SLOTS
            self._awaited = self._chunk(earliest) if earliest // count < block // count else None
            self._want(block + 1 if self._awaited is None else earliest)
        if (block + 1) % count:
            arguments = block // count, self._chunk(block + 1)
            threading.Thread(target=self._prepare, args=arguments, name="shared-text").start()
        return True

    def _want(self, block: int) -> None:
        self._store.want(self._source.name, [self._chunk(block + ahead) for ahead in range(CHUNKS_AHEAD)])

    def _prepare(self, pass_number: int, chunk: TextChunk) -> None:
        """Tokenise the next chunk while this one is trained on. Errors come again when it is read."""
        with contextlib.suppress(Exception):
            self._source.rows(pass_number, chunk)


def _first_slot(index: int, count: int) -> int:
    """Of row `index` in a chunk with `count` rows."""
    return -(-index * CHUNK_SLOTS // count)
