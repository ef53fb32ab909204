"""Divides the sources that each peer reads by itself: data sets on the hub, and local copies of one corpus.

It uses the mechanism that divides shared text (pass_split.py). A source's key ends with a fingerprint of its content,
so peers whose files differ ignore each other's reports, and each reads all of its own.
"""

import hashlib
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from swarm.config import RunConfig
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.text_stream import invalid_position
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.pass_split import ROW_CLAIM_S, PassSplit, ReadingReport, ReadingReports, Slots

READ_KEY = "divided"
NEXT_KEY = "divided_next"
"""In a stream's state, by source: the slots that any peer has read, and the slot at which this peer continues"""

EntrySlots = Callable[[int], Sequence[int]]


def divides_text(run: RunConfig) -> bool:
    """Whether the peers of a run divide sources that are not shared. Who reads a row then depends on timing, so
    `data` is not divided in the mode `sync`, whose steps one process can reproduce."""
    is_reproducible = run.averaging.method.is_exact and not run.is_mixture
    has_unshared = not run.share_text or file_sources(run) != run.named_sources()
    return has_unshared and not is_reproducible


class Division:
    """One peer's places in its sources. Thread-safe.

    `reader`: this peer's id. `others()`: the newest `reports()` of each other living peer that reads text or is about
    to, by id. `start_key`: chooses where this peer begins if it knows no other; by default its id."""

    def __init__(
        self,
        reader: str,
        others: Callable[[], Mapping[str, ReadingReports]] = dict,
        *,
        start_key: str = "",
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._start_key = start_key or reader
        self._reader = reader
        self._others = others
        self._clock = clock
        self._places: dict[str, Place] = {}
        self._saved_read: dict[str, list[Slots]] = {}
        self._saved_next: dict[str, int] = {}

    def open(self, name: str, content: object, *, pass_slots: int, entries: EntrySlots | None = None) -> Place:
        """The place in the source `name`. `repr(content)` must differ between different texts. `entries(pass number)`:
        the slots at which reading is cheapest to begin."""
        key = f"{name}/{hashlib.sha256(repr((content, pass_slots)).encode()).hexdigest()[:8]}"
        read = self._saved_read.get(key, ())
        split = PassSplit(self._reader, pass_slots=pass_slots, read=read, next_slot=self._saved_next.get(key, 0))
        place = self._places.setdefault(key, Place(split, self._start_key, entries, self._clock))
        place.is_open = True
        self.learn()
        return place

    def learn(self) -> None:
        others = self._others()
        for key, place in self._open_places().items():
            name = key[: key.rindex("/") + 1]
            place.split.learn({
                peer_id: reports.get(key, ReadingReport())
                for peer_id, reports in others.items()
                if key in reports or not any(other.startswith(name) for other in reports)
            })  # fmt: skip

    def reports(self) -> dict[str, ReadingReport]:
        """What this peer has read of each source. Also learns from the others, since a peer may leave between two
        batches of a slow one."""
        self.learn()
        return {key: place.report() for key, place in self._open_places().items()}

    def state(self) -> dict[str, Any]:
        splits = {key: place.split for key, place in self._places.copy().items()}
        read = self._saved_read | {key: split.read_ranges() for key, split in splits.items()}
        return {
            READ_KEY: {key: [list(slots) for slots in ranges] for key, ranges in read.items()},
            NEXT_KEY: self._saved_next | {key: split.position for key, split in splits.items()},
        }

    def load_state(self, state: dict[str, Any]) -> None:
        """Continue from a stored position. Places must be opened again afterwards. Raises StateError, and then changes
        nothing."""
        try:
            saved = state.get(READ_KEY, {})
            read = {key: [(int(first), int(end)) for first, end in ranges] for key, ranges in saved.items()}
            next_slots = {key: int(slot) for key, slot in state.get(NEXT_KEY, {}).items()}
        except (TypeError, ValueError, AttributeError) as error:
            raise invalid_position(f"{type(error).__name__}: {error}") from None
        self._saved_read = read
        self._saved_next = next_slots
        self._places = {}

    def _open_places(self) -> dict[str, Place]:
        return {key: place for key, place in self._places.copy().items() if place.is_open}


class Place:
    """Where this peer reads in one source."""

    def __init__(self, split: PassSplit, key: str, entries: EntrySlots | None, clock: Callable[[], float]) -> None:
        self.split = split
        self.is_open = True
        """Whether it is reported to the others"""
        self.least_claim = 1
        """Slots that it claims even before it knows its speed"""
        self._lone_start = float(seeded_rng(key).rand())
        self._entries = entries
        self._clock = clock
        self._lock = threading.Lock()
        self._recent: deque[tuple[float, int]] = deque()
        """(time, slots) of the rows that were read within `ROW_CLAIM_S` before the newest one"""

    def jump_target(self, without: Slots = (0, 0)) -> int:
        return self.split.jump_target(entries=self._entries, without=without, lone_start=self._lone_start)

    def mark_row(self, slots: Slots) -> None:
        self.split.mark_read(slots)
        with self._lock:
            now = self._clock()
            self._recent.append((now, slots[1] - slots[0]))
            while self._recent[0][0] < now - ROW_CLAIM_S:
                self._recent.popleft()

    def report(self) -> ReadingReport:
        with self._lock:
            ahead = sum(slots for _, slots in self._recent)
        return self.split.report(self.split.position + max(ahead, self.least_claim))
