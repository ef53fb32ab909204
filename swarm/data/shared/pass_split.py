"""Divides each pass over a shared text among the peers, without a coordinator.

All peers number the text alike: a pass is a range of slots, and the passes follow each other on one line. Each peer
keeps the set of slots that any peer has read, and reports it to the others. The set only grows, so reports can be late,
lost or repeated, and what a peer has read stays known after it has left.

A peer reads forward until it meets slots that are read, and then jumps to the unread slots of the earliest pass. So a
fast peer takes over what slow ones have not reached, and a lone peer reads whole passes. Two rules prevent most double
reads while reports are under way: each peer claims the slots that it will read next, and peers that jump at the same
time land at different places, by their rank. A false report costs nothing but the order of the rows.
"""

from __future__ import annotations

import bisect
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

Slots = tuple[int, int]
"""[first, end)"""
REPORTED_RANGES, KEPT_RANGES = 32, 1024
"""ranges in a report, and in a peer's memory. The shortest ones are forgotten, and may be read again"""
LAST_BELIEVED_SLOT = 2**50
"""reports that go further are ignored, so that no peer can push the others' numbers beyond what messages can hold"""


class ReadingReport(NamedTuple):
    """What one peer reports to the others."""

    read: tuple[Slots, ...] = ()
    """slots that it or any other peer has read"""
    claim: Slots = (0, 0)
    """slots that it will read before the others hear from it again"""


class PassSplit:
    """One peer's view of who has read what. Safe from any thread."""

    def __init__(self, reader: str, *, pass_slots: int, read: Iterable[Slots] = ()) -> None:
        """`reader`: this peer's id; `read`: from a checkpoint."""
        self._reader, self._pass_slots = reader, pass_slots
        self._read = _merged(read)
        self._others: Mapping[str, ReadingReport] = {}
        self._next = 0
        """the slot after the last one that this peer has read; 0: it has not begun"""
        self._lock = threading.Lock()

    def learn(self, others: Mapping[str, ReadingReport]) -> None:
        """`others`: the newest report of each living peer that reads this text or is about to, by id."""
        with self._lock:
            news = [
                (first, end)
                for peer_id, report in others.items()
                if report != self._others.get(peer_id)
                for first, end in report.read
                if end <= LAST_BELIEVED_SLOT
            ]
            self._others = dict(others)
            if news:
                self._add(news)

    def next_slot(self) -> int | None:
        """The slot after this peer's last one; None if it is taken or begins a pass, so that the peer has to jump."""
        with self._lock:
            slot = self._next
            # of two peers that read the same slots side by side, the one with the lower id stays
            claims = (report.claim for peer_id, report in self._others.items() if peer_id < self._reader)
            is_taken = self._unread_until(slot) == slot or any(first <= slot < end for first, end in claims)
            return None if is_taken or slot % self._pass_slots == 0 else slot

    def jump_target(self, usable: Callable[[int], Sequence[Slots]] | None = None) -> int:
        """A slot that is neither read nor claimed, in the earliest pass that has one.

        `usable(pass number)`: the slots of a pass that this peer has the text of, at least one. Default: all."""
        with self._lock:
            claims = [report.claim for report in self._others.values() if report.claim[1] <= LAST_BELIEVED_SLOT]
            taken = _merged([*self._read, *claims])
            rank, peers = sum(peer_id < self._reader for peer_id in self._others), len(self._others) + 1
        start = 0
        while True:
            number = next(_gaps(taken, (start, 2**62)))[0] // self._pass_slots
            start = (number + 1) * self._pass_slots
            parts = [(start - self._pass_slots, start)] if usable is None else usable(number)
            free = [gap for part in parts for gap in _gaps(taken, part)]
            skipped = sum(end - first for first, end in free) * rank // peers
            for first, end in free:
                if skipped < end - first:
                    return first + skipped
                skipped -= end - first

    def mark_read(self, slots: Slots) -> None:
        """This peer has read these slots."""
        with self._lock:
            self._next = slots[1]
            self._add([slots])

    def report(self, claim_end: int = 0) -> ReadingReport:
        """`claim_end`: the slot that this peer may reach before the others have its next report."""
        with self._lock:
            slot = self._next
            pass_end = -(-slot // self._pass_slots) * self._pass_slots
            claim_end = max(slot, min(claim_end, pass_end, self._unread_until(slot)))
            return ReadingReport(tuple(self._longest(REPORTED_RANGES)), (slot, claim_end))

    def read_ranges(self) -> list[Slots]:
        """All slots that are known to be read, for a checkpoint."""
        with self._lock:
            return list(self._read)

    def _add(self, ranges: Iterable[Slots]) -> None:
        self._read = _merged([*self._read, *ranges])
        self._read = self._longest(KEPT_RANGES)

    def _longest(self, count: int) -> list[Slots]:
        """The range that this peer is extending is always among them, since no other peer can report it."""
        if len(self._read) <= count:
            return self._read
        ranked = sorted(self._read, key=lambda one: (not one[0] < self._next <= one[1], one[0] - one[1]))
        return sorted(ranked[:count])

    def _unread_until(self, slot: int) -> int:
        """The first slot from `slot` on that is read."""
        index = bisect.bisect_right(self._read, slot, key=lambda one: one[1])
        return max(slot, self._read[index][0]) if index < len(self._read) else 2**62


def _merged(ranges: Iterable[Slots]) -> list[Slots]:
    """The same slots as sorted ranges that do not touch."""
    merged: list[Slots] = []
    for first, end in sorted(one for one in ranges if one[0] < one[1]):
        if merged and first <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(end, merged[-1][1])
        else:
            merged.append((first, end))
    return merged


def _gaps(taken: Sequence[Slots], within: Slots) -> Iterator[Slots]:
    """The ranges of `within` that are not in `taken`, which is merged."""
    at, last = within
    for index in range(bisect.bisect_right(taken, at, key=lambda one: one[1]), len(taken)):
        first, end = taken[index]
        if first >= last:
            break
        if at < first:
            yield at, first
        at = end
    if at < last:
        yield at, last
