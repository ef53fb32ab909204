"""How many peers a run can use, and what limits their number."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from swarm.averaging.state import scaling
from swarm.config import RunConfig
from swarm.forecast.round_time import round_time
from swarm.forecast.topology import LineTopology


def describe_peers(
    run: RunConfig, *, has_seats: bool, lines: LineTopology | None, round_bytes: Sequence[int],
    round_values: Sequence[int], buffers: int,
) -> dict[str, Any]:
    """As plain data. `round_bytes`, `round_values`: of each fragment; `buffers`: see `round_time`."""
    averaging, step_tokens = run.averaging, run.train.batch_sequences * run.train.sequence_length
    limits = {"seats": averaging.seats} if has_seats else {}
    if not averaging.adaptive:  # a round has a fixed number of tokens, and each peer needs a step in it
        limits["tokens_per_round"] = max(1, averaging.tokens_per_round // step_tokens)
    limited_by = min(limits, key=limits.__getitem__)
    useful, least_s = limits[limited_by], None
    if lines is not None and has_seats:
        slowest = min(lines.lines, key=lambda line: line.up_bits_per_s or float("inf"))
        size, values = max(zip(round_bytes, round_values, strict=True))
        all_seats = LineTopology((slowest,)).first(averaging.seats)
        round_s = round_time(all_seats, round_bytes=size, num_values=values, buffers=buffers).total_s
        least_s = max(averaging.min_round_s, 2 * round_s)
    return {
        "useful": useful, "limited_by": limited_by, "seats": limits.get("seats"), "least_round_s": least_s,
        "speed_up": scaling.speed_up(useful) if averaging.adaptive else None,
    }
