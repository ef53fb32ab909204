"""Divides each pass over a text among the peers, without a coordinator.

All peers number the text alike: a pass is a range of slots, and the passes follow each other on one line. Each peer
keeps the set of slots that any peer has read, and reports it to the others. The set only grows, so reports can be late,
lost or repeated, and what a peer has read stays known after it has left.

A peer reads forward until it meets slots that are read, and then jumps to the unread slots of the earliest pass. So a
fast peer takes over what slow ones have not reached, and a lone peer reads whole passes. Two rules prevent most double
reads while reports are under way: each peer claims the slots that it will read next, and peers that jump at the same
time land at different places, by their rank. A false report costs nothing but the order of the rows.
"""

import bisect
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

Slots = tuple[int, int]
"""[first, end)"""
REPORTED_RANGES, KEPT_RANGES = 32, 1024
"""The most ranges in a report, and in a peer's memory. The shortest ones are forgotten, and may be read again"""
LAST_BELIEVED_SLOT = 2**50
"""Reports that go further are ignored, so that no peer can push the others' numbers beyond what messages can hold"""
ROW_CLAIM_S = 4.0
"""A peer claims as many rows as it has read in this time: a report takes up to 2 s to reach another peer, and that
peer's answer as long"""


class ReadingReport(NamedTuple):
    """What one peer reports to the others."""

    read: tuple[Slots, ...] = ()
    """The slots that it or any other peer has read"""
    claim: Slots = (0, 0)
    """The slots that it will read before the others hear from it again"""


ReadingReports = Mapping[str, ReadingReport]
"""One peer's reports, by a key that begins with PHASE/SOURCE"""


class PassSplit:
    """One peer's view of who has read what. Safe from any thread.

    `reader`: this peer's id; `read` and `next_slot`: from a checkpoint."""

    def __init__(self, reader: str, *, pass_slots: int, read: Iterable[Slots] = (), next_slot: int = 0) -> None:
        self._reader = reader
        self._pass_slots = pass_slots
        self._read = _merged(read)
        self._others: Mapping[str, ReadingReport] = {}
        self._next = next_slot
        """The slot after the last one that this peer has read, or 0 if it has not begun"""
        self._lock = threading.Lock()

    def learn(self, others: Mapping[str, ReadingReport]) -> None:
        """Take in which slots the others have read. `others`: the newest report of each living peer that reads this
        text or is about to, by id."""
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

    @property
    def position(self) -> int:
        """The slot after this peer's last one."""
        return self._next

    def next_slot(self) -> int | None:
        """The slot after this peer's last one; None if it is taken or begins a pass, so that the peer has to jump."""
        slot = self._next
        return slot if self.may_continue_at(slot) else None

    def may_continue_at(self, slot: int) -> bool:
        with self._lock:
            # of two peers that read the same slots side by side, the one with the lower id stays
            claims = (report.claim for peer_id, report in self._others.items() if peer_id < self._reader)
            is_taken = self._unread_until(slot) == slot or any(first <= slot < end for first, end in claims)
            return not is_taken and slot % self._pass_slots != 0

    def jump_target(
        self,
        usable: Callable[[int], Sequence[Slots]] | None = None,
        *,
        entries: Callable[[int], Sequence[int]] | None = None,
        without: Slots = (0, 0),
        lone_start: float = 0.0,
    ) -> int:
        """A slot that is neither read nor claimed, in the earliest pass that has one.

        `usable(pass number)`: the slots of a pass that this peer has the text of, at least one. Default: all.
        `entries(pass number)`: slots that are preferred as long as there is a free one for each peer.
        `without`: further slots to treat as read.
        `lone_start`: the fraction of a new pass at which a peer begins if it knows no other. Peers that cannot reach
        each other would otherwise all read the same rows."""
        with self._lock:
            claims = [report.claim for report in self._others.values() if report.claim[1] <= LAST_BELIEVED_SLOT]
            taken = _merged([*self._read, *claims, without])
            rank = sum(peer_id < self._reader for peer_id in self._others)
            peers = len(self._others) + 1
        start = 0
        while True:
            number = next(_gaps(taken, (start, 2**62)))[0] // self._pass_slots
            start = (number + 1) * self._pass_slots
            parts = [(start - self._pass_slots, start)] if usable is None else usable(number)
            free = [gap for part in parts for gap in _gaps(taken, part)]
            is_new = free == parts
            preferred = [gap for slot in entries(number) for gap in _gaps(taken, (slot, slot + 1))] if entries else []
            if len(preferred) >= peers:
                free = preferred
            count = sum(end - first for first, end in free)
            skipped = int(count * lone_start) if is_new and peers == 1 else count * rank // peers
            for first, end in free:
                if skipped < end - first:
                    return first + skipped
                skipped -= end - first

    def mark_read(self, slots: Slots) -> None:
        """Record that this peer has read these slots."""
        with self._lock:
            self._next = slots[1]
            self._add([slots])

    def report(self, claim_end: int = 0) -> ReadingReport:
        """What this peer has read, and the slots that it claims next. `claim_end`: the slot that this peer may reach
        before the others have its next report."""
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
