"""Speed, rounds, days and money of runs that can be reckoned by hand, and what must hold for any."""

import math
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.config import AveragingConfig, DataConfig, LoraConfig, ModelConfig, RunConfig, TrainConfig
from swarm.host.hardware.memory import PROGRAM_BYTES
from swarm.host.hardware.retention import BUFFERED_FILE_RETENTION, FILE_RETENTION, MINIMAL_RETENTION
from swarm.plan.hardware import LAUNCH_S, HardwareSpec, hardware_spec
from swarm.plan.needs import Costs, MachineMemory, costs_of, fewest_machines
from swarm.plan.outlook import (
    COMPUTING,
    LINE,
    MEMORY,
    STREAM_SHARE,
    RunForecast,
    StageForecast,
    forecast_chain,
    forecast_run,
    forecast_stage,
)
from swarm.plan.round_time import TCP_OVER_PAYLOAD
from swarm.plan.topology import Line, LineTopology, parse_line, read_topology
from swarm.train.memory.memory_planner import HoldingPlan, planner_of

GPTJ: dict[str, Any] = {
    "model_type": "gptj",
    "n_layer": 4,
    "n_embd": 64,
    "n_head": 4,
    "rotary_dim": 8,
    "n_positions": 64,
    "vocab_size": 260,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
RUN = RunConfig(
    name="test",
    model=ModelConfig(config=GPTJ),
    data=DataConfig(stdlib=True),
    fragments=4,
    train=TrainConfig(sequence_length=64, batch_sequences=4, total_tokens=10_000_000),
    averaging=AveragingConfig(tokens_per_round=100_000, max_round_s=86_400),
)
COMPUTER = HardwareSpec("a machine", 1e10, 1e10, 200.0, utilization=1.0)
FAST = LineTopology((Line("a"), Line("b")))


@pytest.fixture(scope="module")
def costs() -> Costs:
    return costs_of(RUN)


@pytest.fixture(scope="module")
def whole() -> tuple[HoldingPlan, ...]:
    planner = planner_of(RUN, on_gpu=False, main_bytes=0, gpu_bytes=0)
    return fewest_machines(planner, MachineMemory("large", PROGRAM_BYTES + 10**9)).holding_plans


@pytest.fixture(scope="module")
def parts(whole: tuple[HoldingPlan, ...]) -> tuple[HoldingPlan, ...]:
    [place] = whole
    return tuple(replace(place, fragment_span=part, max_in_flight=8) for part in ((0, 2), (2, 4)))


def seen(costs: Costs, places: tuple[HoldingPlan, ...], lines: LineTopology = FAST, **averaging: Any) -> RunForecast:
    return forecast_run(costs, places, COMPUTER, lines, replace(RUN.averaging, **averaging), buffers=1)


def test_several_peers_of_an_adaptive_run_need_further_tokens(costs, whole):
    run = replace(RUN, averaging=replace(RUN.averaging, adaptive=True))
    plans = (replace(whole[0], planner=replace(whole[0].planner, run=run)),)
    one, many = (seen(costs, plans, LineTopology(FAST.lines[:1]).first(count), adaptive=True) for count in (1, 16))
    assert one.seconds * one.tokens_per_s == pytest.approx(costs.total_tokens)
    assert many.seconds * many.tokens_per_s > 2 * costs.total_tokens
    assert many.due_s == pytest.approx(one.due_s)


def test_flop_of_a_token_are_two_for_each_weight_of_a_matrix(costs: Costs) -> None:
    block, attention = 12 * 64 * 64, 4 * 64 * 64
    assert costs.forward_flop[1] == 2 * block + attention
    assert costs.forward_flop[3] == 2 * (block + 64 * 260) + attention, "the head; the embedding is looked up"
    assert costs.forward_flop[0] == costs.forward_flop[1] and costs.passes == 3
    assert costs.microbatch_tokens == 64 and len(costs.round_values) == 4


def test_adapters_spare_a_third_of_the_work_and_none_of_the_forward(costs: Costs) -> None:
    adapted = costs_of(replace(RUN, model=ModelConfig(config=GPTJ, lora=LoraConfig(rank=2))))
    assert adapted.passes == 2 and sum(adapted.forward_flop) == sum(costs.forward_flop)
    assert sum(adapted.round_values) < sum(costs.round_values)


def test_muon_costs_most_where_inner_steps_see_few_tokens(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    block = 5 * (4 * (4 + 2) * 64**3 + 2 * (4 * 4 + 2) * 64**3)
    assert costs.step_flop == ()
    for sequences in (1, 8):
        train = replace(RUN.train, optimizer="muon", batch_sequences=sequences)
        found = costs_of(replace(RUN, train=train))
        assert found.step_flop == (block,) * 4
        flop = 3 * sum(costs.forward_flop) + 4 * block / (64 * sequences)
        assert forecast_stage(found, whole[0], COMPUTER).compute_tokens_per_s == pytest.approx(1e10 / flop)


def test_whole_models_are_bound_by_computing(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    found = seen(costs, whole)
    each = 1e10 / (3 * sum(costs.forward_flop))
    assert found.tokens_per_s == pytest.approx(2 * each) and found.machines == 2
    assert {chain.bound_by for chain in found.chains} == {COMPUTING}
    assert found.seconds == pytest.approx(1e7 / (2 * each))
    assert found.kwh == pytest.approx(2 * 200 * found.seconds / 3.6e6)
    assert found.price(per_kwh=0.3) == pytest.approx(0.3 * found.kwh)
    assert found.price(per_hour=2.0) == pytest.approx(4.0 * found.seconds / 3600)


def test_a_block_that_is_computed_twice_costs_a_third_more(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    [place] = whole
    planner = place.planner
    again = replace(place, planner=replace(planner, memory_mode=replace(planner.memory_mode, recompute=True)))
    once, twice = (forecast_stage(costs, one, COMPUTER).compute_tokens_per_s for one in (place, again))
    assert once / twice == pytest.approx(4 / 3)


def test_evicted_graphs_cost_a_forward_pass_except_in_the_last_stage(costs, parts):
    for plan, slowdown in zip(parts, (4 / 3, 1), strict=True):
        tight = replace(plan, max_in_flight=1, overflow=15)
        one, many = (forecast_stage(costs, tight, COMPUTER, in_flight=count) for count in (1, 8))
        assert one.compute_tokens_per_s / many.compute_tokens_per_s == pytest.approx(slowdown)


def test_rounds_are_opened_by_tokens_or_by_time(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    by_tokens = seen(costs, whole)
    assert by_tokens.period_s == pytest.approx(100_000 / by_tokens.tokens_per_s) and not by_tokens.opened_by_time
    assert by_tokens.num_rounds == 100 and by_tokens.hidden
    by_time = seen(costs, whole, max_round_s=by_tokens.period_s / 4)
    assert by_time.opened_by_time and by_time.num_rounds == pytest.approx(400, abs=1)
    assert by_time.sent_bytes == pytest.approx(4 * by_tokens.sent_bytes, rel=0.01), "more rounds, more traffic"


def test_traffic_is_codec_bytes_plus_tcp_overhead(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    found = seen(costs, whole)
    assert found.sent_bytes == pytest.approx(100 * TCP_OVER_PAYLOAD * sum(costs.round_bytes)), "two members: half twice"


def test_thin_lines_make_rounds_rarer_and_stop_nobody(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    thin = seen(costs, whole, LineTopology((parse_line("0.01/0.01/30ms"),)).first(2))
    assert not thin.hidden and thin.round_share > 1
    assert thin.period_s > thin.due_s and thin.num_rounds < 100
    assert thin.tokens_per_s == pytest.approx(seen(costs, whole).tokens_per_s), "whole models need no line to train"


def test_single_machine_has_no_rounds(costs: Costs, whole: tuple[HoldingPlan, ...]) -> None:
    found = seen(costs, whole, LineTopology((parse_line("1/1/30ms"),)))
    assert found.sent_bytes == 0 and found.round_share == 0 and found.machines == 1


def test_stages_are_bound_by_the_line_where_it_is_thin(costs: Costs, parts: tuple[HoldingPlan, ...]) -> None:
    many = tuple(replace(place, max_in_flight=10**6) for place in parts)
    thin = seen(costs, many, LineTopology((Line("a", 1e6, 1e6, 0.0), Line("b", 1e6, 1e6, 0.0))))
    assert {chain.bound_by for chain in thin.chains} == {LINE}
    most = STREAM_SHARE * 1e6 / 8 / (TCP_OVER_PAYLOAD * costs.forward_bytes)
    assert most / 2 <= thin.chains[0].tokens_per_s <= most, "rounds get at most half"
    wide = seen(costs, many, FAST)
    assert {chain.bound_by for chain in wide.chains} == {COMPUTING} and wide.machines == 4


def test_rounds_take_their_time_of_the_line_from_the_stages(costs: Costs, parts: tuple[HoldingPlan, ...]) -> None:
    lines = LineTopology((Line("a", 1e6, 1e6, 0.0), Line("b", 1e6, 1e6, 0.0)))
    rare, often = (seen(costs, parts, lines, tokens_per_round=tokens) for tokens in (1_000_000, 20_000))
    assert often.tokens_per_s < rare.tokens_per_s and often.round_share > rare.round_share


def test_few_microbatches_at_once_leave_machines_waiting(costs: Costs, parts: tuple[HoldingPlan, ...]) -> None:
    lines = LineTopology((parse_line("100/100/400ms"),)).first(2)
    one = seen(costs, tuple(replace(place, max_in_flight=1) for place in parts), lines)
    assert {chain.bound_by for chain in one.chains} == {MEMORY}
    two = seen(costs, tuple(replace(place, max_in_flight=2) for place in parts), lines)
    assert two.tokens_per_s == pytest.approx(2 * one.tokens_per_s, rel=1e-3)


def test_chain_matches_a_worked_example() -> None:
    stages = [StageForecast((0, 1), 100.0, 1.0, 1.0, 2), StageForecast((1, 2), 50.0, 1.0, 1.0, 4)]
    chain = forecast_chain(stages, Line("a", 80.0, 160.0, 0.25), free=1.0, microbatch_tokens=10, crossing_bytes=1.5)
    assert chain.computing == 50 and chain.line == pytest.approx(STREAM_SHARE * 10)
    # 10 tokens: a fifth and a tenth of a second of work, 1 s of delays, 15 bytes at 7.5 a second
    assert chain.memory == pytest.approx(2 * 10 / (0.2 + 0.1 + 1.0 + 2.0))
    assert chain.bound_by == MEMORY and chain.tokens_per_s == chain.memory


@settings(max_examples=15, deadline=None)
@given(up=st.floats(0.1, 1000), rtt=st.integers(0, 500), tokens=st.integers(1_000, 10**7), count=st.integers(2, 8))
def test_no_swarm_is_faster_than_its_machines_and_all_figures_are_finite(
    costs: Costs, parts: tuple[HoldingPlan, ...], up: float, rtt: int, tokens: int, count: int
) -> None:
    lines = LineTopology((Line("a", up * 1e6, 2e6 * up, rtt / 4000),)).first(count)
    found = seen(costs, parts, lines, tokens_per_round=tokens)
    assert 0 < found.tokens_per_s <= sum(chain.computing for chain in found.chains) * (1 + 1e-9)
    for figure in (found.seconds, found.sent_bytes, found.kwh, found.period_s, found.round_share, found.core_share):
        assert math.isfinite(figure) and figure >= 0
    assert found.num_rounds >= 1 and found.machines == 2 * count
    better = seen(costs, parts, replace(lines, lines=tuple(replace(line, latency_s=0.0) for line in lines.lines)))
    assert better.chains[0].memory >= found.chains[0].memory * 0.49, "rounds may take half of the line from one of them"


@pytest.mark.parametrize("measured", [4_114, 4_610])
def test_prediction_matches_the_measured_chain(measured: int) -> None:
    """Real peers as four stages: 150 ms for 1,024 tokens, 1,024 hidden values in int8, 13 under way."""
    on, back = (TCP_OVER_PAYLOAD * (1024 * (1 + 2 / 256) + ids) for ids in (2, 0))
    stages = [
        StageForecast((index, index + 1), 1024 / 0.15, on * (index < 3) + back * (index > 0), 0.0, 13)
        for index in range(4)
    ]
    stages = [replace(stage, received_bytes=stage.sent_bytes) for stage in stages]
    [line] = read_topology("home-100").first(1).lines
    chain = forecast_chain(stages, line, free=1.0, microbatch_tokens=1024, crossing_bytes=on + back)
    assert chain.bound_by == LINE and chain.tokens_per_s == pytest.approx(measured, rel=0.15)


def test_a_pipeline_that_drains_after_each_step_has_the_bubble_of_gpipe() -> None:
    stages = [StageForecast((index, index + 1), 100.0, 1.0, 1.0, 4) for index in range(3)]
    line = Line("a", 1e9, 1e9, 0.0)
    chain = forecast_chain(stages, line, free=1.0, microbatch_tokens=10, crossing_bytes=0.0, step_tokens=40)
    assert chain.tokens_per_s == pytest.approx(100 * 4 / (4 + 3 - 1))


@pytest.mark.parametrize(("pieces", "busy_share"), [(1, 2 / 3), (4, 1.0)])
def test_a_step_ahead_fills_the_bubble(pieces, busy_share) -> None:
    stages = [StageForecast((index, index + 1), 100.0, 1.0, 1.0, 4) for index in range(3)]
    sizes = {"microbatch_tokens": 40 // pieces, "step_tokens": 40, "crossing_bytes": 0.0}
    chain = forecast_chain(stages, Line("a", 1e9, 1e9, 0.0), free=1.0, steps_ahead=1, **sizes)
    assert chain.tokens_per_s == pytest.approx(100 * busy_share)


def test_a_small_model_is_bound_by_launches_on_any_gpu_unless_its_speed_is_given(costs, whole):
    slow, fast, given = (
        forecast_stage(costs, whole[0], hardware_spec(gpu, gpu_bytes=1, flops=flops)).compute_tokens_per_s
        for gpu, flops in (("rtx-4060", None), ("h100", None), ("rtx-4060", 1e13))
    )
    assert slow == fast == pytest.approx(256 / (sum(costs.launches) * LAUNCH_S)) and given > 100 * fast


def test_a_started_run_with_adapters_has_the_costs_of_its_run_file():
    run = replace(RUN, model=ModelConfig(config=GPTJ, lora=LoraConfig(rank=2)))
    assert costs_of(replace(run, base_digests=["0" * 32] * run.fragments)) == costs_of(run)


def with_retention(plans, retention):
    return tuple(replace(plan, planner=plan.planner.with_mode(retention=retention)) for plan in plans)


def test_the_rounds_of_a_peer_with_one_at_a_time_add_up(costs, whole):
    far = LineTopology((parse_line("1000/1000/2000ms"),)).first(2)
    together = seen(costs, whole, far, max_round_s=1, min_round_s=1)
    serial = seen(costs, with_retention(whole, MINIMAL_RETENTION), far, max_round_s=1, min_round_s=1)
    assert together.period_s == pytest.approx(max(one.total_s for one in together.rounds))
    assert serial.period_s == pytest.approx(sum(one.total_s for one in serial.rounds))


def test_a_state_in_files_costs_the_outer_steps_that_rounds_repeat(costs, whole):
    large = replace(costs, round_values=(10**9,) * 4)
    with_cache = replace(BUFFERED_FILE_RETENTION, cached_share=1 / 6)
    levels = MINIMAL_RETENTION, with_cache, BUFFERED_FILE_RETENTION, FILE_RETENTION
    found = [seen(large, with_retention(whole, level)).rounds[0].cpu_s for level in levels]
    memory, cached, buffered, unbuffered = found
    assert memory == pytest.approx(20, rel=0.1)
    assert cached - memory > buffered - cached > 0
    assert unbuffered - buffered == pytest.approx(buffered - cached)
