"""Keeps rows of a source ready that no other peer has read in this pass.

Each block (sample_blocks.py) has the same number of slots, which its rows divide evenly, as the chunks of shared text
do. A thread loads the current block and those that will probably follow, so a peer reads little more than its part.
"""

import threading
from collections.abc import Callable

from swarm.data.base.text_stream import empty_epoch
from swarm.data.examples.row_packing import PackedRow
from swarm.data.shared.division import Division, Place
from swarm.data.shared.pass_split import Slots
from swarm.data.stream.prefetcher import EMPTY_PASSES, Feed, Pause
from swarm.data.stream.row_source import RowSource
from swarm.data.stream.sample_blocks import SampleBlocks
from swarm.data.stream.split_reader import CHUNK_SLOTS, first_slot

LOADING_CLAIM_SLOTS = CHUNK_SLOTS // 256
"""Claimed before the first row, so that two peers notice if they have chosen the same place"""


class DividedFeed(Feed):
    """Supplies the rows of a source that peers divide among them. Blocks are numbered through all passes."""

    def __init__(
        self,
        source: RowSource,
        division: Division,
        *,
        phase: int,
        clock: Callable[[], float],
        changed: threading.Condition,
        pause: Pause = threading.Event.wait,
    ) -> None:
        super().__init__(source.name, clock=clock, changed=changed, pause=pause)
        self._source = source
        self._division = division
        self._phase = phase
        self._blocks: SampleBlocks | None = None
        self._place: Place | None = None
        self._slot = 0
        """A slot of the next row"""
        self._wanted: list[int] = []
        """The block of that slot, and the probable next ones"""
        self._blocks_ahead = 1
        self._loaded: dict[int, list[PackedRow]] = {}
        self._empty_blocks = 0

    def stop(self) -> None:
        with self._changed:
            super().stop()
            self._leave_place()

    # -- with the lock held -----------------------------------------------------------------------------------------

    def has_row(self) -> bool:
        while (place := self._place) is not None:
            self._slot = self._choose_slot(place)
            block = self._slot // CHUNK_SLOTS
            if self._wanted[:1] != [block]:
                self._switch_to(block, place)
            if self._loaded.get(block) != []:
                return block in self._loaded
            place.split.mark_read(_slots_of(block))
        return False

    def next_row(self) -> PackedRow:
        assert self._place is not None
        block, offset = divmod(self._slot, CHUNK_SLOTS)
        rows = self._loaded[block]
        index = offset * len(rows) // CHUNK_SLOTS
        start = block * CHUNK_SLOTS
        self._place.mark_row((start + first_slot(index, len(rows)), start + first_slot(index + 1, len(rows))))
        return rows[index]

    def _choose_slot(self, place: Place) -> int:
        while (slot := place.split.next_slot()) is None:
            target = place.jump_target()
            # A row has many slots. Taking one tells the others where this peer is, even while its block is loading
            place.split.mark_read((target, target + 1))
        return slot

    def _switch_to(self, block: int, place: Place) -> None:
        following = block + 1
        if not place.split.may_continue_at(following * CHUNK_SLOTS):
            following = place.jump_target(without=_slots_of(block)) // CHUNK_SLOTS
        self._wanted = [block, following]
        while len(self._wanted) <= self._blocks_ahead and place.split.may_continue_at((following + 1) * CHUNK_SLOTS):
            following += 1
            self._wanted.append(following)
        self._loaded = {number: rows for number, rows in self._loaded.items() if number in self._wanted}
        self._since = self._clock()
        self._changed.notify_all()

    def _missing(self) -> list[int]:
        self.has_row()
        return [block for block in self._wanted if block not in self._loaded]

    def _leave_place(self) -> None:
        if self._place is not None:
            self._place.is_open = False
        self._place = None
        self._wanted = []
        self._loaded = {}

    # -- on its thread ----------------------------------------------------------------------------------------------

    def _read_next(self) -> None:
        blocks = self._blocks
        self._blocks = None  # so that the source is opened again if the next line raises
        self._blocks = self._open() if blocks is None or blocks.is_outdated() else blocks
        with self._changed:
            while not (missing := self._missing()):
                if self._stop.is_set():
                    return
                self._changed.wait()
        rows = self._source.read_block(self._blocks, *divmod(missing[0], self._blocks.num_blocks))
        self._empty_blocks = 0 if rows else self._empty_blocks + 1
        if self._empty_blocks > EMPTY_PASSES * self._blocks.num_blocks:
            raise empty_epoch(self.name)
        with self._changed:
            self._loaded[missing[0]] = rows
            self._had_rows = self._had_rows or bool(rows)
            self.error = None
            self._changed.notify_all()

    def _open(self) -> SampleBlocks:
        blocks = self._source.open_blocks()

        def entries(pass_number: int) -> list[int]:
            return [(pass_number * blocks.num_blocks + number) * CHUNK_SLOTS for number in blocks.entries(pass_number)]

        with self._changed:
            self._leave_place()
            if not self._stop.is_set():
                name = f"{self._phase}/{self.name}"
                slots = blocks.num_blocks * CHUNK_SLOTS
                self._place = self._division.open(name, blocks.content, pass_slots=slots, entries=entries)
                self._place.least_claim = LOADING_CLAIM_SLOTS
                self._blocks_ahead = blocks.blocks_ahead
                _avoid_costly_restart(self._place, blocks)
        return blocks


def _avoid_costly_restart(place: Place, blocks: SampleBlocks) -> None:
    """A peer that has stopped deep inside of compressed files begins unread ones, if there are any. The rest of its
    files is read at the end of the pass."""

    def is_costly(slot: int) -> bool:
        return blocks.is_costly_to_enter(*divmod(slot // CHUNK_SLOTS, blocks.num_blocks))

    if is_costly(place.split.position) and not is_costly(target := place.jump_target()):
        place.split.mark_read((target, target + 1))


def _slots_of(block: int) -> Slots:
    return block * CHUNK_SLOTS, (block + 1) * CHUNK_SLOTS
