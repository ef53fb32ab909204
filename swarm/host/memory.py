"""How much memory a stage needs, row by row, and whether it fits.

Counts what training and averaging keep, and what they take for a moment: weights, gradients, the inner optimizer's
state, global weights with outer momentum, error feedback, old states (retention.py), a round under way, and the
activations of the microbatches in flight (after Korthikanti et al. 2022, "Reducing Activation Recomputation", with
constants measured on the models of transformers). Joining takes less than training, because there are no gradients and
moments yet. Pure.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from swarm.errors import ConfigError
from swarm.host.retention import FULL_RETENTION, MAX_OWN_CONTRIBUTIONS, Retention
from swarm.units import format_bytes, format_count

PROGRAM_BYTES = 750_000_000
"""Python, torch, transformers, datasets, hivemind: 490 MB after the imports, 750 MB with the text open"""
EIGHT_BIT_BYTES = 70_000_000
"""bitsandbytes, where it is used"""
CUDA_BYTES = 850_000_000
"""main memory of CUDA's libraries and driver: a peer that takes 0.5 to 0.7 GB on the CPU takes 1.4 to 1.6 GB with a GPU
(torch 2.11, CUDA 13). They also take 0.8 GB of an H200's own memory, but before free memory is looked up"""
VALUES_PER_HIDDEN = 50
"""values that a block keeps for its backward, for each token and hidden unit. Measured without dropout: gpt_neox 18,
opt 22, gptj 26, gpt2 28, llama 33, qwen3 49 (it normalises its heads). In bfloat16 some of them stay fp32, within the
same bound"""
VALUES_PER_SCORE = 3
"""fp32 values for each head and pair of tokens, where attention is not fused: gptj 1, with dropout 3; fused: 0"""
VALUES_PER_LOGIT = 3
"""logits, their logarithms of probabilities, and their gradient"""
INPUTS_PER_BLOCK = 1
"""values for each token and hidden unit that a block keeps where its forward is computed again: only its inputs"""
ROUND_BYTES = 26
"""for each value of a fragment in a round, without outer momentum: this peer's contribution, as it is and encoded, the
others' contributions to the part that this peer reduces, their sum, the average, and the next weights: at most 24 at
once. The rest is for what others may check of the round before (averaging/round/worksheet.py)"""
SPARE_BYTES = 9
"""for each value of a spare copy that is brought up to date, without the states before and after: the result of the
round as it came and decoded, and the average"""
MUON_BYTES = 24
"""for each value of the matrix that Muon works on: gradient, momentum, two states of an iteration and their squares"""
GPU_STRIDE_VALUES, STRIDE_BYTES = 2**22, 32
"""values that AdamW converts at a time on a GPU, and its temporary bytes for each; on a CPU strides are short"""
FP32_BYTES, BF16_BYTES, EXTRA_BITS_BYTES = 4, 2, 1


@dataclass(frozen=True)
class StageSize:
    """The size of a fragment, or of several consecutive ones."""

    num_parameters: int
    num_blocks: int
    logits: int = 0
    """for each token: the vocabulary's size where the stage has the model's head, else 0"""
    num_fragments: int = 1
    largest: int = 0
    """parameters of the largest fragment; 0: there is only one fragment"""
    base_bytes: int = 0
    """bytes of the matrices of a frozen base model; `num_parameters` then counts only the adapters"""
    base_values: int = 0
    """values in the rest of a frozen base model: embedding, norms, biases, head"""
    largest_matrix: int = 0
    """weights of the frozen base model's largest matrix, which is decoded for each product"""

    @property
    def largest_fragment(self) -> int:
        return self.largest or self.num_parameters

    def __add__(self, other: StageSize) -> StageSize:
        return StageSize(
            self.num_parameters + other.num_parameters, self.num_blocks + other.num_blocks,
            self.logits + other.logits, self.num_fragments + other.num_fragments,
            max(self.largest_fragment, other.largest_fragment), self.base_bytes + other.base_bytes,
            self.base_values + other.base_values, max(self.largest_matrix, other.largest_matrix),
        )  # fmt: skip


@dataclass(frozen=True)
class Workload:
    """How much a stage computes at the same time, in which precision, and how it is averaged."""

    hidden_size: int
    num_heads: int
    sequence_length: int
    microbatch_sequences: int = 1
    microbatches_in_flight: int = 1
    """microbatches, of others and its own, that wait for their backward or their verdict; 0: a peer with the whole
    model that computes nothing for others"""
    microbatches_per_step: int = 4
    """microbatches in an inner step"""
    batch_sequences: int = 0
    """sequences in an inner step of a peer with the whole model; 0: it holds a part"""
    averaging_bits: int = 4
    """bits a value when fragments are averaged; below 32 there is error feedback"""
    buffers: int = 1
    """vectors of outer optimizer state"""
    is_sync: bool = False
    """gradients are averaged, and there is no inner optimizer"""
    optimizer_bits: int = 32
    """bits of AdamW's two moments: 32, or 8 with bitsandbytes. Muon needs half of it, but is counted as AdamW"""
    muon_values: int = 0
    """size of the largest matrix, or stack of small ones, that Muon works on; 0: there is none"""
    uses_bf16: bool = False
    """weights in bfloat16 with 8 further bits, gradients and activations in bfloat16"""
    retention: Retention = FULL_RETENTION
    on_gpu: bool = False
    recompute: bool = False
    """the forward of each block is computed again in its backward"""
    forward_sequences: int = 0
    """sequences in one forward; 0: all of a microbatch, or of the batch of a whole model"""
    masked: bool = False
    """rows hold several texts, and each row has its own attention mask"""
    spare_values: int = 0
    """parameters of the largest fragment that this peer may keep a spare copy of; 0: it keeps none"""
    autocast: bool = False
    """each graph keeps a copy of the weights in bfloat16"""
    keeps_parts: bool = False
    """the graphs of all slices of a microbatch are kept"""
    loss_tokens: int = 0
    """tokens that have logits at the same time; 0: all of a forward"""

    @property
    def value_bytes(self) -> int:
        """Bytes of a value of a gradient or an activation."""
        return BF16_BYTES if self.uses_bf16 else FP32_BYTES


@dataclass(frozen=True)
class MemoryItem:
    what: str
    num_bytes: int
    on_gpu: bool
    shared: bool = False
    """the same for any number of fragments"""


@dataclass(frozen=True)
class MemoryPlan:
    rows: tuple[MemoryItem, ...]
    main_limit_bytes: int
    gpu_limit_bytes: int

    @property
    def main_bytes(self) -> int:
        return sum(row.num_bytes for row in self.rows if not row.on_gpu)

    @property
    def gpu_bytes(self) -> int:
        return sum(row.num_bytes for row in self.rows if row.on_gpu)

    @property
    def fits(self) -> bool:
        return self.main_bytes <= self.main_limit_bytes and self.gpu_bytes <= self.gpu_limit_bytes

    def table(self) -> str:
        """A line for each row, then for each memory its sum and its limit."""
        lines = [(row.what + (" (GPU)" if row.on_gpu else ""), format_bytes(row.num_bytes), "") for row in self.rows]
        sums = [("main memory", self.main_bytes, self.main_limit_bytes)]
        sums += [("GPU memory", self.gpu_bytes, self.gpu_limit_bytes)] if self.gpu_bytes else []
        for where, needed, limit in sums:
            verdict = f"of {format_bytes(limit)}" + ("" if needed <= limit else ": too little")
            lines.append((where, format_bytes(needed), verdict))
        width = max(len(what) for what, _, _ in lines)
        return "\n".join(f"{what:<{width}}  {size:>7}  {verdict}".rstrip() for what, size, verdict in lines)


def plan_memory(size: StageSize, work: Workload, *, main_limit_bytes: int, gpu_limit_bytes: int = 0) -> MemoryPlan:
    """What a stage of this size needs for this work, and the limits of this peer's memories.

    Without a GPU everything is in main memory. Averaging always is (I1: fp32 on the CPU). Rows of 0 bytes are left
    out."""
    rows = [*_training(size, work), *_averaging(size, work)]
    return MemoryPlan(tuple(row for row in rows if row.num_bytes), main_limit_bytes, gpu_limit_bytes)


def _training(size: StageSize, work: Workload) -> list[MemoryItem]:
    n, gpu, k, value = size.num_parameters, work.on_gpu, work.microbatches_in_flight, work.value_bytes
    eight = work.optimizer_bits == 8 and not work.is_sync
    # each moment has a byte for each value, and an fp32 scale for each 256 values
    moments = 2 * n + 2 * FP32_BYTES * -(-n // 256) if eight else 0 if work.is_sync else 2 * n * FP32_BYTES
    # a single microbatch's gradient is its own sum
    sums = n * FP32_BYTES if k and work.microbatches_per_step > 1 else 0
    # a graph keeps the weights that it was built on, and these change while microbatches are in flight: by inner steps,
    # or, with one microbatch in flight, by rounds of one or two fragments
    old = 2 * size.largest_fragment if k == 1 else n * -(-k // work.microbatches_per_step)
    stride = min(GPU_STRIDE_VALUES, size.largest_fragment) if gpu and (eight or work.uses_bf16) else 0
    many = f"{k} x {work.microbatch_sequences} x {work.sequence_length} tokens"
    kept, again = activations(size, work)
    program_bytes = PROGRAM_BYTES + (EIGHT_BIT_BYTES if eight else 0) + (CUDA_BYTES if gpu else 0)
    return [
        MemoryItem("program", program_bytes, False, shared=True),
        MemoryItem(
            f"weights ({format_count(n)} parameters" + (", bfloat16 and 8 further bits)" if work.uses_bf16 else ")"),
            n * (BF16_BYTES + EXTRA_BITS_BYTES if work.uses_bf16 else FP32_BYTES), gpu),
        MemoryItem("weights in bfloat16", (k + bool(work.batch_sequences)) * n * BF16_BYTES * work.autocast, gpu),
        MemoryItem("frozen base", size.base_bytes + size.base_values * value, gpu),
        MemoryItem("values of a frozen matrix", size.largest_matrix * value, gpu, shared=True),
        MemoryItem("gradients", n * value if work.batch_sequences else 0, gpu),
        MemoryItem("AdamW, 8-bit" if eight else "AdamW", moments, gpu),
        # no block is computed during a step
        MemoryItem("a stride of AdamW", max(0, stride * STRIDE_BYTES - again), gpu, shared=True),
        MemoryItem("a matrix that Muon works on", work.muon_values * MUON_BYTES, gpu, shared=True),
        MemoryItem("activations" + (f" of {many}" if not work.batch_sequences else ""), kept, gpu),
        MemoryItem("a block that is computed again", again, gpu, shared=True),
        MemoryItem("attention masks", _masks(work), gpu, shared=True),
        MemoryItem(f"gradients of {k} that wait for a verdict", k * n * value, gpu),
        MemoryItem("sums of gradients", sums, gpu),
        MemoryItem("weights of graphs under way", old * value, gpu),
    ]  # fmt: skip


def _averaging(size: StageSize, work: Workload) -> list[MemoryItem]:
    n, keep = size.num_parameters, work.retention
    state = (1 + work.buffers) * FP32_BYTES
    kept = n * state * (keep.keeps_previous + keep.leases)
    if keep.keeps_previous:
        # with the contribution to that version, and the error feedback before it
        kept += n * (FP32_BYTES + (2 if work.averaging_bits < 32 else 0))
    own = min(
        MAX_OWN_CONTRIBUTIONS * n,
        max(keep.own_contribution_values * size.num_fragments, keep.min_own_contributions * n)
    )
    rounds = size.num_fragments if work.is_sync else min(keep.max_rounds, size.num_fragments)
    largest = size.largest_fragment
    return [
        MemoryItem("global weights and momentum" if work.buffers else "global weights", n * state, False),
        MemoryItem("older versions", kept, False),
        # of contributions, and of the results that this peer reduces
        MemoryItem("error feedback", 2 * n if work.averaging_bits < 32 else 0, False),
        MemoryItem("gradients until a round", 2 * n * FP32_BYTES if work.is_sync else 0, False),
        # those in this peer's history, and those that may be in the history of a swarm that was cut off
        MemoryItem("own contributions", math.ceil(2 * own * work.averaging_bits / 8), False),
        MemoryItem("results of rounds", keep.results_bytes, False, shared=True),
        MemoryItem(f"{rounds} {'round' if rounds == 1 else 'rounds'} under way",
            rounds * largest * (ROUND_BYTES + FP32_BYTES * work.buffers), False, shared=True),
        MemoryItem("a checkpoint being written", 2 * largest * state, False, shared=True),
        MemoryItem(
            "a spare copy that follows a round", work.spare_values * (2 * state + SPARE_BYTES), False, shared=True
        ),
    ]  # fmt: skip


def activations(size: StageSize, work: Workload) -> tuple[int, int]:
    """Two numbers of bytes. First, what is kept between forward and backward of all microbatches in flight, and of the
    own batch of a peer with the whole model, with the logits of the current one. Second, what one block takes while its
    forward is computed again."""
    k, sequences, length = work.microbatches_in_flight, work.microbatch_sequences, work.sequence_length
    at_once, graphs = _graphs(work)
    scores = VALUES_PER_SCORE * work.num_heads * length
    a_token = work.hidden_size * work.value_bytes
    a_block = VALUES_PER_HIDDEN * a_token + scores * FP32_BYTES
    left = INPUTS_PER_BLOCK * a_token if work.recompute else a_block
    # in the last stage the backward follows the forward at once, so there is only one set of logits
    logits = FP32_BYTES * min(at_once * length, work.loss_tokens or at_once * length) * VALUES_PER_LOGIT * size.logits
    entered = k * sequences * length * a_token if sequences > at_once else 0
    again = at_once * length * a_block if work.recompute else 0
    return graphs * length * size.num_blocks * left + entered + logits, again


def _graphs(work: Workload) -> tuple[int, int]:
    """(sequences in one forward, sequences whose graphs are in memory at the same time)."""
    k, sequences = work.microbatches_in_flight, work.microbatch_sequences
    largest = max(sequences if k else 0, work.batch_sequences)
    at_once = min(work.forward_sequences or largest, largest)
    # a microbatch that is computed in slices keeps its inputs, and the graph of one slice at a time, or those of all
    in_pieces = sequences > at_once and not work.keeps_parts
    return at_once, min(work.batch_sequences, at_once) + (k * sequences if not in_pieces else min(k, 1) * at_once)


def _masks(work: Workload) -> int:
    """Bytes of the attention masks. Each row of each graph has one, for all blocks. While masks are made, they take
    three more bytes for each pair of tokens: for causality, for segments, and for both together."""
    at_once, graphs = _graphs(work)
    return (graphs * work.value_bytes + 3 * at_once) * work.sequence_length**2 if work.masked else 0


def check_fits(plan: MemoryPlan) -> None:
    """Raises ConfigError, with the table, where the plan does not fit."""
    if not plan.fits:
        raise ConfigError(
            "these fragments do not fit into this peer's memory", why="\n" + plan.table(),
            do="hold fewer (--fragments A:B, or auto), allow more (--max-memory), or take smaller microbatches",
        )  # fmt: skip
