"""Forecasts how much sooner friends with equal machines and connections would end an adaptive run."""

from __future__ import annotations

import functools

from swarm.averaging.state import scaling
from swarm.config import RunConfig
from swarm.forecast.needs import Costs
from swarm.forecast.round_time import round_time
from swarm.forecast.topology import LineTopology, parse_line

LEAST_GAIN = 1.1
"""A smaller speed-up is within the error of the forecast"""
COMPARED_PEERS = 8
RISKY_PASSES = 2.0
"""Peers that read the text this many times as often as one peer would may memorize it"""


def home_line(upload_bytes_per_s: float) -> LineTopology:
    """A typical home connection with this upload speed."""
    megabits = 8 * upload_bytes_per_s / 1e6
    return LineTopology((parse_line(f"{megabits:f}/{5 * megabits:f}/80ms"),))


def times_sooner(run: RunConfig, costs: Costs, *, peers: int, tokens_per_s: float, upload_bytes_per_s: float) -> float:
    """The time of one peer divided by that of `peers` equal peers, including the wait for their last round."""
    if peers == 1:
        return 1.0
    lines = home_line(upload_bytes_per_s).first(peers)
    rounds = [
        round_time(lines, round_bytes=size, num_values=values, buffers=0)
        for size, values in zip(costs.round_bytes, costs.round_values, strict=True)
    ]
    round_s = max(sum(one.line_s for one in rounds), *(one.total_s for one in rounds))
    speed_up = scaling.speed_up_of(run, [max(run.averaging.tokens_per_round, round_s * tokens_per_s)] * peers)
    alone_s = run.train.total_tokens / tokens_per_s
    return alone_s / (alone_s / speed_up + round_s)


def fastest_peers(run: RunConfig, costs: Costs, *, tokens_per_s: float, upload_bytes_per_s: float) -> int:
    """The number of peers, up to `COMPARED_PEERS`, that ends the run soonest. Each further one makes rounds longer."""
    gain = functools.partial(times_sooner, run, costs, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
    return max(range(1, COMPARED_PEERS + 1), key=lambda peers: gain(peers=peers))


def describe_gain(run: RunConfig, costs: Costs, *, tokens_per_s: float, upload_bytes_per_s: float) -> str:
    """What one friend and three friends would gain, and what they risk, for a person."""
    two, four = (
        times_sooner(run, costs, peers=peers, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
        for peers in (2, 4)
    )
    line = f"at {8 * upload_bytes_per_s / 1e6:.3g} Mbit/s of upload (--expected-upload)"
    if scaling.limits_of(run).speed_up(4) < LEAST_GAIN:
        gain = "would not end this run sooner: it has too few steps to divide among peers"
    elif max(two, four) < LEAST_GAIN:
        gain = f"would not end this run sooner {line}: it is too short for the time that a round takes"
    else:
        gain = f"with machines like this one, training ends {two:.1f} times sooner with one and {four:.1f} with three"
        gain += f", {line}"
        peers = fastest_peers(run, costs, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
        if peers < COMPARED_PEERS:
            gain += f". Invite at most {peers - 1}: more would only make rounds longer"
    if (passes := 4 / max(1.0, four)) < RISKY_PASSES:
        return gain
    return f"{gain}. With three, the text is read {passes:.1f} times as often as alone, which can cause overfitting"
