"""When a long transfer will end, or why it will not."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

from swarm.averaging.commits.context import Context
from swarm.events import Warning
from swarm.units import format_bytes, format_time_left

WINDOW_S = 600.0
"""It covers rounds and the pauses between them"""
LONGEST_PAUSE_S = 60.0
"""Between two attempts of the same transfer"""
DONOR_SHARE = 0.25
"""A peer that receives less than this share of its fastest donor's uplink is probably limited by its own line"""
ADVICE = {
    "the disk is nearly full": "Free some disk space, or start again with --home on another disk",
    "its downlink seems too slow for this run": "Use a faster connection, or hold fewer layers with --fragments",
    "the other peers send too little": "Ask them to stay online, to raise --max-upload, and to free some disk space",
}
DISK, DOWNLINK, DONORS = ADVICE


class _Sample(NamedTuple):
    time: float
    left_bytes: int
    received_bytes: int


class Outlook:
    def __init__(self, context: Context) -> None:
        self._context = context
        self._samples: deque[_Sample] = deque()
        self._fragments: set[int] = set()
        self._reported: set[str] = set()

    def update(self, left: Mapping[int, int], now: float, *, is_needed: bool) -> str:
        """Record the missing bytes of each fragment, and describe them. With `is_needed`, it warns if they stay."""
        samples = self._samples
        if samples and now - samples[-1].time > LONGEST_PAUSE_S:
            self._fragments.clear()
            self._reported.clear()
        missing = {fragment for fragment, size in left.items() if size}
        if not missing:
            return ""
        if not missing <= self._fragments:
            self._fragments |= missing
            samples.clear()
        last = _Sample(now, sum(left.values()), self._context.endpoint.bytes_received)
        samples.append(last)
        if len(samples) == 1:
            return ""
        while now - samples[1].time >= WINDOW_S:
            samples.popleft()
        seconds = now - samples[0].time
        gained = samples[0].left_bytes - last.left_bytes
        size = f"{format_bytes(last.left_bytes)} to go"
        if gained > 0:
            return f"{size}, about {format_time_left(seconds * last.left_bytes / gained)} left"
        if seconds < WINDOW_S or not is_needed:
            return f"{size}, not advancing"
        reason = self._reason(max(left.values()), (last.received_bytes - samples[0].received_bytes) / seconds)
        if reason not in self._reported:
            self._reported.add(reason)
            self._context.emit(Warning(f"this peer is behind and not catching up, because {reason}. {ADVICE[reason]}"))
        return f"{size}, not catching up: {reason}"

    def _reason(self, needed_bytes: int, bytes_per_s: float) -> str:
        if not self._context.spool.has_room(needed_bytes):
            return DISK
        rates = [status.upload_rate for status in self._context.directory.alive().values() if status.tips]
        is_flowing = self._context.windows.is_waiting
        return DOWNLINK if is_flowing and 0 < bytes_per_s < DONOR_SHARE * max(rates, default=0) else DONORS
