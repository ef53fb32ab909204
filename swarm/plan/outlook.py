"""Forecasts a run on given machines and lines: throughput, bottleneck, round times, duration and cost.

The forecast is for K identical chains (pipelines). A chain is a set of machines that holds every fragment once
(needs.py), and all machines of chain k have the k-th line. A chain's throughput is the minimum of three bounds:

    computing      the time of its slowest stage: `passes` forward passes per token, and those that it repeats.
                   A GPU takes at least the time in which its host launches the kernels, and copies layers
    the line       hidden states and gradients, in the share of the line's time that rounds leave free
    memory         the microbatches that a stage can keep in flight, divided by the time until their gradients return

A round is opened when a fragment has enough tokens, or earlier after `max_round_s`, and runs beside training. Where
lines cannot keep up, or a peer has memory for few rounds at a time, rounds come later and cover more tokens. Several
peers of an adaptive run train further tokens.
Not counted: peers that join and leave, the smaller rounds at the start of a run, and the reading of text.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from swarm.averaging.methods import method_of
from swarm.averaging.traffic import shortest_interval_s
from swarm.config import AveragingConfig, RunConfig
from swarm.host.hardware.write_budget import MAX_APPENDED_ROUNDS, WriteBudget
from swarm.pipeline.origin_tuning import IDLE
from swarm.plan.hardware import HardwareSpec
from swarm.plan.needs import Costs
from swarm.plan.round_time import TCP_OVER_PAYLOAD, RoundTime, round_time
from swarm.plan.topology import Line, LineTopology
from swarm.train.memory.memory_planner import HoldingPlan
from swarm.train.memory.microbatches import own_in_flight
from swarm.train.memory.speed_forecast import copy_s_per_token, repeated_passes

STREAM_SHARE = 0.75
"""Share of a line's rate that streaming microbatches reach: 0.70 and 0.79 were measured by four stages on
home-100."""
MAX_ROUND_SHARE = 0.5
"""The largest share of a line that rounds take while microbatches need it too: TCP divides it between both."""
FORWARD_LAUNCH_SHARE = 0.4
KWH_JOULES = 3.6e6
COMPUTING, LINE, MEMORY = "computing", "lines", "memory for microbatches"


@dataclass(frozen=True)
class StageForecast:
    """Compute speed and traffic of one machine in a chain."""

    fragment_span: tuple[int, int]
    compute_tokens_per_s: float
    sent_bytes: float
    """The bytes per token, including TCP headers"""
    received_bytes: float
    in_flight: int


@dataclass(frozen=True)
class ChainForecast:
    """The tokens per second that each bound alone would allow a chain."""

    computing: float
    line: float
    memory: float
    in_flight: int = 1
    """The microbatches that its origin keeps in flight"""

    @property
    def tokens_per_s(self) -> float:
        return min(self.computing, self.line, self.memory)

    @property
    def bound_by(self) -> str:
        bounds = {COMPUTING: self.computing, LINE: self.line, MEMORY: self.memory}
        return min(bounds, key=lambda name: bounds[name])


@dataclass(frozen=True)
class RunForecast:
    machines: int
    chains: tuple[ChainForecast, ...]
    rounds: tuple[RoundTime, ...]
    """The time of a round of each fragment"""
    due_s: float
    """The time to train the tokens of one round"""
    wanted_s: float
    """The planned time between two rounds of a fragment: `due_s`, or `max_round_s` where that is less"""
    period_s: float
    """The actual time between two rounds of a fragment, which is at least what a round takes"""
    round_share: float
    """The fraction of the time for which the busiest machine's rounds saturate the slowest line"""
    core_share: float
    """The fraction of one core that the busiest machine spends on rounds"""
    num_rounds: int
    """The number of rounds of each fragment"""
    sent_bytes: float
    """The total of the machine that sends most, including TCP headers"""
    seconds: float
    kwh: float

    @property
    def tokens_per_s(self) -> float:
        return sum(chain.tokens_per_s for chain in self.chains)

    @property
    def hidden(self) -> bool:
        """Whether each round ends before the next one is due."""
        return self.period_s <= self.wanted_s

    @property
    def opened_by_time(self) -> bool:
        """Whether `max_round_s` opens rounds before they have all their tokens."""
        return self.wanted_s < self.due_s and self.period_s < self.due_s

    def price(self, *, per_kwh: float = 0.0, per_hour: float = 0.0) -> float:
        """The cost of electricity at `per_kwh`, plus the rent at `per_hour` per machine."""
        return self.kwh * per_kwh + self.machines * self.seconds / 3600 * per_hour


def forecast_run(
    costs: Costs,
    plans: Sequence[HoldingPlan],
    computer: HardwareSpec,
    lines: LineTopology,
    averaging: AveragingConfig,
    *,
    buffers: int,
    cores: float = 1.0,
    pieces: int = 0,
) -> RunForecast:
    """Forecast the speed, the rounds and the traffic of a run. `plans`: one per machine of a chain; `lines`: one per
    chain. `buffers`, `cores`: see `round_time`. `pieces`: of a step in an adaptive run; by default as many as fit."""

    def round_times(replayed_steps: float | None) -> tuple[RoundTime, ...]:
        estimate = functools.partial(round_time, lines, buffers=buffers, cores=cores, replayed_steps=replayed_steps)
        sizes = zip(costs.round_bytes, costs.round_values, strict=True)
        return tuple(estimate(round_bytes=size, num_values=values) for size, values in sizes)

    rounds = round_times(None)
    stages = [forecast_stage(costs, plan, computer) for plan in plans]
    line_s = max(sum(one.line_s for one in rounds[slice(*stage.fragment_span)]) for stage in stages)

    step_tokens = 0
    microbatch_tokens = costs.microbatch_tokens
    if averaging.pace.needs_fresh_gradients:
        step_tokens = costs.step_tokens
        microbatch_tokens = min(microbatch_tokens, step_tokens // (pieces or min(one.in_flight for one in stages)))

    def due_s(tokens_per_s: float) -> float:
        return averaging.tokens_per_round * (len(lines) if averaging.pace.follows_peers else 1) / tokens_per_s

    @functools.cache
    def stages_with(in_flight: int) -> list[StageForecast]:
        return [
            forecast_stage(costs, plan, computer, in_flight=in_flight, piece_tokens=microbatch_tokens) for plan in plans
        ]

    def chain_on(line: Line, free: float) -> ChainForecast:
        forecast = functools.partial(
            forecast_chain,
            line=line,
            free=free,
            microbatch_tokens=microbatch_tokens,
            step_tokens=step_tokens,
            steps_ahead=min(plan.steps_ahead for plan in plans) if len(lines) == 1 else 0,
            crossing_bytes=TCP_OVER_PAYLOAD * (costs.forward_bytes + costs.back_bytes),
        )
        return forecast(stages_with(forecast(stages_with(1)).in_flight))

    def chains_at(tokens_per_s: float) -> tuple[ChainForecast, ...]:
        share = line_s / min(due_s(tokens_per_s), averaging.max_round_s)
        free = 1 - min(share, MAX_ROUND_SHARE)
        return tuple(chain_on(line, free) for line in lines.lines)

    speed = _fixed_point(lambda rate: sum(chain.tokens_per_s for chain in chains_at(rate)))
    chains = chains_at(speed)
    due = due_s(speed)
    seconds, wanted_s = costs.total_tokens / speed, min(due, averaging.max_round_s)
    rested_s = line_s if averaging.method.is_lockstep else shortest_interval_s(line_s, seconds)
    period_s = max(wanted_s, rested_s, *(_shortest_period_s(plan, rounds) for plan in plans))
    in_files = [plan for plan in plans if plan.planner.memory_mode.retention.in_files]
    if in_files:
        rounds = round_times(max(_replayed_steps(costs, plan, buffers, period_s) for plan in in_files))
    cpu_s = max(sum(one.cpu_s for one in rounds[slice(*stage.fragment_span)]) for stage in stages)
    period_s = max(period_s, cpu_s, *(_shortest_period_s(plan, rounds) for plan in plans))
    seconds /= method_of(plans[0].planner.run).pace.efficiency([chain.tokens_per_s * period_s for chain in chains])
    num_rounds = math.ceil(seconds / period_s - 1e-6)
    sent = max(
        num_rounds * sum(one.wire_bytes for one in rounds[slice(*stage.fragment_span)])
        + stage.sent_bytes * seconds * max(chain.tokens_per_s for chain in chains)
        for stage in stages
    )
    machines = len(stages) * len(lines)
    return RunForecast(
        machines,
        chains,
        rounds,
        due_s=due,
        wanted_s=wanted_s,
        period_s=period_s,
        round_share=line_s / wanted_s,
        core_share=cpu_s / wanted_s,
        num_rounds=num_rounds,
        sent_bytes=sent,
        seconds=seconds,
        kwh=machines * computer.watts * seconds / KWH_JOULES,
    )


def _shortest_period_s(plan: HoldingPlan, rounds: Sequence[RoundTime]) -> float:
    """The time that one round of each held fragment takes, with as many at a time as the peer has memory for."""
    seconds = [one.total_s for one in rounds[slice(*plan.fragment_span)]]
    return max(*seconds, sum(seconds) / plan.planner.memory_mode.retention.max_rounds)


def _replayed_steps(costs: Costs, plan: HoldingPlan, buffers: int, period_s: float) -> float:
    """The outer steps that a round repeats, as a mean over the rounds between two checkpoints."""
    state_bytes = 4 * (1 + buffers) * sum(costs.round_values[slice(*plan.fragment_span)])
    checkpoint_s = WriteBudget.for_checkpoints(0.0, in_files=True).steady_interval_s(state_bytes)
    appended_rounds = min(MAX_APPENDED_ROUNDS, checkpoint_s / period_s)
    return plan.planner.memory_mode.retention.replays * appended_rounds / 2


def forecast_stage(
    costs: Costs, plan: HoldingPlan, computer: HardwareSpec, *, in_flight: int = 1, piece_tokens: int = 0
) -> StageForecast:
    """Forecast the time and the traffic of one stage. `in_flight`: the microbatches or pieces in the pipeline.
    `piece_tokens`: their size; 0: a whole microbatch."""
    first, end = plan.fragment_span
    settings = plan.planner.memory_mode
    on = end < len(costs.round_bytes)
    back = first > 0
    pieces = plan.planner.concurrency(plan.fragment_span) if plan.planner.work.masked else 1
    whole = max(1, pieces, plan.max_in_flight)
    repeated = 0.0  # the share of forward passes whose graph is not kept; the last stage needs to keep none
    keeps_graphs = on and not settings.offloads_layers
    is_sliced = 0 < settings.forward_sequences < plan.planner.work.microbatch_sequences
    if keeps_graphs and is_sliced and not settings.keeps_parts:
        repeated = 1.0
    elif keeps_graphs and in_flight > whole:
        repeated = 1 - (whole - 1) / in_flight
    repeated += repeated_passes(plan)
    flop = sum(costs.forward_flop[first:end]) * (costs.passes + repeated)
    step_tokens = settings.step_sequences * plan.planner.run.train.sequence_length or costs.step_tokens
    if settings.optimizer_bits:
        flop += sum(costs.step_flop[first:end]) / step_tokens
    pass_tokens = (piece_tokens or costs.microbatch_tokens) if on or back else costs.step_tokens
    if settings.forward_sequences:
        pass_tokens = min(pass_tokens, settings.forward_sequences * plan.planner.run.train.sequence_length)
    launches = sum(costs.launches[first:end]) * (1 + FORWARD_LAUNCH_SHARE * repeated)
    halved = settings.uses_bf16 or settings.autocast
    token_s = 1 / computer.tokens_per_s(flop=flop, launches=launches / pass_tokens, halved=halved)
    return StageForecast(
        plan.fragment_span,
        1 / max(token_s, copy_s_per_token(plan)),
        TCP_OVER_PAYLOAD * (costs.forward_bytes * on + costs.back_bytes * back),
        TCP_OVER_PAYLOAD * (costs.forward_bytes * back + costs.back_bytes * on),
        max(1, pieces, own_in_flight(plan.planner.run, plan.slots)),
    )


def forecast_chain(
    stages: Sequence[StageForecast],
    line: Line,
    *,
    free: float,
    microbatch_tokens: int,
    crossing_bytes: float,
    step_tokens: int = 0,
    steps_ahead: int = 0,
) -> ChainForecast:
    """The bounds of a chain whose machines all have `line`, which microbatches may use for the fraction `free` of the
    time. `crossing_bytes`: per token, from a stage to the next and back. `step_tokens`: the origin sends steps
    of this size, and waits once it is `steps_ahead`; 0: it never waits."""
    up, down = (STREAM_SHARE * free * (rate or math.inf) / 8 for rate in (line.up_bits_per_s, line.down_bits_per_s))
    line_bounds = [min(up / stage.sent_bytes, down / stage.received_bytes) for stage in stages if stage.sent_bytes]
    memory_bounds, back_s = [], 0.0
    crossing_s = 4 * line.latency_s + microbatch_tokens * crossing_bytes / min(up, down)
    for stage in reversed(stages):  # back_s: until a microbatch's gradient is back from the later stages
        back_s += microbatch_tokens / stage.compute_tokens_per_s
        memory_bounds.append(stage.in_flight * microbatch_tokens / back_s)
        back_s += crossing_s
    computing = min(stage.compute_tokens_per_s for stage in stages)
    if step_tokens and len(stages) > 1:  # one microbatch goes all the way, and the others follow at the slowest pace
        step_s = back_s - crossing_s + (step_tokens - microbatch_tokens) / computing
        computing = min(computing, (1 + steps_ahead) * step_tokens / step_s)
    if len(stages) == 1:
        return ChainForecast(computing, math.inf, math.inf)
    line_bound = min(line_bounds, default=math.inf)
    # Little's law, plus the queue that the origin keeps at the bottleneck
    needed = math.ceil(min(computing, line_bound) * (back_s - crossing_s) / microbatch_tokens + IDLE)
    return ChainForecast(computing, line_bound, min(memory_bounds), min(needed, stages[0].in_flight))


def describe_peers(
    run: RunConfig,
    *,
    lines: LineTopology | None,
    round_bytes: Sequence[int],
    round_values: Sequence[int],
    buffers: int,
) -> dict[str, Any]:
    """How many peers a run can use, and what limits their number. `round_bytes`, `round_values`: per fragment."""
    averaging = run.averaging
    step_tokens = run.train.step_tokens
    has_seats = averaging.method.has_inner_steps
    limits = {"seats": averaging.seats} if has_seats else {}
    if not averaging.pace.follows_peers:  # a round has a fixed number of tokens, and each peer needs a step in it
        limits["tokens_per_round"] = max(1, averaging.tokens_per_round // step_tokens)
    limited_by = min(limits, key=limits.__getitem__)
    useful = limits[limited_by]
    least_s = None
    if lines is not None and has_seats:
        slowest = min(lines.lines, key=lambda line: line.up_bits_per_s or float("inf"))
        size, values = max(zip(round_bytes, round_values, strict=True))
        all_seats = LineTopology((slowest,)).first(averaging.seats)
        round_s = round_time(all_seats, round_bytes=size, num_values=values, buffers=buffers).total_s
        least_s = max(averaging.min_round_s, 2 * round_s)
    speed_up = method_of(run).pace.speed_up([averaging.tokens_per_round] * useful)
    return {
        "useful": useful,
        "limited_by": limited_by,
        "seats": limits.get("seats"),
        "least_round_s": least_s,
        "speed_up": speed_up if averaging.pace.follows_peers else None,
    }


def _fixed_point(speed_at: Callable[[float], float]) -> float:
    """The rate x with speed_at(x) = x, by bisection. `speed_at` is decreasing: a faster swarm has more rounds, which
    take more of its lines."""
    low, high = 0.0, speed_at(1e-9)
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if speed_at(middle) > middle else (low, middle)
    return high
