"""What a peer holds at its start: by what it was told, by its memory, and by where the swarm needs it."""

import dataclasses
from typing import Any

import pytest
import torch

from swarm.config import (
    AveragingConfig,
    DataConfig,
    LoraConfig,
    ModelConfig,
    PeerConfig,
    PhaseConfig,
    RunConfig,
    TrainConfig,
)
from swarm.errors import ConfigError, SwarmError
from swarm.home.last_plan import MemoryLimits
from swarm.host.hardware.memory import PROGRAM_BYTES
from swarm.launch.settings import with_fitting_base
from swarm.model.structure import Structure
from swarm.network.wire.records import Status, Tip
from swarm.peer.join.first_part import plan_part, uncontested_plan
from swarm.train.memory.memory_modes import MemoryMode, bfloat16_problem, memory_modes
from swarm.train.memory.memory_planner import HoldingPlan, planner_of
from swarm.train.memory.microbatches import MAX_IN_FLIGHT
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.memory.planner import plan_chain, plan_holding

CPU = torch.device("cpu")
GPTJ: dict[str, Any] = {
    "model_type": "gptj",
    "n_layer": 6,
    "n_embd": 256,
    "n_head": 4,
    "rotary_dim": 8,
    "n_positions": 64,
    "vocab_size": 260,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
MB = 1_000_000


def run_with(**train: Any) -> RunConfig:
    return RunConfig(
        name="test",
        model=ModelConfig(config=GPTJ),
        data=DataConfig(stdlib=True),
        fragments=6,
        train=TrainConfig(**{"sequence_length": 64, "batch_sequences": 4, **train}),
    )


def place(statuses: dict[str, Status] | None = None, *, run: RunConfig | None = None, **config: Any) -> HoldingPlan:
    return plan_holding(run or run_with(), PeerConfig(**config), device=CPU, statuses=statuses or {}, peer_id="me")


def holding(first: int, end: int, *, speed: float = 100.0) -> Status:
    run = run_with()
    tip = Tip(version=1, digest="a" * 64, tokens=5)
    tips = [tip if first <= index < end else None for index in range(6)]
    return Status(
        run_id=run.run_id,
        name="x",
        role="trainer",
        tips=tips,
        pending=[0] * 6,
        tokens_per_s=speed,
        serving=[first, end],
    )


def with_room(megabytes: int) -> dict[str, int]:
    return {"max_memory": PROGRAM_BYTES + megabytes * MB}


def eight_bit(**config: Any) -> dict[str, Any]:
    return {"weights": "bf16", "optimizer_bits": "8", **config}


@pytest.fixture
def without_offloading(monkeypatch):
    monkeypatch.setattr("swarm.train.memory.offload_modes.can_offload", lambda run: False)


def test_peer_holds_the_whole_model_if_it_fits() -> None:
    chosen = place()
    assert chosen.fragment_span == (0, 6) and "the whole model" in chosen.description and chosen.memory_plan.fits


@pytest.mark.slow
def test_a_model_that_cannot_be_cut_is_held_only_whole(monkeypatch) -> None:
    monkeypatch.setattr("swarm.peer.join.first_part.find_structure", lambda config: Structure())
    monkeypatch.setattr("swarm.peer.join.first_part.keep_freed_memory", lambda: None)
    assert plan_part(run_with(), PeerConfig(), CPU, statuses={}, peer_id="me").fragment_span == (0, 6)
    for limit in {"fragments": "1:3"}, with_room(190):
        with pytest.raises(SwarmError, match="must hold the whole model"):
            plan_part(run_with(), PeerConfig(**limit), CPU, statuses={}, peer_id="me")


def test_a_peer_holds_what_it_was_told_to_also_where_more_would_fit() -> None:
    chosen = place(fragments="1:3")
    assert chosen.fragment_span == (1, 3) and chosen.max_in_flight == MAX_IN_FLIGHT
    assert chosen.description.endswith("fp32 weights, 32-bit moments")
    assert chosen.planner.memory_mode.retention.keeps_previous
    assert chosen.memory_plan.main_bytes < place().memory_plan.main_bytes


def test_requested_fragments_that_do_not_fit_are_refused() -> None:
    with pytest.raises(ConfigError, match="do not fit") as caught:
        place(fragments="0:5", **with_room(30))
    assert "global weights and momentum" in caught.value.why and "--max-memory" in caught.value.do


@pytest.mark.slow
def test_with_little_room_it_takes_as_many_as_fit_and_never_more_than_its_memory() -> None:
    counts = []
    for megabytes in (140, 170, 200, 250, 1000):
        chosen = place(**with_room(megabytes))
        assert chosen.memory_plan.fits and chosen.memory_plan.main_bytes <= PROGRAM_BYTES + megabytes * MB
        counts.append(chosen.fragment_span[1] - chosen.fragment_span[0])
    assert counts == sorted(counts) and counts[0] < counts[-1] == 6 and 1 <= counts[0]


def test_fewer_microbatches_come_before_fewer_fragments() -> None:
    chosen = place(fragments="0:2", **with_room(400))
    assert 1 <= chosen.max_in_flight < MAX_IN_FLIGHT and chosen.memory_plan.fits


@pytest.mark.slow_repeats
@pytest.mark.parametrize(
    ("others", "gap"),
    [
        ([(0, 3), (0, 3), (3, 5)], 5),
        ([(1, 6), (1, 6)], 0),
        ([(0, 2), (3, 6)], 2),
        ([(0, 6), (0, 2), (4, 6)], 3),
    ],
)
def test_peer_takes_the_least_held_fragments(others: list[tuple[int, int]], gap: int, without_offloading) -> None:
    statuses = {f"peer{number}": holding(*stage) for number, stage in enumerate(others)}
    first, end = place(statuses, **with_room(170)).fragment_span
    assert first <= gap < end


def test_model_without_a_fitting_fragment_is_refused_with_advice() -> None:
    with pytest.raises(SwarmError, match="this model does not fit") as caught:
        place(**with_room(1))
    assert "gradient" in caught.value.why and "--max-memory" in caught.value.do


def test_statuses_that_make_no_sense_do_not_count() -> None:
    odd = holding(0, 3).model_copy(update={"serving": [0, 200]})
    first, end = place({"odd": odd, "whole": holding(1, 6)}, **with_room(170)).fragment_span
    assert first <= 0 < end


@pytest.mark.slow
def test_arriving_peers_count_and_leaving_peers_do_not() -> None:
    coming = holding(0, 0).model_copy(update={"serving": None, "target": [0, 3]})
    first, end = place({"coming": coming, "a": holding(3, 4), "b": holding(4, 5)}, **with_room(170)).fragment_span
    assert first <= 5 < end, "0 to 2 are cared for"
    leaving = holding(3, 6).model_copy(update={"leaving": True})
    first, end = place({"here": holding(0, 3), "leaving": leaving}, **with_room(150)).fragment_span
    assert first >= 3 and end > first


def test_the_planner_says_how_many_microbatches_fit_beside_any_fragments() -> None:
    planner = place(fragments="1:2", **with_room(250)).planner
    counts = [planner.max_in_flight(held) for held in ([1], [1, 4], [1, 3, 4], range(6))]
    assert counts == sorted(counts, reverse=True) and counts[0] > counts[-1]
    assert planner.max_in_flight([1, 2]) == planner.max_in_flight([2, 4]), "wherever they are"


def test_the_head_counts_as_work_and_the_embedding_does_not():
    run = dataclasses.replace(run_with(), model=ModelConfig(config={**GPTJ, "vocab_size": 6400}))
    work = place(run=run).planner.fragments().work
    assert work == pytest.approx([0.75] * 5 + [2.25], rel=0.01)


@pytest.mark.parametrize(("adaptive", "slots"), [(False, 32), (True, 4)])
def test_a_full_gpu_keeps_further_inputs_in_main_memory(adaptive, slots):
    run = dataclasses.replace(run_with(), averaging=AveragingConfig(adaptive=adaptive))
    planner = planner_of(run, on_gpu=True, main_bytes=10**10, gpu_bytes=0)
    one = planner.memory_of(range(1, 3), 1)
    plan = dataclasses.replace(planner, gpu_bytes=one.gpu_bytes).plan_span((1, 3), "")
    assert plan.memory_plan.fits and (plan.max_in_flight, plan.slots) == (1, slots)
    assert plan.planner.graph_budget(range(1, 3), 1).count == 1


def test_an_exact_run_keeps_every_microbatch_whole():
    run = dataclasses.replace(run_with(), averaging=AveragingConfig(mode="sync", bits=32))
    assert place(run=run).planner.overflow(range(1, 3), 1) == 0


def test_spare_copies_are_kept_where_there_is_memory_and_make_no_stage_smaller() -> None:
    row = "a spare copy being updated"

    def has_row(chosen: HoldingPlan) -> bool:
        return row in [one.what for one in chosen.memory_plan.rows]

    told = place(fragments="1:3")
    assert told.spares_fit and has_row(told) and "spare" not in told.description
    [size] = [one.num_bytes for one in told.memory_plan.rows if one.what == row]
    assert size == 25 * max(part.num_parameters for part in told.planner.sizes), "of the largest, held or not"
    without = place(fragments="1:3", spare_disk=0)
    assert without.spares_fit and not has_row(without)
    assert without.memory_plan.main_bytes == told.memory_plan.main_bytes - size
    whole = place()
    assert whole.spares_fit and not has_row(whole), "it holds everything"
    short = without.memory_plan.main_bytes + size - 1
    tight = place(fragments="1:3", max_memory=short, weights="fp32", optimizer_bits="32")
    assert tight.memory_plan.fits and (tight.fragment_span, tight.max_in_flight) == (
        without.fragment_span,
        without.max_in_flight,
    )
    assert not tight.spares_fit and not has_row(tight) and "no memory for spare copies" in tight.description


def test_packed_rows_need_masks() -> None:
    def masks(run: RunConfig) -> list[int]:
        return [
            row.num_bytes for row in place(run=run, fragments="1:2").memory_plan.rows if row.what == "attention masks"
        ]

    assert masks(run_with()) == []
    packed = dataclasses.replace(run_with(), phases=[PhaseConfig(objective="prefix")])
    assert masks(packed) == [(MAX_IN_FLIGHT * 4 + 3) * 64**2]


# --- how memory is used


def test_precision_is_reduced_last() -> None:
    """From much memory to little: the past goes first, then bits."""
    seen = []
    for megabytes in (5000, 700, 300, 230, 200, 180):
        settings = place(fragments="0:4", **with_room(megabytes)).planner.memory_mode
        seen.append((settings.uses_bf16, settings.optimizer_bits, -settings.retention.max_rounds))
    assert seen == sorted(seen, key=lambda way: (way[0], -way[1], way[2]))
    assert seen[0] == (False, 32, -8) and seen[2][:2] == (False, 32)


@pytest.mark.slow
def test_fewer_bits_where_only_they_fit(monkeypatch) -> None:
    """A model of so many parameters that a byte each matters more than bitsandbytes' own memory."""
    wide = RunConfig(
        name="test",
        model=ModelConfig(config={**GPTJ, "n_embd": 2048}),
        data=DataConfig(stdlib=True),
        fragments=6,
        train=TrainConfig(sequence_length=64, batch_sequences=4),
    )
    monkeypatch.setattr("swarm.train.memory.memory_modes.cpu_bf16_slowdown", lambda: 1.0)
    monkeypatch.setattr("swarm.train.memory.planner.available_bytes", lambda: 10**12)
    found = {}
    for gigabytes in (2, 3.2, 4, 5, 6, 8, 16):
        config = {"fragments": "1:3", "max_memory": round(gigabytes * 1000) * MB}
        try:
            settings = place(run=wide, **config).planner.memory_mode
        except ConfigError:
            continue
        found[gigabytes] = settings.uses_bf16, settings.optimizer_bits
    kinds = list(found.values())
    assert kinds == sorted(kinds, key=lambda kind: (kind[0], -kind[1]), reverse=True), found
    assert (True, 8) in kinds and kinds[-1] == (False, 32), found


def test_requested_precision_is_kept() -> None:
    assert (
        place(**eight_bit()).planner.memory_mode.uses_bf16
        and place(**eight_bit()).planner.memory_mode.optimizer_bits == 8
    )
    assert "AdamW, 8-bit" in place(optimizer_bits="8").memory_plan.table()
    assert place(weights="bf16", optimizer_bits="32").planner.memory_mode.optimizer_bits == 32
    assert (
        "bfloat16" in place(weights="bf16").description
        and place(weights="bf16").planner.memory_mode.optimizer_bits == 32
    )
    with pytest.raises(ConfigError, match="do not fit"):
        place(fragments="0:4", weights="fp32", optimizer_bits="32", **with_room(60))


def test_a_sync_run_is_exact() -> None:
    sync = RunConfig(**{**vars(run_with()), "averaging": AveragingConfig(mode="sync", bits=32)})
    settings = place(run=sync, optimizer_bits="8").planner.memory_mode
    assert not settings.uses_bf16 and settings.retention.max_rounds == 6
    assert settings.optimizer_bits == 32 and not settings.may_use_eight_bits, "all peers clip in the same way"
    assert "AdamW" not in place(run=sync).memory_plan.table()
    with pytest.raises(ConfigError, match="does not apply to this run"):
        place(run=sync, weights="bf16")


def test_unsupported_mode_is_refused_and_never_chosen(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarm.train.memory.memory_modes.eight_bit_problem", lambda device: "bitsandbytes is broken")
    with pytest.raises(ConfigError, match="cannot be used here") as caught:
        place(optimizer_bits="8")
    assert "broken" in caught.value.why
    ways = list(memory_modes(run_with(), PeerConfig(), CPU, round_bytes=0))
    assert {way.optimizer_bits for way in ways} == {32}


def test_a_small_run_does_not_fill_the_memory_with_old_results() -> None:
    run = run_with()
    assert {way.retention.results_bytes for way in memory_modes(run, PeerConfig(), CPU, round_bytes=1000)} == {
        64 * 1000 * run.fragments
    }


def test_results_of_a_round_are_kept_until_they_are_applied() -> None:
    ways = list(memory_modes(run_with(), PeerConfig(), CPU, round_bytes=10**9))
    assert all(
        way.retention.results_bytes >= way.retention.max_rounds * 10**9 for way in ways if not way.retention.in_files
    )
    assert bfloat16_problem(CPU) == ""


def test_a_prepared_model_has_what_was_chosen() -> None:
    for halved in (False, True):
        model = torch.nn.Linear(4, 4)
        MemoryMode(uses_bf16=halved).prepare_model(model)
        assert {p.dtype for p in model.parameters()} == {torch.bfloat16 if halved else torch.float32}


def modes_of(run: RunConfig, *, fast_bf16: bool) -> list[MemoryMode]:
    return list(memory_modes(run, PeerConfig(), CPU, round_bytes=0, problem=lambda *_, **__: "", fast_bf16=fast_bf16))


def levels(modes: list[MemoryMode]) -> list[tuple[bool, int, bool]]:
    return list(dict.fromkeys((mode.uses_bf16, mode.optimizer_bits, mode.recompute) for mode in modes))


def test_fewer_sequences_come_first_then_fewer_bits_then_recomputation() -> None:
    modes = modes_of(run_with(batch_sequences=8), fast_bf16=True)
    assert [(mode.forward_sequences, mode.keeps_parts) for mode in modes[:4]] == [
        (0, False),
        (4, False),
        (2, False),
        (1, True),
    ]
    precisions = [(False, 32), (False, 8), (True, 8)]
    assert levels(modes) == [(*precision, recompute) for recompute in (False, True) for precision in precisions]
    assert "activation recomputation, 1 sequence at once" in modes[-1].description and not modes[-1].keeps_parts


@pytest.mark.parametrize("slowdown, last", [(1.5, [(True, 8, False), (True, 8, True)]), (180, [])])
def test_bfloat16_on_a_cpu_comes_last_and_only_on_request_where_it_is_slow(monkeypatch, slowdown, last) -> None:
    monkeypatch.setattr("swarm.train.memory.memory_modes.cpu_bf16_slowdown", lambda: slowdown)
    assert levels(modes_of(run_with(), fast_bf16=None))[2:] == [(False, 32, True), (False, 8, True), *last]
    assert place(weights="bf16").planner.memory_mode.uses_bf16


@pytest.mark.parametrize("fast_bf16", [False, True])
def test_adapters_keep_fp32_moments(fast_bf16: bool) -> None:
    modes = modes_of(lora_run(), fast_bf16=fast_bf16)
    assert {mode.optimizer_bits for mode in modes} == {32} and not any(mode.may_use_eight_bits for mode in modes)
    assert modes[0].uses_bf16 == modes[0].autocast == fast_bf16


def test_a_cpu_computes_no_more_tokens_at_once_than_make_it_faster() -> None:
    assert modes_of(run_with(sequence_length=1024, batch_sequences=8), fast_bf16=False)[0].forward_sequences == 2


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("layers", "width", "threads", "at_once"),
    [(30, 1024, 2, 1), (30, 1024, 4, 2), (30, 1024, 16, 0), (15, 1024, 2, 2), (6, 256, 2, 0)],
)
def test_a_cpu_spends_at_most_a_gigabyte_on_passes_beyond_what_fills_its_threads(
    monkeypatch, layers, width, threads, at_once
):
    monkeypatch.setattr("torch.get_num_threads", lambda: threads)
    monkeypatch.setattr("swarm.train.memory.planner.available_bytes", lambda: 10**12)
    model = ModelConfig(config={**GPTJ, "n_layer": layers, "n_embd": width, "n_head": width // 64, "n_positions": 512})
    run = dataclasses.replace(run_with(sequence_length=512, batch_sequences=4), model=model)
    plan = place(run=run, weights="fp32")
    assert plan.planner.memory_mode.forward_sequences == at_once


def test_blocks_are_computed_twice_where_only_that_fits() -> None:
    """Long sequences: what is kept of them is more than the weights."""
    long = run_with(sequence_length=2048, batch_sequences=4)
    few = place(run=long, fragments="1:5", **with_room(250), optimizer_bits="32", weights="fp32").planner.memory_mode
    many = place(run=long, fragments="1:5", max_memory=8000 * MB).planner.memory_mode
    assert few.recompute and few.optimizer_bits == 32 and not few.uses_bf16, "what was asked for is kept to"
    assert not many.recompute


def lora_run(base: str = "nf4") -> RunConfig:
    wide = {**GPTJ, "n_embd": 1024, "n_head": 16}
    model = ModelConfig(config=wide, lora=LoraConfig(rank=8, base=base))
    return RunConfig(**{**vars(run_with(sequence_length=16)), "model": model})


@pytest.mark.slow
def test_a_frozen_base_is_planned_for_in_its_own_bits() -> None:
    sizes = {base: place(run=lora_run(base), fragments="1:2").memory_plan for base in ("nf4", "bf16", "fp32")}
    weights = 12 * 1024**2
    for base, bits in (("nf4", 4.25), ("bf16", 16), ("fp32", 32)):
        [row] = [row.num_bytes for row in sizes[base].rows if row.what == "frozen base"]
        assert row == pytest.approx(weights * bits / 8, rel=0.02)
    [trained] = [row.what for row in sizes["nf4"].rows if row.what.startswith("weights (")]
    assert trained == "weights (147k parameters)", "of six layers: rank times (in + out)"


@pytest.mark.parametrize("config", [{}, {"fragments": "0:3"}, {"weights": "fp32"}])
def test_with_enough_memory_the_library_for_8_bit_moments_is_not_loaded(monkeypatch, config) -> None:
    tried = []
    monkeypatch.setattr("swarm.train.memory.memory_modes.eight_bit_problem", lambda device: tried.append(device) or "")
    assert place(**config).planner.memory_mode.optimizer_bits == 32
    assert not tried


def test_with_adapters_more_of_a_model_fits() -> None:
    def longest(run: RunConfig) -> int:
        planner = planner_of(run, on_gpu=False, main_bytes=PROGRAM_BYTES + 450 * MB, gpu_bytes=0)
        return MemoryModeSelector(planner, PeerConfig(), device=CPU).most_compact().longest()

    all_weights = RunConfig(**{**vars(lora_run()), "model": ModelConfig(config=lora_run().model.config)})
    assert longest(all_weights) == 0 < 4 <= longest(lora_run())


def test_an_fp32_base_is_computed_with_in_fp32() -> None:
    ways = list(memory_modes(lora_run("fp32"), PeerConfig(), CPU, round_bytes=0))
    assert not any(way.uses_bf16 for way in ways)
    with pytest.raises(ConfigError, match="does not apply to this run") as caught:
        next(memory_modes(lora_run("fp32"), PeerConfig(weights="bf16"), CPU, round_bytes=0))
    assert "frozen base is fp32" in caught.value.why
    assert next(memory_modes(lora_run(), PeerConfig(base="/there"), CPU, round_bytes=0)).base == "/there"


@pytest.mark.parametrize(
    "weights, averaging, fast, autocast",
    [
        ("auto", AveragingConfig(), True, True),
        ("auto", AveragingConfig(), False, False),
        ("fp32", AveragingConfig(), True, False),
        ("auto", AveragingConfig(mode="sync", bits=32), True, False),
    ],
)
def test_products_are_in_bfloat16_where_it_is_faster_and_nothing_must_be_exact(weights, averaging, fast, autocast):
    run = dataclasses.replace(run_with(), averaging=averaging)
    mode = next(memory_modes(run, PeerConfig(weights=weights), CPU, round_bytes=0, fast_bf16=fast))
    assert mode.autocast == autocast == ("products in bfloat16" in mode.description)


def test_a_gpu_keeps_room_for_many_microbatches_once_others_hold_the_model(monkeypatch, without_offloading):
    monkeypatch.setattr(torch.accelerator, "get_memory_info", lambda index: (80 * MB, 80 * MB))
    config = PeerConfig(weights="fp32", optimizer_bits="32")
    needed, free = (
        plan_holding(run_with(), config, device=torch.device("cuda"), statuses={"other": holding(0, end)}, peer_id="me")
        for end in (3, 6)
    )
    assert needed.max_in_flight < 4 and free.slots >= 16 and not free.planner.memory_mode.recompute
    assert (needed.fragment_span, free.fragment_span) == ((3, 6), (0, 3)), "inputs take no memory on the GPU"


@pytest.mark.nightly
def test_the_base_of_a_new_run_is_quantized_only_if_that_lets_the_whole_model_fit(monkeypatch):
    qwen3 = {
        "model_type": "qwen3",
        "num_hidden_layers": 28,
        "hidden_size": 2048,
        "intermediate_size": 6144,
        "num_attention_heads": 16,
        "num_key_value_heads": 8,
        "vocab_size": 151_936,
        "tie_word_embeddings": True,
    }
    model = ModelConfig(config=qwen3, lora=LoraConfig(base="bf16"))
    run, said = RunConfig("test", model, DataConfig(stdlib=True), fragments=4), []
    for gigabytes, base in (16, "bf16"), (6, "nf4"):
        monkeypatch.setattr("swarm.train.memory.planner.available_bytes", lambda free=gigabytes * 10**9: free)
        assert with_fitting_base(run, PeerConfig(device="cpu"), said.append).model.lora.base == base
    assert len(said) == 1 and "nf4" in said[0]


def heavy_ended_run() -> RunConfig:
    """Like a large model with adapters, the embedding and the head make its ends the largest fragments."""
    model = ModelConfig(config={**GPTJ, "n_embd": 2048, "vocab_size": 12_000}, lora=LoraConfig(rank=4, base="nf4"))
    return dataclasses.replace(run_with(sequence_length=8, batch_sequences=1), model=model)


@pytest.mark.slow
def test_two_peers_that_cannot_hold_a_model_take_its_halves_in_fp32(monkeypatch):
    monkeypatch.setattr("swarm.train.memory.memory_modes.cpu_bf16_slowdown", lambda: 180)
    run, room = heavy_ended_run(), with_room(650)
    starter, friend = place(run=run, **room), place({"starter": holding(0, 3)}, run=run, **room)
    assert starter.planner.longest() > 3
    for plans in ([starter, friend], plan_chain(starter, PeerConfig(**room), CPU)):
        assert [plan.fragment_span for plan in plans] == [(0, 3), (3, 6)]
        assert all(plan.memory_plan.fits and not plan.planner.memory_mode.uses_bf16 for plan in plans)


def test_newcomer_plans_again_when_another_has_chosen_the_same_gap(monkeypatch, without_offloading):
    monkeypatch.setattr("swarm.peer.join.first_part.MAX_BACKOFF_S", 0)
    before, announced = {"starter": holding(0, 2)}, []

    def announce(plan):
        announced.append(plan and plan.fragment_span)
        return {**before, "rival": holding(4, 6)}

    plan = uncontested_plan(lambda statuses: place(statuses, **with_room(170)), announce, before)
    assert announced[0][1] == 6 and announced[-1] == plan.fragment_span == (2, 4)


def test_two_halves_that_arrive_at_once_beside_a_whole_peer_take_different_ones(monkeypatch):
    monkeypatch.setattr("swarm.peer.join.first_part.MAX_BACKOFF_S", 0)
    before = {"whole": holding(0, 6)}
    after = {**before, "rival": holding(0, 3)}
    plan = uncontested_plan(lambda statuses: place(statuses, max_fragments=3), lambda _: after, before)
    assert plan.fragment_span == (3, 6)


@pytest.mark.slow
def test_base_that_ordinary_machines_cannot_hold_is_quantized_by_a_large_one(monkeypatch):
    monkeypatch.setattr("swarm.train.memory.planner.available_bytes", lambda: 10**12)
    model = ModelConfig(config={**GPTJ, "n_embd": 8192}, lora=LoraConfig(base="bf16"))
    run, said = dataclasses.replace(run_with(), model=model), []
    assert with_fitting_base(run, PeerConfig(device="cpu"), said.append).model.lora.base == "nf4"
    assert "friend with 8 GB" in said[0] and "--set model.lora.base=bf16" in said[0]


def test_max_fragments_limits_the_stage_and_later_moves():
    plan = place({"other": holding(0, 3)}, max_fragments=3)
    assert plan.fragment_span == (3, 6) and plan.description.startswith("layers 4-6 of 6: ")
    assert max(end - first for first, end in plan.planner.stage_speeds) == 3
    assert place(max_fragments=6).fragment_span == (0, 6)
    with pytest.raises(ConfigError, match="--fragments 0:4 selects more"):
        place(max_fragments=3, fragments="0:4")


def resume(previous, *, earlier_limit=0, **config):
    """With a limit that is 10 MB short of the smallest plan for the `previous` fragments."""
    planner = planner_of(run_with(), on_gpu=False, main_bytes=1, gpu_bytes=0)
    needed = MemoryModeSelector(planner, PeerConfig(), device=CPU).best(previous, "").memory_plan.main_bytes
    limit = needed // MB * MB - 10 * MB
    config = PeerConfig(max_memory=limit, **config)
    limits = MemoryLimits(earlier_limit or limit, 0)
    plan = plan_holding(
        run_with(), config, device=CPU, statuses={}, peer_id="me", previous=previous, previous_limits=limits
    )
    assert plan.memory_plan.main_limit_bytes == limit
    return plan


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize(("previous", "config"), [((0, 6), {}), ((1, 6), {}), ((0, 5), {"fragments": "0:5"})])
def test_layers_are_kept_if_only_their_plan_has_grown(previous, config):
    plan = resume(previous, **config)
    assert plan.fragment_span == previous and not plan.memory_plan.fits


@pytest.mark.nightly(after=1)
@pytest.mark.parametrize("change", [{"earlier_limit": 8000 * MB}, {"max_fragments": 2}, {"fragments": "0:1"}])
def test_a_lower_limit_is_obeyed_after_an_update(change):
    plan = resume((0, 6), **change)
    assert plan.fragment_span != (0, 6) and plan.memory_plan.fits


@pytest.mark.slow
def test_a_grown_plan_takes_no_memory_that_the_machine_lacks(monkeypatch):
    needed = resume((0, 6)).memory_plan.main_bytes
    monkeypatch.setattr("swarm.train.memory.planner.available_bytes", lambda: needed - MB)
    assert resume((0, 6)).fragment_span != (0, 6)


def gpt2_plan(monkeypatch, *, threads=2, lora=None, **config):
    monkeypatch.setattr(torch, "get_num_threads", lambda: threads)
    model = ModelConfig(config={"model_type": "gpt2", **config}, lora=lora)
    train = TrainConfig(sequence_length=512, batch_sequences=1)
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=4, train=train)
    planner = planner_of(run, on_gpu=False, main_bytes=24_000 * MB, gpu_bytes=0)
    return MemoryModeSelector(planner, PeerConfig(), device=CPU, fast_bf16=False).best((0, 4), "")


@pytest.mark.slow
def test_new_pages_are_taken_only_where_they_cost_little(monkeypatch):
    cases = {}, {"threads": 8}, {"n_embd": 384}, {"lora": LoraConfig(base="fp32")}
    plans = [gpt2_plan(monkeypatch, n_layer=4, **case) for case in cases]
    assert [plan.planner.memory_mode.returns_memory for plan in plans] == [True, False, False, False]
    assert ["allocator cache" in plan.needed.table() for plan in plans] == [False, True, True, True]


@pytest.mark.slow
def test_a_lone_peer_is_told_what_it_needs_alone_and_with_friends(monkeypatch):
    plan = gpt2_plan(monkeypatch)
    alone, with_friends = plan.needed_alone, plan.needed
    assert alone.main_bytes < 0.75 * with_friends.main_bytes
    assert plan.memory_summary == f"needs {alone.summary} alone, {with_friends.summary} with friends"
    assert plan.memory_table.startswith(alone.table()) and f"up to {plan.memory_plan.summary}" in plan.memory_table
    assert "alone" not in place().memory_summary
