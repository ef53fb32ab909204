"""Estimates the bandwidth of this machine's internet connection, and the share of it that each stream may use.

In a pipeline each line carries activations to one neighbor and gradients to the other, and receives as much. A sender
that learns from delays how fast a body may leave (pacing.py) has sent the body before it has learned the rate, and
starts over with the next one: four stages on lines of 50 Mbit/s reached 0.66 of what the lines allow, and 0.85 if each
link was limited by hand to half the line. So each machine measures what passes while its line is busy, divides it by
the number of active streams, and tells senders their share with each acknowledgment. A sender keeps to the smaller one
of that share and the share of its own line.

The clock is an argument.
"""

import math
from collections import deque
from collections.abc import Hashable

WINDOW_S = 1.0
"""Busy time of the line that one measurement covers. Shorter windows measured twice the line's rate if bytes had waited
for a busy CPU. With such shares the outer stages of a pipeline starved the inner ones, whose windows closed"""
LEAST_BURST_S, GAP_S = 0.12, 0.1
"""Only bursts of at least the first length count, and a pause longer than the second one ends a burst. Counting all
bursts finds twice the line's rate again. With 0.3 s, which is more than a microbatch takes on 100 Mbit/s, the rate
would be unknown for the first minute"""
WINDOWS = 30
"""The number of measurements that are kept"""
RARE = 0.05
"""The share of the fastest measurements that are discarded as outliers"""
MEMORY_S, STREAM_BYTES = 2.0, 256 * 1024
"""A stream is active while its bytes, decayed with the time constant `MEMORY_S`, are at least `STREAM_BYTES`.
Microbatches follow each other sooner than that, and a stream that only trickles takes no share from others"""


class BandwidthEstimator:
    """One direction of the line. `stream` is any key that identifies a stream; only bytes of bodies are counted."""

    def __init__(self) -> None:
        self.bytes_per_s = 0.0
        """The highest throughput measured on the saturated connection, or 0 if it is unknown"""
        self._rates: deque[float] = deque(maxlen=WINDOWS)
        self._last = float("-inf")
        self._bytes, self._busy_s = 0, 0.0
        """The bytes and busy time of the current measurement"""
        self._burst_bytes = 0
        self._burst_s = 0.0
        self._brought: dict[Hashable, tuple[float, float]] = {}
        """For each stream, its bytes weighted by their age, and the time to which that refers"""

    def on_bytes(self, stream: Hashable, size: int, *, now: float) -> None:
        """Count `size` bytes that have arrived. For bytes that this machine sent, the receivers report when they
        arrived, so `now` may go back a little."""
        self._brought[stream] = self._weighed(stream, now) + size, now
        pause_s = now - self._last
        self._last = max(now, self._last)
        if pause_s > GAP_S:
            self._end_burst()
            return  # it is not known when these bytes began, so the measurement starts with the next ones
        self._burst_bytes += size
        self._burst_s += max(0.0, pause_s)
        if self._burst_s >= LEAST_BURST_S and self._busy_s + self._burst_s >= WINDOW_S:
            self._end_burst()

    def share_bytes_per_s(self, stream: Hashable, *, now: float) -> float:
        """The stream's share of the line in bytes per second; 0 if unknown."""
        self._brought = {other: said for other, said in self._brought.items() if now - said[1] < 10 * MEMORY_S}
        busy = {other for other in self._brought if self._weighed(other, now) >= STREAM_BYTES}
        return self.bytes_per_s / len(busy | {stream})

    def _weighed(self, stream: Hashable, now: float) -> float:
        weighed, at = self._brought.get(stream, (0.0, now))
        return weighed * math.exp((at - now) / MEMORY_S)

    def _end_burst(self) -> None:
        if self._burst_s >= LEAST_BURST_S:
            self._bytes, self._busy_s = self._bytes + self._burst_bytes, self._busy_s + self._burst_s
        self._burst_bytes = 0
        self._burst_s = 0.0
        if self._busy_s >= WINDOW_S:
            self._rates.append(self._bytes / self._busy_s)
            self.bytes_per_s = sorted(self._rates)[-1 - int(RARE * len(self._rates))]
            self._bytes = 0
            self._busy_s = 0.0
