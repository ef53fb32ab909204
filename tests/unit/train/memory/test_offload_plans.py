"""Plans for models that exceed the device, and the choice between the whole model with offloading and a stage."""

from dataclasses import replace

import pytest
import torch

from swarm.config import AveragingConfig, DataConfig, LoraConfig, ModelConfig, PeerConfig, RunConfig, TrainConfig
from swarm.host.hardware.retention import FILE_RETENTION, MINIMAL_RETENTION
from swarm.plan.needs import MachineMemory, fewest_machines
from swarm.train.memory.memory_planner import planner_of
from swarm.train.memory.microbatches import LINE_IN_FLIGHT, STAGE_IN_FLIGHT
from swarm.train.memory.mode_selector import MemoryModeSelector
from swarm.train.memory.planner import plan_holding
from swarm.train.memory.speed_forecast import MachineSpeed
from swarm.train.optim.long_run_defaults import with_long_run_defaults
from tests.unit.train.memory.test_planner import CPU, holding, place, run_with, with_room
from tests.unit.train.step.cases import LLAMA, PLAIN, run_of
from tests.unit.train.step.support import Holder

GB = 10**9
SHAPES = {
    "SmolLM2-1.7B": LLAMA
    | {
        "hidden_size": 2048,
        "intermediate_size": 8192,
        "num_hidden_layers": 24,
        "num_attention_heads": 32,
        "vocab_size": 49152,
    },
    "GPT-J": {"model_type": "gptj", "num_hidden_layers": 28},
    "Llama-3-8B": LLAMA
    | {
        "hidden_size": 4096,
        "intermediate_size": 14336,
        "num_hidden_layers": 32,
        "num_attention_heads": 32,
        "num_key_value_heads": 8,
        "vocab_size": 128256,
    },
}
ROOM = with_room(190)
"""Enough for the tiny model only if it is offloaded"""


def plans_for(name, gpu_gb, main_gb, *, is_long=False, lora=None):
    model = ModelConfig(SHAPES[name], lora=lora)
    train = TrainConfig(sequence_length=2048, batch_sequences=16, total_tokens=10**10)
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=SHAPES[name]["num_hidden_layers"], train=train)
    if is_long:
        run = with_long_run_defaults(run, (), is_pretrained=True)
    planner = planner_of(run, on_gpu=True, main_bytes=0, gpu_bytes=0)
    found = fewest_machines(planner, MachineMemory("home", main_gb * GB, gpu_gb * GB))
    assert not found.too_large and all(plan.memory_plan.fits for plan in found.holding_plans)
    return found.holding_plans


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize(
    "name, gpu_gb, main_gb, is_long, bits",
    [
        ("GPT-J", 12, 32, False, 0),
        ("GPT-J", 12, 32, True, 0),
        ("SmolLM2-1.7B", 8, 12, False, 8),
        ("SmolLM2-1.7B", 8, 12, True, 8),
        ("Llama-3-8B", 24, 64, False, 8),
        ("Llama-3-8B", 24, 64, True, 32),  # Muon has only one moment
    ],
)
def test_one_home_machine_holds_a_large_model(name, gpu_gb, main_gb, bits, is_long):
    (plan,) = plans_for(name, gpu_gb, main_gb, is_long=is_long)
    mode = plan.planner.memory_mode
    assert mode.offloads_layers and plan.planner.validates and mode.optimizer_bits == bits
    assert bool(mode.step_sequences) == is_long, "the inputs of a grown step would not fit"


@pytest.mark.slow
def test_state_stays_in_memory_rather_than_leave_room_for_stages_that_are_not_there():
    shape = {"hidden_size": 768, "intermediate_size": 2048, "num_hidden_layers": 12, "vocab_size": 32_000}
    model = ModelConfig(LLAMA | shape | {"num_attention_heads": 12, "num_key_value_heads": 4})
    train = TrainConfig(sequence_length=32, batch_sequences=1)
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=8, train=train)
    run = with_long_run_defaults(run, ["train.optimizer", "train.batch_sequences"], is_pretrained=False)
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    (plan,) = fewest_machines(planner, MachineMemory("home", 7_500_000_000, 0)).holding_plans
    assert not plan.planner.memory_mode.retention.in_files and not plan.max_in_flight
    (plan,) = fewest_machines(planner, MachineMemory("home", 6_400_000_000, 0)).holding_plans
    assert plan.planner.memory_mode.retention.cached_share > 1, "a state in files is at least cached as a whole"


@pytest.mark.slow
def test_free_memory_is_not_filled_with_rounds_and_history_of_large_fragments():
    shape = {"hidden_size": 1024, "intermediate_size": 4096, "num_hidden_layers": 16, "vocab_size": 32_000}
    model = ModelConfig(LLAMA | shape | {"num_attention_heads": 16, "num_key_value_heads": 4})
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=8, train=TrainConfig(sequence_length=32))
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    (plan,) = fewest_machines(planner, MachineMemory("home", 1000 * GB, 0)).holding_plans
    keep = plan.planner.memory_mode.retention
    assert keep.keeps_previous and 2 <= keep.max_rounds < 8


@pytest.mark.nightly
def test_each_further_gigabyte_of_gpt_j_buys_what_rounds_gain_most_from():
    modes = [plans_for("GPT-J", 24, main_gb, is_long=True)[0].planner.memory_mode for main_gb in (28, 30, 44)]
    assert all(mode.validates_concurrently and mode.retention.has_shift_buffers for mode in modes)
    assert [mode.retention.replays for mode in modes] == [2, 1, 1]
    assert modes[-1].retention.cached_share < 0.15, "two fragments"


@pytest.mark.slow
def test_a_stage_spends_no_memory_on_rounds_that_its_microbatches_need():
    model = ModelConfig(LLAMA | {"hidden_size": 512, "intermediate_size": 2048, "num_hidden_layers": 4})
    train = TrainConfig(sequence_length=64, batch_sequences=8)
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=4, train=train)
    planner = planner_of(run, on_gpu=False, main_bytes=100 * GB, gpu_bytes=0)
    ample = MemoryModeSelector(planner, PeerConfig(), device=CPU).best((0, 2), "").planner
    frugal = ample.with_mode(retention=MINIMAL_RETENTION)
    limit = frugal.memory_of(range(2), STAGE_IN_FLIGHT, overflow=LINE_IN_FLIGHT - STAGE_IN_FLIGHT).main_bytes
    tight = MemoryModeSelector(replace(planner, main_bytes=limit), PeerConfig(), device=CPU).best((0, 2), "").planner
    assert tight.fills_line(range(2), STAGE_IN_FLIGHT) and tight.concurrency((0, 2)) == STAGE_IN_FLIGHT


def test_a_cpu_keeps_the_buffers_of_its_rounds_rather_than_fp32_weights():
    train = TrainConfig(sequence_length=64, batch_sequences=1)
    model = ModelConfig(SHAPES["SmolLM2-1.7B"])
    run = RunConfig("test", model, DataConfig(stdlib=True), fragments=24, train=train)
    planner = planner_of(run, on_gpu=False, main_bytes=0, gpu_bytes=0)
    (plan,) = fewest_machines(planner, MachineMemory("home", 10 * GB, 0)).holding_plans
    mode = plan.planner.memory_mode
    assert mode.widens_weights and mode.retention.kept_bytes_per_value > FILE_RETENTION.kept_bytes_per_value
    smallest = MemoryModeSelector(planner, PeerConfig(), device=torch.device("cpu")).best((0, 24), "")
    assert smallest.planner.memory_mode.widens_weights and not smallest.memory_plan.fits


@pytest.mark.nightly
def test_four_laptops_hold_gpt_j():
    assert 1 < len(plans_for("GPT-J", 8, 12)) <= 4


@pytest.mark.nightly
def test_stages_stream_their_base_if_that_takes_fewer_machines():
    plans = plans_for("Llama-3-8B", 6, 14, lora=LoraConfig(base="bf16"))
    assert len(plans) <= 3 and all("layers streamed" in plan.description for plan in plans)


@pytest.mark.nightly(after=1)
@pytest.mark.slow
@pytest.mark.parametrize("optimizer", ["adamw", "muon"])
@pytest.mark.parametrize("bits, widens_weights", [(32, False), (8, True), (0, True)])
def test_the_plan_is_the_sum_of_the_live_tensors(optimizer, bits, widens_weights):
    run = run_of(LLAMA | {"hidden_size": 128}, optimizer=optimizer)
    mode = {"offloads_layers": True, "optimizer_bits": bits, "widens_weights": widens_weights}
    step = Holder(run, **mode).step
    gradient_bytes = []

    def update(complete):
        gradient_bytes.append(sum(one.grad.nbytes for one in step.parameters.values() if one.grad is not None))
        step.fragments.step(0.01, complete)

    step.run(PLAIN, update)
    plan = planner_of(run, on_gpu=False, main_bytes=GB, gpu_bytes=0).with_mode(**mode).memory_of(range(3), 0)
    rows = {row.what: row.num_bytes for row in plan.rows}
    live = sum(storages_of(step.fragments).values())
    assert live == sum(size for what, size in rows.items() if what.startswith(("weights", "Ada")))
    assert rows["gradient of one fragment"] == max(gradient_bytes)
    if not bits:
        assert live < 3.1 * sum(one.numel() for one in step.parameters.values())


def storages_of(value):
    """The sizes of all tensors that can be reached from `value`, whether or not their owners declare them."""
    found = {}
    if isinstance(value, torch.Tensor):
        found[value.untyped_storage().data_ptr()] = value.untyped_storage().nbytes()
    if isinstance(value, dict | list | tuple):
        children = value.values() if isinstance(value, dict) else value
    else:
        children = getattr(value, "__dict__", {}).values()
    for child in children:
        found |= storages_of(child)
    return found


@pytest.fixture
def timed(monkeypatch):
    monkeypatch.setattr(MachineSpeed, "measure", lambda device, upload: MachineSpeed(1e11, upload))


@pytest.mark.parametrize("others", [{}, {"whole": holding(0, 6)}], ids=["alone", "beside a whole peer"])
def test_a_peer_offloads_if_there_is_no_pipeline(timed, others):
    plan = place(others, max_upload=GB, **ROOM)
    assert plan.fragment_span == (0, 6) and "layers offloaded" in plan.description


@pytest.mark.parametrize("upload, offloads_layers", [(10**5, True), (GB, False)])
def test_beside_a_pipeline_the_line_decides(timed, upload, offloads_layers):
    plan = place({"first": holding(0, 3), "second": holding(3, 6)}, max_upload=upload, **ROOM)
    assert plan.planner.memory_mode.offloads_layers == offloads_layers == (plan.fragment_span == (0, 6))


def test_a_stored_stage_resumes_as_that_stage(timed):
    plan = plan_holding(run_with(), PeerConfig(**ROOM), device=CPU, statuses={}, peer_id="me", previous=(3, 6))
    assert plan.fragment_span == (3, 6)


def test_a_sync_run_never_offloads():
    run = replace(run_with(), averaging=AveragingConfig(mode="sync", bits=32))
    assert not any(place(run=run, **with_room(room)).planner.memory_mode.offloads_layers for room in (200, 300, 400))
