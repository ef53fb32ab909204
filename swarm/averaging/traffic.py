"""Estimates how much a peer uploads in a day. It downloads about as much."""

import math

from swarm.averaging.decisions.opening import FEWEST_RESTED_ROUNDS, LINE_SHARE
from swarm.averaging.decisions.shares import uploaded_fragments
from swarm.config import RunConfig

DAY_S = 86_400
USUAL_PEERS = 4
USUAL_UPLOAD_BYTES_PER_S = 1_250_000
"""What all plans assume of an uplink that is neither stated nor measured"""
MOST_DAILY_BYTES = round(DAY_S * LINE_SHARE * USUAL_UPLOAD_BYTES_PER_S)
MEASURED_S = 1800.0
"""Traffic is extrapolated once it has been measured for this long, which covers several rounds of a large model"""


def shortest_interval_s(upload_s: float, run_s: float) -> float:
    """The least time between two rounds of a fragment, if one round of each takes `upload_s` and the run `run_s`."""
    return max(upload_s, min(upload_s / LINE_SHARE, run_s / FEWEST_RESTED_ROUNDS))


def daily_round_bytes(
    run: RunConfig, round_bytes: int, *, tokens_per_s: float, upload_bytes_per_s: float = USUAL_UPLOAD_BYTES_PER_S
) -> int:
    """The bytes that each of `USUAL_PEERS` equal peers sends in a day. `round_bytes` is the size of one contribution to
    each fragment. A speed of 0 is unknown, and gives the most that the uplink allows."""
    sent = uploaded_fragments(1 / USUAL_PEERS, USUAL_PEERS) * round_bytes
    if not sent:
        return 0
    due_s = 0.0
    run_s = math.inf
    if tokens_per_s:
        counted_peers = 1 if run.averaging.pace.follows_peers else USUAL_PEERS
        due_s = min(run.averaging.tokens_per_round / (counted_peers * tokens_per_s), run.averaging.max_round_s)
        run_s = run.train.total_tokens / (USUAL_PEERS * tokens_per_s)
    return round(DAY_S * sent / max(due_s, shortest_interval_s(sent / upload_bytes_per_s, run_s)))


def total_round_bytes(run: RunConfig, round_bytes: int) -> int:
    """The bytes that a peer sends in all rounds that the run's tokens call for. Unlike `daily_round_bytes`, it needs no
    speed."""
    rounds = math.ceil(run.train.total_tokens / run.averaging.tokens_per_round)
    return round(rounds * uploaded_fragments(1 / USUAL_PEERS, USUAL_PEERS) * round_bytes)


class DailyTraffic:
    """Extrapolates what a peer has sent since it was last alone."""

    def __init__(self) -> None:
        self._start: tuple[float, int] | None = None

    def measured(self, bytes_sent: int, *, is_alone: bool, now: float) -> int | None:
        """Bytes per day, or None if it is too early to tell."""
        if is_alone or self._start is None:
            self._start = now, bytes_sent
        began_at, bytes_before = self._start
        if now - began_at < MEASURED_S:
            return None
        return round(DAY_S * (bytes_sent - bytes_before) / (now - began_at))
