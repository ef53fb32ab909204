"""The memory plan: every row by hand, the sum against real tensors, and how many fragments fit."""

import dataclasses

import pytest
import torch
from transformers import AutoConfig, AutoModelForCausalLM

from swarm.errors import ConfigError
from swarm.host.hardware.memory import (
    CUDA_BYTES,
    EIGHT_BIT_BYTES,
    PROGRAM_BYTES,
    MemoryItem,
    MemoryPlan,
    activations,
    check_fits,
    plan_memory,
    temporaries,
)
from swarm.host.hardware.retention import FULL_RETENTION, MINIMAL_RETENTION
from swarm.host.hardware.workload import BlockBytes, StageSize, Workload
from swarm.model.compute import split_bf16
from swarm.model.compute.segment_attention import model_inputs

MILLION = StageSize(1_000_000, num_blocks=2, optimizer_bytes=8_000_000)
WORK = Workload(hidden_size=100, num_heads=4, sequence_length=10, microbatch_sequences=2, microbatches_in_flight=3)
ROOM = 10**12


def rows(size: StageSize = MILLION, **changes: object) -> dict[str, int]:
    plan = plan_memory(size, dataclasses.replace(WORK, **changes), main_limit_bytes=ROOM, gpu_limit_bytes=ROOM)
    return {row.what: row.num_bytes for row in plan.rows}


def activation_bytes(size: StageSize, work: Workload) -> int:
    return activations(size, work) + temporaries(size, work)


def test_rows_match_a_worked_example() -> None:
    """A stage of one fragment, of 1 M parameters; all that a byte each makes 1 MB."""
    assert rows() == {
        "program": PROGRAM_BYTES,
        "weights (1M parameters)": 4_000_000,
        "AdamW": 8_000_000,
        "activations of 3 x 2 x 10 tokens": 3 * 2 * (2 * 10) * (50 * 100 + 3 * 4 * 10) * 4,
        "3 unconfirmed gradients": 3 * 4_000_000,
        "accumulated gradients": 4_000_000,
        "weights of microbatches in flight": 4_000_000,
        "global weights and momentum": 8_000_000,
        "older versions": 8_000_000,
        "error feedback": 1_000_000,
        "updates waiting for a step": 4_000_000,
        "own contributions": 2 * 32 * 1024 * 1024 // 2,
        "round results": 512 * 1024 * 1024,
        "1 round in progress": 30_000_000,
        "a checkpoint being written": 16_000_000,
    }


def test_muon_works_on_one_matrix_at_a_time() -> None:
    assert rows(muon_values=1000)["temporary tensors"] == 24_000
    more = plan_memory(MILLION + MILLION, dataclasses.replace(WORK, muon_values=1000), main_limit_bytes=ROOM)
    assert more.main_bytes - plan_memory(MILLION + MILLION, WORK, main_limit_bytes=ROOM).main_bytes == 24_000


def test_smallest_mode_uses_the_fewest_bytes() -> None:
    work = {
        "uses_bf16": True,
        "optimizer_bits": 8,
        "retention": MINIMAL_RETENTION,
        "microbatches_in_flight": 1,
        "microbatches_per_step": 1,
        "buffers": 0,
    }
    assert rows(dataclasses.replace(MILLION, optimizer_bytes=2_000_000), **work) == {
        "program": PROGRAM_BYTES + EIGHT_BIT_BYTES,
        "weights (1M parameters, bfloat16 and 8 further bits)": 3_000_000,
        "AdamW, 8-bit": 2_000_000,
        "activations of 1 x 2 x 10 tokens": 2 * (2 * 10) * (50 * 100 * 2 + 3 * 4 * 10 * 4),
        "1 unconfirmed gradients": 2_000_000,
        "weights of microbatches in flight": 4_000_000,
        "global weights": 4_000_000,
        "error feedback": 1_000_000,
        "updates waiting for a step": 4_000_000,
        "own contributions": 1024 * 1024,
        "round results": 16 * 1024 * 1024,
        "1 round in progress": 26_000_000,
        "a checkpoint being written": 8_000_000,
    }


def test_settings_change_their_rows_of_the_plan() -> None:
    assert "error feedback" not in rows(averaging_bits=32)
    assert rows(averaging_bits=32)["own contributions"] == 8 * rows()["own contributions"]
    small = activation_bytes(MILLION, dataclasses.replace(WORK, microbatch_sequences=1))
    assert 2 * small == activation_bytes(MILLION, WORK)
    lm_head = dataclasses.replace(MILLION, logits=5000)
    assert activation_bytes(lm_head, WORK) - activation_bytes(MILLION, WORK) == 20 * (5000 * 4 + 100 * 5) * 4
    more = dataclasses.replace(WORK, microbatches_in_flight=4)
    assert activation_bytes(lm_head, more) - activation_bytes(lm_head, WORK) == 2 * 20 * 5120 * 4, "but no more logits"


def test_steps_that_are_taken_while_graphs_are_under_way_leave_old_weights() -> None:
    old = [rows(microbatches_in_flight=k)["weights of microbatches in flight"] for k in (2, 4, 5, 8, 9)]
    assert old == [4_000_000, 4_000_000, 8_000_000, 8_000_000, 12_000_000]
    two = StageSize(700_000, 1) + StageSize(300_000, 1)
    assert rows(two, microbatches_in_flight=1)["weights of microbatches in flight"] == 2 * 700_000 * 4, "rounds only"


def test_a_whole_model_has_a_batch_of_its_own_and_does_others_work_if_there_is_room() -> None:
    alone = rows(batch_sequences=8, microbatches_in_flight=0)
    assert alone["gradients"] == 4_000_000 and "accumulated gradients" not in alone
    assert alone["activations"] == 8 * (2 * 10) * (50 * 100 + 3 * 4 * 10) * 4
    helping = rows(batch_sequences=8, microbatches_in_flight=2)
    assert helping["activations"] == (8 + 2 * 2) * (2 * 10) * (50 * 100 + 3 * 4 * 10) * 4
    assert helping["2 unconfirmed gradients"] == 8_000_000
    lm_head = dataclasses.replace(MILLION, logits=100)
    work = dataclasses.replace(WORK, batch_sequences=8)
    assert activation_bytes(lm_head, work) - activation_bytes(MILLION, work) == 80 * (4 + 5) * 100 * 4, "one at a time"


def test_a_sync_run_has_no_inner_optimizer_and_averages_gradients_of_all_fragments_at_once() -> None:
    four = sum([StageSize(250_000, 1)] * 3, StageSize(250_000, 1))
    found = rows(four, is_sync=True, averaging_bits=32, buffers=2)
    assert "AdamW" not in found and found["gradients waiting for a round"] == 8_000_000
    assert found["4 rounds in progress"] == 1_000_000 * (26 + 8)


def test_rounds_at_a_time_are_of_the_largest_fragments() -> None:
    parts = StageSize(1_000_000, 1) + StageSize(3_000_000, 1) + StageSize(2_000_000, 1)
    assert (parts.num_fragments, parts.largest_fragment) == (3, 3_000_000)
    assert rows(parts)["3 rounds in progress"] == 3 * 3_000_000 * 30
    assert rows(parts, retention=MINIMAL_RETENTION)["1 round in progress"] == 3_000_000 * 30
    assert rows(parts)["a checkpoint being written"] == 2 * 3_000_000 * 8


def test_without_a_gpu_all_is_in_main_memory() -> None:
    plan = plan_memory(MILLION, WORK, main_limit_bytes=ROOM)
    assert plan.gpu_bytes == 0 and plan.fits
    assert plan.main_bytes == sum(row.num_bytes for row in plan.rows)


def test_on_a_gpu_the_two_memories_are_counted_apart() -> None:
    work = dataclasses.replace(WORK, on_gpu=True)
    activations = activation_bytes(MILLION, WORK)
    gpu = 4_000_000 * (1 + 2 + 3 + 1 + 1) + activations
    main = sum(rows().values()) - gpu + CUDA_BYTES  # its libraries are in main memory
    plan = plan_memory(MILLION, work, main_limit_bytes=main, gpu_limit_bytes=gpu)
    assert (plan.main_bytes, plan.gpu_bytes, plan.fits) == (main, gpu, True)
    assert not plan_memory(MILLION, work, main_limit_bytes=main - 1, gpu_limit_bytes=gpu).fits
    assert not plan_memory(MILLION, work, main_limit_bytes=main, gpu_limit_bytes=gpu - 1).fits


def test_the_table_has_a_line_a_row_and_says_what_is_too_little() -> None:
    plan = MemoryPlan(
        (MemoryItem("weights", 4_000_000, True), MemoryItem("global weights", 12_345_678, False)), 20_000_000, 3_000_000
    )
    assert plan.table().splitlines() == [
        "weights (GPU)      4 MB",
        "global weights  12.3 MB",
        "main memory     12.3 MB  of 20 MB",
        "GPU memory         4 MB  of 3 MB: too little",
    ]
    text = plan_memory(MILLION, WORK, main_limit_bytes=10**6).table()
    assert "GPU" not in text and text.endswith("of 1 MB: too little")
    assert len(text.splitlines()) == len(rows()) + 1


def test_a_plan_that_does_not_fit_is_an_error_with_the_table_and_ways_out() -> None:
    check_fits(plan_memory(MILLION, WORK, main_limit_bytes=ROOM))
    plan = plan_memory(MILLION, WORK, main_limit_bytes=10**8)
    with pytest.raises(ConfigError, match="do not fit") as caught:
        check_fits(plan)
    assert plan.table() in caught.value.why
    assert "--fragments" in caught.value.do and "--max-memory" in caught.value.do


def test_masks_of_packed_rows_are_of_length_squared() -> None:
    """One a row of each graph, in the type of hidden states; and three bytes a pair of those that are being made."""
    assert rows(masked=True) == {**rows(), "attention masks": (3 * 2 * 4 + 2 * 3) * 10**2}
    assert rows(masked=True, uses_bf16=True)["attention masks"] == (3 * 2 * 2 + 2 * 3) * 10**2
    assert rows(masked=True, forward_sequences=1)["attention masks"] == (4 + 3) * 10**2, (
        "a graph of one sequence at a time"
    )
    alone = {"batch_sequences": 8, "microbatches_in_flight": 0}
    assert rows(masked=True, **alone)["attention masks"] == 8 * (4 + 3) * 10**2
    helping = rows(masked=True, batch_sequences=8, microbatches_in_flight=2)["attention masks"]
    assert helping == ((8 + 2 * 2) * 4 + 8 * 3) * 10**2
    one = rows(masked=True, sequence_length=2048, microbatch_sequences=1, microbatches_in_flight=1)["attention masks"]
    assert one == 7 * 2048**2, "17 MB the mask, and 13 MB while it is made"


def test_a_spare_copy_takes_its_state_twice_and_a_result_for_a_moment() -> None:
    assert "a spare copy being updated" not in rows()
    assert rows(spare_values=1_000_000)["a spare copy being updated"] == (2 * 8 + 9) * 1_000_000
    assert rows(spare_values=1_000_000, buffers=0)["a spare copy being updated"] == (2 * 4 + 9) * 1_000_000
    on_gpu = plan_memory(
        MILLION, dataclasses.replace(WORK, on_gpu=True, spare_values=10, masked=True), main_limit_bytes=ROOM
    )
    assert [row.on_gpu for row in on_gpu.rows if "spare" in row.what] == [False]
    assert [row.on_gpu for row in on_gpu.rows if "masks" in row.what] == [True]


# --- how many fit


def test_gpt_j_on_a_laptop() -> None:
    """28 blocks of 201 M parameters: what fits in 8 and in 16 GB, with as few bytes as can be."""
    light = Workload(
        hidden_size=4096,
        num_heads=16,
        sequence_length=512,
        retention=MINIMAL_RETENTION,
        uses_bf16=True,
        optimizer_bits=8,
        microbatches_in_flight=1,
    )

    def count_that_fit(work: Workload, limit_bytes: int) -> int:
        block = StageSize(201_000_000, 1, optimizer_bytes=201_000_000 * work.optimizer_bits // 4)
        counts = range(1, 27)
        sizes = [sum([block] * (count - 1), start=block) for count in counts]
        return sum(plan_memory(size, work, main_limit_bytes=limit_bytes).fits for size in sizes)

    exact = dataclasses.replace(light, uses_bf16=False, optimizer_bits=32, retention=FULL_RETENTION)
    fits = [[count_that_fit(work, limit * 10**9) for limit in (8, 16, 32, 64)] for work in (exact, light)]
    assert fits[1][0] == 0 and fits[1][1] == 1
    assert fits[0][:3] == [0, 0, 2] and all(few <= many for few, many in zip(*fits, strict=True))
    assert fits[1][3] >= 8


# --- against real models

REAL = {"hidden_size": 64, "num_attention_heads": 4, "vocab_size": 50, "bos_token_id": 1, "eos_token_id": 2}


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("dropout", "halved"), [(0.0, False), (0.1, False), (0.0, True), (0.1, True)])
@pytest.mark.parametrize("name", ["gptj", "gpt2", "gpt_neox", "llama", "qwen3", "opt"])
def test_a_block_keeps_no_more_activations_than_planned(name: str, dropout: float, halved: bool) -> None:
    """What autograd saves, counted: the plan is an upper bound, and not five times too much."""

    def saved_bytes(num_blocks: int) -> int:
        config = AutoConfig.for_model(name, pad_token_id=0, num_hidden_layers=num_blocks, **REAL)
        wide = {"intermediate_size": 256, "ffn_dim": 256, "rotary_dim": 8, "num_key_value_heads": 4, "head_dim": 16}
        rates = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop", "attention_dropout", "dropout"), dropout)
        for key, value in (wide | rates).items():
            if hasattr(config, key) and not (key == "head_dim" and name != "qwen3"):
                setattr(config, key, value)
        model = AutoModelForCausalLM.from_config(config).train()
        if halved:
            split_bf16.split_parameters(model.parameters())
        own = {t.untyped_storage().data_ptr() for t in [*model.parameters(), *model.buffers()]}
        kept: dict[int, torch.UntypedStorage] = {}

        def keep(tensor: torch.Tensor) -> torch.Tensor:
            storage = tensor.untyped_storage()
            if storage.data_ptr() not in own:
                kept[storage.data_ptr()] = storage
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            logits = model(input_ids=torch.ones(2, 32, dtype=torch.long), use_cache=False).logits
        assert logits.requires_grad
        return sum(storage.nbytes() for storage in kept.values())

    measured = (saved_bytes(3) - saved_bytes(1)) // 2
    work = Workload(hidden_size=64, num_heads=4, sequence_length=32, microbatch_sequences=2, uses_bf16=halved)
    planned = activation_bytes(StageSize(0, num_blocks=1), work)
    assert 0.15 * planned < measured <= planned


@pytest.mark.slow_repeats
@pytest.mark.parametrize(("name", "attention"), [("gptj", "eager"), ("llama", "eager"), ("llama", "sdpa")])
@pytest.mark.parametrize("halved", [False, True])
def test_masks_take_no_more_than_planned(name: str, attention: str, halved: bool) -> None:
    """What a graph over packed rows keeps beyond that of plain ones: the mask at most, once for all blocks."""
    sizes = {"n_inner": 64, "intermediate_size": 64, "num_key_value_heads": 4, "rotary_dim": 8}
    config = AutoConfig.for_model(name, num_hidden_layers=2, **{**REAL, **sizes}, attn_implementation=attention)
    model = AutoModelForCausalLM.from_config(config).train()
    if halved:
        split_bf16.split_parameters(model.parameters())

    def kept_bytes(**how: torch.Tensor) -> int:
        kept: dict[int, torch.UntypedStorage] = {}

        def keep(tensor: torch.Tensor) -> torch.Tensor:
            kept[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
            return tensor

        with torch.autograd.graph.saved_tensors_hooks(keep, lambda tensor: tensor):
            logits = model(input_ids=torch.ones(2, 128, dtype=torch.long), use_cache=False, **how).logits
        assert logits.requires_grad
        return sum(storage.nbytes() for storage in kept.values())

    segments = [[(3, 100), (2, 28)], [(0, 128)]]
    how = model_inputs(model, segments)
    work = Workload(
        hidden_size=64, num_heads=4, sequence_length=128, microbatch_sequences=2, uses_bf16=halved, masked=True
    )
    plan = plan_memory(StageSize(0, 2), work, main_limit_bytes=ROOM)
    [planned] = [row.num_bytes for row in plan.rows if row.what == "attention masks"]
    assert how["attention_mask"].nbytes == 2 * 128**2 * (2 if halved else 4) < planned
    assert kept_bytes(**how) <= kept_bytes() + planned


# --- blocks that are computed again, and a frozen base


def test_of_a_block_that_is_computed_again_only_what_came_in_is_kept() -> None:
    plain, again = rows(), rows(recompute=True)
    tokens, a_value = 3 * 2 * 10, 4
    assert again["activations of 3 x 2 x 10 tokens"] == tokens * 2 * 100 * a_value
    assert again["temporary tensors"] == 2 * 10 * (50 * 100 + 3 * 4 * 10) * a_value
    changed = {"activations of 3 x 2 x 10 tokens", "temporary tensors"}
    assert {name: size for name, size in again.items() if name not in changed} == {
        name: size for name, size in plain.items() if name not in changed
    }


def test_one_sequence_at_once_keeps_one_graph_and_what_came_in() -> None:
    """A microbatch in pieces (pipeline/compute.py): no graph lives between its forward and its backward."""
    [kept] = [size for name, size in rows(forward_sequences=1).items() if name.startswith("activations")]
    assert kept == 10 * 2 * (50 * 100 + 3 * 4 * 10) * 4 + 3 * 2 * 10 * 100 * 4
    assert rows(forward_sequences=2) == rows(), "a microbatch has two"


def test_a_whole_models_batch_in_pieces_has_a_graph_of_one_piece() -> None:
    whole = {"microbatches_in_flight": 0, "batch_sequences": 8}
    assert rows(**whole)["activations"] == 8 * rows(**whole, forward_sequences=1)["activations"]


def test_logits_are_there_for_as_many_sequences_as_are_computed_at_once() -> None:
    last = dataclasses.replace(MILLION, logits=1000)
    for at_once, sequences in ((0, 2), (1, 1)):
        work = dataclasses.replace(WORK, forward_sequences=at_once)
        more = activation_bytes(last, work) - activation_bytes(MILLION, work)
        assert more == sequences * 10 * (4 * 1000 + 5 * 100) * 4


def test_rows_of_a_frozen_base() -> None:
    """What is trained is counted as ever; the base takes its own bytes, and a matrix at a time becomes values."""
    base = dataclasses.replace(MILLION, base_bytes=5_000_000, base_values=300_000, largest_matrix=70_000)
    found, plain = rows(base), rows()
    assert found.pop("frozen base") == 5_000_000 + 4 * 300_000
    assert found.pop("temporary tensors") == (4 + 8) * 70_000
    assert found == plain
    assert rows(base, uses_bf16=True)["frozen base"] == 5_000_000 + 2 * 300_000


def test_a_frozen_base_adds_up_over_fragments_and_its_largest_matrix_does_not() -> None:
    one = StageSize(10, 1, base_bytes=100, base_values=7, largest_matrix=30)
    both = one + StageSize(20, 2, base_bytes=50, base_values=3, largest_matrix=40)
    assert (both.base_bytes, both.base_values, both.largest_matrix) == (150, 10, 40)


def test_a_measured_block_takes_the_place_of_the_bound() -> None:
    block = BlockBytes(kept=1000, peak=1400)
    plain, again = rows(block=block), rows(block=block, recompute=True)
    assert (plain["activations of 3 x 2 x 10 tokens"], plain["temporary tensors"]) == (6 * 2 * 1050, 2 * 420)
    assert again["temporary tensors"] == 2 * 1470


def test_adapters_stay_in_fp32_beside_a_base_in_bfloat16() -> None:
    found = rows(adapters=True, uses_bf16=True, batch_sequences=8, microbatches_in_flight=0)
    assert found["weights (1M parameters)"] == found["gradients"] == 4_000_000


def test_validation_on_a_gpu_uses_the_memory_of_the_activations() -> None:
    whole = {"batch_sequences": 8, "microbatches_in_flight": 0, "validates": True, "block": BlockBytes(1000, 2000)}
    assert (rows(**whole)["validation"], rows(**whole, on_gpu=True)["validation"]) == (2100, 4_000_000)
    assert rows(**whole)["a version being validated"] == 8_000_000


def test_loading_a_base_counts_as_far_as_it_exceeds_training() -> None:
    small, large = (dataclasses.replace(MILLION, loading_bytes=size) for size in (10**6, 10**10))
    assert rows(small) == rows()
    assert sum(rows(large).values()) == PROGRAM_BYTES + 10**10 + 100_000_000
