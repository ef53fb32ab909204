"""Limits how many bytes of tensors a link has in flight, so that a heartbeat behind them is not late.

Bytes that are written to a link wait in libp2p, in the kernel and in the home router until the uplink has sent them,
and later ones wait behind them: up to several megabytes, which take seconds on 10 Mbit/s. Without a limit, peers count
as dead while they send. So the receiver reports how much has arrived, and when. The sender keeps only as much in flight
as keeps the delay within `TARGET_S` of the smallest one that was seen: LEDBAT (RFC 6817), applied to a window as in TCP
Vegas. Only the delay towards the receiver counts. Its reports come back behind its own bodies, so with round trips as
the measure, two peers that send to each other each mistake the other's queue for their own, and both lines are half
empty. The two clocks need not agree, because delays are only compared with each other. Until the path has been full
once, the window doubles each round trip, as in TCP's slow start.

TCP restarts slow start after each pause, with 14 kB per round trip, and bytes that wait for it look like a full path.
The path is not full as long as more bytes arrive in each round trip than in the one before; BBR (Cardwell et al. 2016)
detects the end of its start-up in the same way. The window does not shrink before that. If it did, neither TCP nor the
window could grow: this gave 13 Mbit/s on a line of 100.

Bodies that follow each other for hours, as microbatches do, are called steady and sent more carefully. As bursts they
meet in the queues of the routers at both ends. On lines that are full in both directions TCP then loses packets and
sends too little for seconds, which delays the whole pipeline: four stages on lines of 100 Mbit/s reach 0.65 of what the
lines allow with bursts, and 0.70 to 0.79 with steady pacing. (Sending at slightly more than the mean rate gives 0.80 in
some runs and 0.63 in others, because then every link is nearly a bottleneck. Links that were limited by hand to half
the line's rate give 0.81.) Once both sides know what their lines carry, a stream keeps to its share of them:
bandwidth.py.

The clock is an argument, so a link, a test and a simulation run the same code.
"""

from collections import deque
from dataclasses import dataclass

ACK_BYTES = 64 * 1024
"""The receiver sends one acknowledgment per this many body bytes. Smaller bodies get none and need none"""
MIN_WINDOW = 2 * ACK_BYTES
FIRST_WINDOW = 4 * ACK_BYTES
MAX_WINDOW = 64 * 1024 * 1024
TARGET_S = 0.1
"""Queueing delay that this link may add. Home routers buffer 100 ms and more; with a lower limit a busy CPU would look
like a queue"""
STEADY_TARGET_S, STEADY_PACE, STEADY_BYTES = 0.04, 1.05, 256 * 1024
"""Delay target, pacing factor and minimum size of steady bodies. The target is lower because mistaking a busy CPU for a
queue costs a stream less than a lost packet. The factor is relative to the path's rate"""
STANDING_S = 0.2
"""The delay of a steady stream's queue is the smallest delay in this time (CoDel, RFC 8289). Single bytes are also late
because they waited for a processor; if each of them counted as a queue, windows would be closed a third of the time"""
OPENING_PROBE, PROBE, PROBE_AFTER_S = 1.6, 1.15, 1.0
"""A steady stream keeps to its share of the lines (bandwidth.py) while there is a queue on its path and `PROBE_AFTER_S`
longer. At other times it is `PROBE` times as fast, because a share is only known as far as the line was ever full, and
`OPENING_PROBE` times until the first queue"""
CATCH_UP, LAG_S = 1.2, 0.05
"""A steady stream makes up for what it could not send in the last `LAG_S`, at `CATCH_UP` times its rate"""
DELAY_MEMORY_S = 30.0
"""The smallest delay within this time is used as the delay of the empty path"""
GROWTH = 0.25
"""Share by which the window grows in a round trip, once the path has been full. Doubling it would add a whole round
trip of delay each time"""
PACE, BURST_S = 1.25, 0.01
"""Once the path has been full, bytes leave at most `PACE` times as fast as it was then, or is now, in bursts of at most
`BURST_S`. Without this, two peers that send to each other fall into step: the acknowledgment of one's bytes comes back
behind a whole window of the other's and releases a whole window at once, so that one of the lines is always empty. In a
simulation of 100 Mbit/s both lines are three quarters full without it, and full with it, with a shorter queue"""
SLOWEST, FASTEST = float(MIN_WINDOW), 1e12
"""Bounds on a rate in bytes per second, whatever clock the other side reports. So pauses are short, and only the window
slows the sender on a slow line"""
RATE_MEMORY_S = 2.0
"""The highest rate within this time is used, as in BBR. A measured rate is too low if there was nothing to send or a
machine was busy, and never much too high"""
OPENING = 1.25
"""While TCP grows, each round trip brings at least this many times as much as the one before, even with the queue that
this causes"""
FLAT_ROUND_TRIPS = 2
"""After this many round trips in a row without such growth, the path is the limit"""


@dataclass(frozen=True, slots=True)
class _Mark:
    """The state of a link right after a write."""

    sent: int
    at: float
    arrived: int
    """The bytes that were acknowledged by then"""
    there_at: float | None
    """When those bytes had arrived, by the other side's clock. It is None if the link was idle, so that no rate can be
    derived"""


class Pacing:
    """One direction of one link. Times are seconds on the caller's clock, except `there_at`, which is on the other
    side's."""

    def __init__(self) -> None:
        self.window = FIRST_WINDOW
        self.bytes_per_s = 0.0
        """The highest delivery rate of the last `RATE_MEMORY_S`"""
        self.round_trip_s = float("inf")
        """The shortest time until bytes were acknowledged"""
        self.is_steady = False
        """Whether the bodies that are being sent are steady (see the module's docstring)"""
        self.told_share = 0.0
        """The share of the receiver's line in bytes per second, as reported by the receiver, or 0 if it is unknown"""
        self.sent = self.arrived = 0
        self.progress_at = float("-inf")
        """When something arrived last, or when bytes were sent after a pause"""
        self.left_at = float("-inf")
        """When the newest acknowledged bytes left this machine, estimated from their arrival and the path's smallest
        delay"""
        self._marks: deque[_Mark] = deque()
        self._there_at: float | None = None
        self._free_at = self._caught_up_at = float("-inf")
        self._full_rate = 0.0
        self._delays: deque[tuple[float, float]] = deque()
        self._late: deque[tuple[float, float]] = deque()
        self._rates: deque[tuple[float, float]] = deque()
        self._limited = self._was_full = False
        self._queued_at = float("-inf")
        self._round_trip_ends = self._flat = 0
        self._best = self._reference = 0.0
        """The highest rate of this round trip, and the one that it must exceed"""

    def room(self) -> int:
        """Bytes that may be sent now."""
        free = self.window - (self.sent - self.arrived)
        if free <= 0:
            self._limited = True
        return free

    def wait_s(self, now: float) -> float:
        """How long the next bytes should wait although there is room for them."""
        return max(0.0, self._free_at - now, self._caught_up_at - now)

    def on_sent(self, size: int, *, now: float, own_share: float = 0.0) -> None:
        """Record that bytes were sent. `own_share`: share of this machine's line in bytes per second (bandwidth.py); 0
        if unknown."""
        # idle until now, so TCP and the measurement both restart. The last bytes of a body are never acknowledged
        if self.sent - self.arrived < ACK_BYTES:
            self.progress_at = now
            self._there_at = None
            self._flat = 0
            self._best = 0.0
            self._reference = 0.0
            self._round_trip_ends = self.sent + size
        self.sent += size
        shares = [share for share in (own_share, self.told_share) if share > 0]
        if self.is_steady and shares:
            pace = max(self._probe(now) * min(shares), SLOWEST)
            self._free_at = max(self._free_at, now - LAG_S) + size / pace
            self._caught_up_at = max(self._caught_up_at, now - BURST_S) + size / (CATCH_UP * pace)
        elif self._was_full:  # after a pause too little is measured, so the rate of the full path counts as well
            pace = (STEADY_PACE if self.is_steady else PACE) * max(self.bytes_per_s, self._full_rate, SLOWEST)
            self._free_at = max(self._free_at, now - BURST_S) + size / pace
        self._marks.append(_Mark(self.sent, now, self.arrived, self._there_at))

    def on_ack(self, total: int, *, there_at: float, now: float) -> None:
        """Record that the other side had `total` bytes of bodies at `there_at` of its own clock, which may have any
        zero. An impossible number is ignored."""
        if not self.arrived < total <= self.sent:
            return
        newly = total - self.arrived
        self.arrived = total
        self.progress_at = now
        self._there_at = there_at
        self.left_at = now
        mark = self._newest_mark(total)
        if mark is None:
            return
        rtt_s = now - mark.at
        self.round_trip_s = min(self.round_trip_s, rtt_s)
        elapsed_s = rtt_s if mark.there_at is None else there_at - mark.there_at
        if elapsed_s > 0:
            rate = min((total - mark.arrived) / elapsed_s, FASTEST)
            self.bytes_per_s = -_smallest(self._rates, -rate, now, memory_s=RATE_MEMORY_S)
            self._follow(rate)
        delay_s = there_at - mark.at
        least_s = _smallest(self._delays, delay_s, now, memory_s=DELAY_MEMORY_S)
        standing_s = _smallest(self._late, delay_s, now, memory_s=STANDING_S)
        self.left_at = min(max(there_at - least_s, mark.at), now)
        queue_s = (standing_s if self.is_steady else delay_s) - least_s
        empty_s = max(0.0, rtt_s - queue_s)  # the round trip without this link's queueing delay
        target_s = STEADY_TARGET_S if self.is_steady else TARGET_S
        if queue_s > target_s:
            self._queued_at = now
            if self._flat >= FLAT_ROUND_TRIPS:
                self._was_full, self._full_rate = True, self.bytes_per_s
                self._resize(int(self.bytes_per_s * (empty_s + target_s / 2)))
        elif self._limited:
            filled = self._was_full and self.window >= self.bytes_per_s * empty_s
            self._resize(self.window + int(newly * (GROWTH if filled else 1)))
        self._limited = False

    def _probe(self, now: float) -> float:
        if self._queued_at == float("-inf"):
            return OPENING_PROBE
        return 1.0 if now - self._queued_at < PROBE_AFTER_S else PROBE

    def _newest_mark(self, total: int) -> _Mark | None:
        """The mark of the newest bytes that are known to have arrived."""
        mark = None
        while self._marks and self._marks[0].sent <= total:
            mark = self._marks.popleft()
        return mark

    def _follow(self, rate: float) -> None:
        """Count the consecutive round trips in which the delivery rate did not grow."""
        self._best = max(self._best, rate)
        if self.arrived < self._round_trip_ends:
            return
        if self._best >= OPENING * self._reference:
            self._flat, self._reference = 0, self._best
        else:
            self._flat += 1
        self._best, self._round_trip_ends = 0.0, self.sent

    def _resize(self, window: int) -> None:
        self.window = min(max(window, MIN_WINDOW), MAX_WINDOW)


def _smallest(known: deque[tuple[float, float]], value: float, now: float, *, memory_s: float) -> float:
    """Add a value to those of the last `memory_s` and return the smallest. `known` keeps only those that can still
    become the minimum."""
    while known and known[-1][0] >= value:
        known.pop()
    known.append((value, now))
    while now - known[0][1] > memory_s:
        known.popleft()
    return known[0][0]
