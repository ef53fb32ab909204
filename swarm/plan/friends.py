"""Forecasts how much sooner friends with equal machines and connections would end an adaptive run."""

import functools

from swarm.averaging.methods import method_of
from swarm.averaging.seats import trainer_count
from swarm.config import RunConfig
from swarm.plan.needs import Costs
from swarm.plan.round_time import round_time
from swarm.plan.topology import LineTopology, parse_line

LEAST_GAIN = 1.1
"""A smaller speed-up is within the error of the forecast"""
COMPARED_PEERS = 8
RISKY_PASSES = 2.0
"""Peers that read the text this many times as often as one peer would may memorize it"""


def home_line(upload_bytes_per_s: float) -> LineTopology:
    """A typical home connection with this upload speed."""
    megabits = 8 * upload_bytes_per_s / 1e6
    return LineTopology((parse_line(f"{megabits:f}/{5 * megabits:f}/80ms"),))


def times_sooner(
    run: RunConfig, costs: Costs, *, peers: int, tokens_per_s: float, upload_bytes_per_s: float, all_train: bool = False
) -> float:
    """The time of one peer divided by that of `peers` equal peers, including the wait for their last round. Unless
    `all_train` is set, surplus peers stand by (averaging/seats/surplus.py)."""
    durations = _durations_s(run, costs, peers, tokens_per_s, upload_bytes_per_s)
    if all_train or sum(costs.round_bytes) < trainer_count.FEWEST_ROUND_BYTES:
        return durations[1] / durations[peers]
    return durations[1] / min(durations.values())


def fastest_peers(run: RunConfig, costs: Costs, *, tokens_per_s: float, upload_bytes_per_s: float) -> int:
    """The number of trainers, up to `COMPARED_PEERS`, that ends the run soonest."""
    durations = _durations_s(run, costs, COMPARED_PEERS, tokens_per_s, upload_bytes_per_s)
    return min(durations, key=durations.__getitem__)


def _durations_s(
    run: RunConfig, costs: Costs, peers: int, tokens_per_s: float, upload_bytes_per_s: float
) -> dict[int, float]:
    """The duration of the run for each number of trainers up to `peers`."""
    return {
        count: trainer_count.run_duration(run, [tokens_per_s] * count, _round_s(costs, count, upload_bytes_per_s))
        for count in range(1, peers + 1)
    }


def _round_s(costs: Costs, members: int, upload_bytes_per_s: float) -> float:
    if members == 1:
        return 0.0
    lines = home_line(upload_bytes_per_s).first(members)
    rounds = [
        round_time(lines, round_bytes=size, num_values=values, buffers=0)
        for size, values in zip(costs.round_bytes, costs.round_values, strict=True)
    ]
    return max(sum(one.line_s for one in rounds), *(one.total_s for one in rounds))


def describe_gain(
    run: RunConfig,
    costs: Costs,
    *,
    tokens_per_s: float,
    upload_bytes_per_s: float,
    text_passes: float = 1.0,
) -> str:
    """What one friend and three friends would gain, and what they risk, for a person. `text_passes`: how often one peer
    would read the text."""
    sooner = functools.partial(times_sooner, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
    all_train = not trainer_count.limits_trainers(run)
    two, four = (sooner(run, costs, peers=peers, all_train=all_train) for peers in (2, 4))
    line = f"at {8 * upload_bytes_per_s / 1e6:.3g} Mbit/s of upload (--expected-upload)"
    if method_of(run).limits.speed_up(4) < LEAST_GAIN:
        gain = "would not end this run sooner: it has too few steps to divide among peers"
    elif max(two, four) < LEAST_GAIN:
        gain = f"would not end this run sooner {line}: it is too short for the time that a round takes"
    else:
        gain = f"with machines like this one, training ends {two:.1f} times sooner with one and {four:.1f} with three"
        gain += f", {line}"
        peers = fastest_peers(run, costs, tokens_per_s=tokens_per_s, upload_bytes_per_s=upload_bytes_per_s)
        if peers < COMPARED_PEERS:
            gain += f". Invite at most {peers - 1}: more would not end it sooner"
    passes = 4 / max(1.0, sooner(run, costs, peers=4, all_train=True))
    if passes * min(1.0, text_passes) < RISKY_PASSES:
        return gain
    risk = f"the text is read {passes:.1f} times as often as alone, which can cause overfitting"
    return f"{gain}. If three train with you, {risk}"
