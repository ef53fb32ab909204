"""Estimates the duration of a round, from its proposal until the last of its K members has applied the result.

    legs          four messages one after the other (proposal, push, result, commit), each at the latency of the two
                  members that are furthest apart
    sending       2 (K - 1) / K of the encoded fragment up each line, and as much down, with TCP's headers, over the
                  slowest line or path. Connections are idle before a round, so each begins in TCP slow start: ten
                  packets, doubled every round trip (RFC 5681, 6928)
    arithmetic    encoding, reduction, decoding, outer step and hashes. A fragment travels in parts, so most of the work
                  before the result overlaps with sending; the outer step does not

The protocol is described in averaging/round/protocol.py. The constants below were measured.
"""

import math
from dataclasses import dataclass

from swarm.averaging.state import policy
from swarm.codec.quantise import BLOCK_VALUES
from swarm.host.hardware.averaging_memory import FEWEST_KERNEL_VALUES
from swarm.plan.topology import Line, LineTopology

LEGS = 4
"""The legs of a round are the proposal, push, result and commit"""
TCP_OVER_PAYLOAD = 1.036
"""Bytes on the wire for each byte of payload: packets of 1500 bytes carry 1448. Encryption is not counted."""
ROUND_LINE_SHARE = 0.56
"""Share of the lines' rate that is reached while all members send to all others, in both directions."""
INITIAL_WINDOW_BYTES = 10 * 1448
"""TCP's initial congestion window, which applies again after an idle period"""
MAX_WINDOW_BYTES = 3.5e6
"""Limit on a connection's bytes in flight with Linux's default buffers: 280 Mbit/s at a round trip of 100 ms."""
CONTRIBUTE_NS, ENCODE_NS, REDUCE_NS, DECODE_NS = 10.0, 11.0, 12.0, 4.0
"""CPU time for each value of the fragment, on one core of an EPYC with 10 M values: copy the drift; encode it and keep
the error; decode, compare, add up and encode all members' values of this member's own parts; decode the results"""
APPLY_NS, BUFFER_NS = 16.0, 8.5
"""The outer step with its hash and the update of the working weights; and more for each vector of outer momentum"""
KERNEL_SHARE = 1 / 3
"""The share of these times that remains for a fragment that is large enough for the compiled kernels"""
FILE_NS = 10.0
REPLAY_NS = 2.0
"""Further time for a state in files: to read and write, and for each earlier outer step that is repeated"""


@dataclass(frozen=True)
class RoundTime:
    """The parts of a round's duration, and its traffic."""

    legs_s: float
    sending_s: float
    line_s: float
    """The time for which the slowest line is saturated: `sending_s` without TCP's slow start"""
    arithmetic_s: float
    """The time of the arithmetic that does not overlap with sending"""
    wire_bytes: float
    """The bytes that are sent by each member"""
    cpu_s: float
    """CPU time at each member"""

    @property
    def total_s(self) -> float:
        return self.legs_s + self.sending_s + self.arithmetic_s


def round_time(
    lines: LineTopology,
    *,
    round_bytes: int,
    num_values: int,
    buffers: int = 1,
    cores: float = 1.0,
    replayed_steps: float | None = None,
) -> RoundTime:
    """Estimate a round of a fragment with `num_values` values, encoded in `round_bytes`, with one member per line.
    `buffers`: number of outer momentum vectors. `cores`: CPU cores available for rounds; at most one is used.
    `replayed_steps`: the outer steps that a round repeats if the state is in files."""
    count = len(lines)
    s_per_ns = 1e-9 * num_values / min(1.0, cores)
    slow = s_per_ns * (KERNEL_SHARE if num_values >= FEWEST_KERNEL_VALUES else 1.0)
    before = (CONTRIBUTE_NS + ENCODE_NS + REDUCE_NS) * slow
    after = (DECODE_NS + APPLY_NS + BUFFER_NS * buffers) * slow
    if replayed_steps is not None:
        after += (FILE_NS + REPLAY_NS * replayed_steps) * s_per_ns
    cpu_s = (before + after) * min(1.0, cores)
    if count < 2:
        return RoundTime(0.0, 0.0, 0.0, before + after, 0.0, cpu_s)
    parts = parts_per_reducer(num_values, count)
    exposed = (CONTRIBUTE_NS + (ENCODE_NS + REDUCE_NS) / parts) * slow
    hidden = before - exposed
    each = TCP_OVER_PAYLOAD * 2 * round_bytes / count
    loads = _loads(lines, each)
    sending_s = max(send_s(size, rate, rtt_s=rtt_s, connections=others) for size, rate, rtt_s, others in loads)
    line_s = max(size / rate for size, rate, _, _ in loads)
    legs_s = LEGS * max(lines.latency_s(a, b) for a, b in _pairs(lines))
    return RoundTime(legs_s, max(sending_s, hidden), line_s, exposed + after, each * (count - 1), cpu_s)


def parts_per_reducer(num_values: int, count: int) -> int:
    """Number of parts in which each reducer's share of a fragment travels."""
    num_blocks = max(1, -(-num_values // BLOCK_VALUES))
    parts = policy.split_into_parts(num_blocks, [str(member) for member in range(count)])
    return len(parts) // len({reducer for _, _, reducer in parts})


def send_s(size: float, rate: float, *, rtt_s: float, connections: int = 1) -> float:
    """Seconds to send `size` bytes at `rate` bytes/s, divided among `connections` that start after a pause."""
    if rtt_s <= 0:
        return size / rate
    limit = min(rate * rtt_s, connections * MAX_WINDOW_BYTES)
    window = min(float(connections * INITIAL_WINDOW_BYTES), limit)
    seconds = 0.0
    while window < min(size, limit):
        size -= window
        seconds += rtt_s
        window = min(2 * window, limit)
    return seconds + size / (limit / rtt_s)


def _loads(lines: LineTopology, each: float) -> list[tuple[float, float, float, int]]:
    """(bytes, bytes/s, round-trip seconds, connections) of every line, up and down, and of every path between two
    members. `each`: bytes from any member to any other."""
    others = len(lines) - 1
    found = []
    for line in lines.lines:
        rtt_s = 2 * max(lines.latency_s(line, other) for other in lines.lines if other is not line)
        for bits_per_s in (line.up_bits_per_s, line.down_bits_per_s):
            found.append((each * others, ROUND_LINE_SHARE * (bits_per_s or math.inf) / 8, rtt_s, others))
    for a, b in _pairs(lines):
        found.append((each, ROUND_LINE_SHARE * (lines.bits_per_s(a, b) or math.inf) / 8, 2 * lines.latency_s(a, b), 1))
    return found


def _pairs(lines: LineTopology) -> list[tuple[Line, Line]]:
    return [(a, b) for index, a in enumerate(lines.lines) for b in lines.lines[index + 1 :]]
