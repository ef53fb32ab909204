"""Estimates the memory that a stage needs, item by item, and checks whether it fits.

Counts the persistent and temporary memory of training and averaging: weights, gradients, the inner optimizer's state,
global weights with outer momentum, error feedback, old states (retention.py), a running round, and the activations of
the microbatches in flight. What a block keeps is measured (train/holding/block_memory.py); where that is not possible,
an upper bound over the usual families takes its place.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field, replace

from swarm.errors import ConfigError
from swarm.host.hardware.averaging_memory import FEWEST_KERNEL_VALUES, KERNEL_BYTES, averaging_rows
from swarm.host.hardware.reading_memory import loading_bytes, validation_rows
from swarm.host.hardware.retention import FULL_RETENTION, Retention
from swarm.host.hardware.turn_memory import turn_rows
from swarm.units import format_bytes, format_count

PROGRAM_BYTES = 750_000_000
"""Python, torch, transformers, datasets, hivemind: 490 MB after the imports, 750 MB with the text open"""
EIGHT_BIT_BYTES = 70_000_000
"""memory of bitsandbytes, if it is used"""
CUDA_BYTES = 850_000_000
"""main memory of CUDA's libraries and driver: a peer that takes 0.5 to 0.7 GB on the CPU takes 1.4 to 1.6 GB with a GPU
(torch 2.11, CUDA 13). They also take 0.8 GB of an H200's own memory, before free memory is measured"""
VALUES_PER_HIDDEN = 50
"""upper bound of the values that a block keeps for its backward, for each token and hidden unit. Without dropout:
gpt_neox 18, opt 22, gptj 26, gpt2 28, llama 33, qwen3 49"""
VALUES_PER_SCORE = 3
"""upper bound of the fp32 values for each head and pair of tokens, if attention is not fused"""
VALUES_PER_LOGIT = 3
"""fp32 values: logits, their log-probabilities, and their gradient"""
INPUTS_PER_BLOCK = 1
"""values for each token and hidden unit that a block keeps if it is recomputed: only its inputs"""
MESSAGES_IN_FLIGHT = 3
"""messages that a stage holds for a microbatch: the activations that it has received and sent, and a gradient"""
VALUES_AT_LM_HEAD = 5
"""fp32 values for each token and hidden unit that the final norm and the loss keep"""
ACTIVATION_MARGIN = 1.05
"""factor for the memory that real kernels and allocators use beyond a measurement on the meta device"""
HEAP_SHARE, HEAP_BYTES_KEPT = 0.45, 60_000_000
"""freed memory that glibc keeps in a CPU peer (malloc.py): a share of the activations, and a fixed amount"""
DECODING_BYTES = 50_000_000
"""upper bound on the temporary memory for decoding a frozen matrix"""
MUON_BYTES = 24
"""bytes per value of the matrix that Muon updates: gradient, momentum, two iterates and their squares"""
GPU_STRIDE_VALUES, STRIDE_BYTES = 2**22, 32
"""values that AdamW converts at a time on a GPU, and its temporary bytes for each; on a CPU strides are short"""
LARGE_TABLE_VALUES = 2**26
"""in turns, the bfloat16 gradient of a larger tensor is added to its sum without being converted (pipeline/span.py)"""
OPTIMIZER_LABELS = {32: "AdamW", 8: "AdamW, 8-bit", 0: "Adafactor"}
FP32_BYTES, BF16_BYTES, EXTRA_BITS_BYTES = 4, 2, 1


@dataclass(frozen=True)
class BlockBytes:
    """Bytes that one block needs for one sequence, without weights and their gradients."""

    kept: int
    """saved from the forward pass until the backward pass"""
    peak: int
    """maximum at any time during both passes"""


@dataclass(frozen=True)
class StreamedBytes:
    """The matrices of a frozen base that are streamed from main memory to the GPU."""

    moved: int = 0
    """their size, which the GPU saves"""
    pinned: int = 0
    """the staging buffers in main memory that they pass through"""
    slots: int = 0
    """the GPU memory that they are copied to"""


@dataclass(frozen=True)
class StageSize:
    """The size of a fragment, or of several consecutive ones."""

    num_parameters: int
    num_blocks: int
    logits: int = 0
    """logits per token: the vocabulary size if the stage has the LM head, otherwise 0"""
    num_fragments: int = 1
    largest: int = 0
    """parameters of the largest fragment; 0: there is only one fragment"""
    base_bytes: int = 0
    """bytes of the compact tensors of a frozen base model; `num_parameters` then counts only the adapters"""
    base_values: int = 0
    """values in the rest of a frozen base model: embedding, norms, biases, head"""
    largest_matrix: int = 0
    """weights of the frozen base model's largest matrix, which is decoded for each product"""
    largest_tensor: int = 0
    """values of the largest tensor that is trained"""
    loading_bytes: int = 0
    """peak main memory for loading one block of a frozen base"""
    tied_bytes: int = 0
    """the part of `base_bytes` for an LM head that shares the embedding's memory if the peer holds the whole model"""
    block_values: int = 0
    """parameters of the largest block, without the embedding and the LM head"""
    largest_layer: int = 0
    """trained values of the largest block, with the embedding or the LM head if it is at that end"""
    optimizer_bytes: int = 0
    """of the tensors that the inner optimizer allocates in the planned mode"""
    summands: tuple[StageSize, ...] = field(default=(), repr=False, compare=False)

    @property
    def fragments(self) -> tuple[StageSize, ...]:
        return self.summands or (self,)

    @property
    def largest_fragment(self) -> int:
        return self.largest or self.num_parameters

    def __add__(self, other: StageSize) -> StageSize:
        return StageSize(
            self.num_parameters + other.num_parameters, self.num_blocks + other.num_blocks,
            self.logits + other.logits, self.num_fragments + other.num_fragments,
            max(self.largest_fragment, other.largest_fragment), self.base_bytes + other.base_bytes,
            self.base_values + other.base_values, max(self.largest_matrix, other.largest_matrix),
            max(self.largest_tensor, other.largest_tensor), max(self.loading_bytes, other.loading_bytes),
            self.tied_bytes + other.tied_bytes, max(self.block_values, other.block_values),
            max(self.largest_layer, other.largest_layer),
            self.optimizer_bytes + other.optimizer_bytes, self.fragments + other.fragments,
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
    overflow: int = 0
    """further microbatches in flight, of which only the inputs are kept (pipeline/graph_store.py)"""
    message_bytes: int = 0
    """encoded size of a microbatch's activations or of their gradient, whichever is larger"""
    microbatches_per_step: int = 4
    """microbatches in an inner step"""
    batch_sequences: int = 0
    """sequences in an inner step of a peer with the whole model; 0: it holds a part"""
    averaging_bits: int = 4
    """bits per value in averaging; below 32, error feedback is used"""
    buffers: int = 1
    """number of state vectors of the outer optimizer"""
    is_sync: bool = False
    """whether gradients are averaged instead of weights, so that there is no inner optimizer"""
    optimizer_bits: int = 32
    """bits of the inner optimizer's moments: 32, 8 with bitsandbytes, or 0"""
    muon_values: int = 0
    """size of the largest matrix, or stack of small ones, that Muon works on; 0: there is none"""
    uses_bf16: bool = False
    """whether gradients and activations are bfloat16, and weights are bfloat16 with 8 extra bits"""
    retention: Retention = FULL_RETENTION
    on_gpu: bool = False
    recompute: bool = False
    """whether each block's forward pass is recomputed in the backward pass"""
    forward_sequences: int = 0
    """sequences in one forward; 0: all of a microbatch, or of the batch of a whole model"""
    masked: bool = False
    """whether rows hold several texts, so that each row has its own attention mask"""
    mask_keys: int = 0
    """the most values for each token in the masks of a long row; 0: they are square"""
    spare_values: int = 0
    """parameters of the largest fragment that this peer may keep a spare copy of; 0: it keeps none"""
    autocast: bool = False
    """whether autocast is on, so that each graph keeps a 16-bit copy of the weights"""
    keeps_parts: bool = False
    """whether the graphs of all slices of a microbatch are kept"""
    loss_tokens: int = 0
    """tokens that have logits at the same time; 0: all of a forward"""
    chunk_targets: int = 0
    """with `loss_tokens`: a larger number of such tokens, for the cross-entropy only"""
    uses_fp16: bool = False
    keeps_heap: bool = False
    """whether the allocator keeps freed memory instead of returning it to the system"""
    lm_head_slice: int = 0
    """with `loss_tokens`: rows of a frozen head that have logits at the same time in training; 0: all"""
    block: BlockBytes | None = None
    """measured memory of one block; None: an upper bound is used"""
    adapters: bool = False
    """whether only adapters are trained. They and their gradients are fp32, even with `uses_bf16`"""
    validates: bool = False
    """whether the global weights are validated: between two microbatches on a GPU, otherwise concurrently"""
    validates_concurrently: bool = False
    """whether a validation may also run during a step on a GPU, or during a turn"""
    cache_values: int = 0
    """values in the key-value cache of the answers to one prompt; 0: nothing is sampled"""
    panel_bytes: int = 0
    """of a second copy of the frozen base, with which a CPU computes faster"""
    streamed: StreamedBytes = StreamedBytes()
    takes_turns: bool = False
    """as in `MemoryMode`, like the next two"""
    widens_weights: bool = False
    offloads_inputs: bool = False
    step_sequences: int = 0
    """in turns: sequences of a step"""
    copies_turns: bool = False
    """whether a turn copies its fragment, which a CPU need not"""

    @property
    def cache_bytes(self) -> int:
        return self.cache_values * self.value_bytes

    @property
    def value_bytes(self) -> int:
        """Bytes of a value of a hidden state."""
        return BF16_BYTES if self.uses_bf16 else FP32_BYTES

    @property
    def splits_weights(self) -> bool:
        """Whether trained weights are stored in bfloat16 with 8 further bits."""
        return self.widens_weights or (self.uses_bf16 and not self.adapters)

    @property
    def weight_bytes(self) -> int:
        return BF16_BYTES + EXTRA_BITS_BYTES if self.splits_weights else FP32_BYTES

    @property
    def gradient_bytes(self) -> int:
        """Bytes of a value of the gradient of one pass."""
        return BF16_BYTES if self.uses_bf16 and not self.adapters else FP32_BYTES

    @property
    def sums_passes(self) -> bool:
        """Whether a gradient is the sum of several passes."""
        if self.takes_turns and self.microbatches_in_flight:
            return True
        return 0 < self.forward_sequences < (self.batch_sequences or self.microbatch_sequences)

    @property
    def sum_bytes(self) -> int:
        return FP32_BYTES if self.sums_passes else self.gradient_bytes

    def state_bytes(self, size: StageSize) -> int:
        """The sum of `HeldFragment.state()`."""
        return size.num_parameters * self.weight_bytes + size.optimizer_bytes

    @property
    def block_bytes(self) -> BlockBytes:
        if self.block is not None:
            return BlockBytes(*(math.ceil(ACTIVATION_MARGIN * size) for size in (self.block.kept, self.block.peak)))
        scores = VALUES_PER_SCORE * self.num_heads * self.sequence_length * FP32_BYTES
        bound = self.sequence_length * (VALUES_PER_HIDDEN * self.hidden_size * self.value_bytes + scores)
        return BlockBytes(bound, bound)


@dataclass(frozen=True)
class MemoryItem:
    what: str
    num_bytes: int
    on_gpu: bool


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

    def free_bytes(self, *, on_gpu: bool) -> int:
        return self.gpu_limit_bytes - self.gpu_bytes if on_gpu else self.main_limit_bytes - self.main_bytes

    @property
    def summary(self) -> str:
        gpu = f" and {format_bytes(self.gpu_bytes)} on the GPU" if self.gpu_bytes else ""
        return format_bytes(self.main_bytes) + gpu

    def table(self) -> str:
        """One line per item, then the total and the limit of main memory and of GPU memory."""
        lines = [(row.what + (" (GPU)" if row.on_gpu else ""), format_bytes(row.num_bytes), "") for row in self.rows]
        sums = [("main memory", self.main_bytes, self.main_limit_bytes)]
        sums += [("GPU memory", self.gpu_bytes, self.gpu_limit_bytes)] if self.gpu_bytes else []
        for where, needed, limit in sums:
            verdict = f"of {format_bytes(limit)}" + ("" if needed <= limit else ": too little")
            lines.append((where, format_bytes(needed), verdict))
        width = max(len(what) for what, _, _ in lines)
        return "\n".join(f"{what:<{width}}  {size:>7}  {verdict}".rstrip() for what, size, verdict in lines)


def plan_memory(size: StageSize, work: Workload, *, main_limit_bytes: int, gpu_limit_bytes: int = 0) -> MemoryPlan:
    """Estimate the memory that a stage of this size needs for this workload, to compare it with the limits.

    Without a GPU everything is in main memory. Averaging always is (I1: fp32 on the CPU). Rows of 0 bytes are left
    out."""
    step = _step_in_turns(size, work) if work.takes_turns else _resident_step(size, work)
    rows = [*_lasting(size, work), *step, *_averaging(size, work), *_validation(size, work)]
    # a base is loaded before anything else is allocated
    loaded = ("program", "frozen base", "frozen base, streamed")
    unused = sum(row.num_bytes for row in rows if not row.on_gpu and row.what not in loaded)
    rows.append(MemoryItem("extra while loading the base", max(0, loading_bytes(size) - unused), False))
    return MemoryPlan(tuple(row for row in rows if row.num_bytes), main_limit_bytes, gpu_limit_bytes)


def _lasting(size: StageSize, work: Workload) -> list[MemoryItem]:
    """The program, and the tensors that the fragments own."""
    on_gpu = work.on_gpu and not work.takes_turns
    libraries = (EIGHT_BIT_BYTES if work.optimizer_bits == 8 else 0) + (CUDA_BYTES if work.on_gpu else 0)
    libraries += KERNEL_BYTES if size.num_parameters >= FEWEST_KERNEL_VALUES else 0
    base_bytes = size.base_bytes - (size.tied_bytes if work.batch_sequences else 0) - work.streamed.moved
    kind = ", bfloat16 and 8 further bits" if work.splits_weights else ""
    weights = f"weights ({format_count(size.num_parameters)} parameters{kind})"
    return [
        MemoryItem("program", PROGRAM_BYTES + libraries, False),
        MemoryItem(weights, size.num_parameters * work.weight_bytes, on_gpu),
        MemoryItem(OPTIMIZER_LABELS[work.optimizer_bits], 0 if work.is_sync else size.optimizer_bytes, on_gpu),
        MemoryItem("frozen base", base_bytes + size.base_values * work.value_bytes, work.on_gpu),
        MemoryItem("frozen base, streamed", work.streamed.moved + work.streamed.pinned, False),
        MemoryItem("two streamed layers", work.streamed.slots, work.on_gpu),
        MemoryItem("frozen base, arranged for the CPU", work.panel_bytes, False),
    ]


def _one_turn(size: StageSize, work: Workload) -> list[MemoryItem]:
    at_once = _graphs(work)[0]
    one_graph = replace(work, microbatches_in_flight=0, batch_sequences=at_once)
    block = work.block_bytes

    def temporary_bytes(fragment: StageSize) -> int:
        in_loss = at_once * block.kept + _logits(fragment, work, sequences=at_once)
        new_gradient = _new_gradient(fragment, work) if work.sums_passes or work.autocast else 0
        return max(max(at_once * block.peak, in_loss) + new_gradient, _optimizer_step(fragment, work))

    rows = [MemoryItem(*row) for row in turn_rows(size, work, temporary_bytes)]
    return [*rows, MemoryItem("attention masks", _masks(one_graph), work.on_gpu)]


def _step_in_turns(size: StageSize, work: Workload) -> list[MemoryItem]:
    # Each microbatch of a pipeline keeps its inputs and a gradient until the step, which weights a copy of the latter.
    in_flight = work.microbatches_in_flight + work.overflow
    inputs = work.microbatch_sequences * work.sequence_length * work.hidden_size * work.value_bytes
    kept = in_flight * (2 * inputs + MESSAGES_IN_FLIGHT * work.message_bytes) + 3 * work.microbatches_per_step * inputs
    heap = int(HEAP_SHARE * _graphs(work)[0] * work.block_bytes.peak) + HEAP_BYTES_KEPT
    return [
        *_one_turn(size, work),
        MemoryItem("allocator cache", heap if work.keeps_heap else 0, False),
        MemoryItem(f"{in_flight} microbatches in flight, and those of a step", kept if in_flight else 0, False),
    ]


def _resident_step(size: StageSize, work: Workload) -> list[MemoryItem]:
    n = size.num_parameters
    gpu = work.on_gpu
    k = work.microbatches_in_flight
    # a single microbatch's gradient is its own sum
    sums = n * FP32_BYTES if k and (work.microbatches_per_step > 1 or work.overflow) else 0
    inputs = work.microbatch_sequences * work.sequence_length * work.hidden_size * work.value_bytes
    overflow = work.overflow * (inputs + MESSAGES_IN_FLIGHT * work.message_bytes)
    many = f"{k} x {work.microbatch_sequences} x {work.sequence_length} tokens"
    at_once, sequences = _graphs(work)
    casts = -(-sequences // at_once) if work.autocast or (work.adapters and work.uses_bf16) else 0
    if work.adapters and work.uses_bf16 and work.recompute:  # adapters cast themselves, without autocast's cache
        casts = 0
    heap = int(HEAP_SHARE * activations(size, work)) + HEAP_BYTES_KEPT
    return [
        MemoryItem("weights in 16 bits", casts * n * BF16_BYTES, gpu),
        MemoryItem("gradients", n * work.sum_bytes if work.batch_sequences else 0, gpu),
        MemoryItem("activations" + (f" of {many}" if not work.batch_sequences else ""), activations(size, work), gpu),
        # answers are sampled while there are no activations
        MemoryItem("key-value cache beyond that", max(0, work.cache_bytes - activations(size, work)), gpu),
        MemoryItem("temporary tensors", temporaries(size, work), gpu),
        MemoryItem("allocator cache", heap if work.keeps_heap else 0, False),
        MemoryItem("attention masks", _masks(work), gpu),
        MemoryItem(f"{k} unconfirmed gradients", k * n * work.sum_bytes, gpu),
        MemoryItem("accumulated gradients", sums, gpu),
        MemoryItem("weights of microbatches in flight", old_weight_values(size, work) * work.gradient_bytes, gpu),
        MemoryItem(f"inputs of {work.overflow} more microbatches", overflow, False),
    ]  # fmt: skip


def old_weight_values(size: StageSize, work: Workload) -> int:
    """A graph keeps the weights that it was built on, and these change while microbatches are in flight: by inner
    steps, or, with one microbatch in flight, by rounds of one or two fragments."""
    if work.microbatches_in_flight == 1:
        return 2 * size.largest_fragment
    return size.num_parameters * math.ceil(work.microbatches_in_flight / work.microbatches_per_step)


def _averaging(size: StageSize, work: Workload) -> list[MemoryItem]:
    return [MemoryItem(what, num_bytes, False) for what, num_bytes in averaging_rows(size, work)]


def _validation(size: StageSize, work: Workload) -> list[MemoryItem]:
    logits = _logits(size, replace(work, lm_head_slice=0, chunk_targets=0), sequences=1)
    forward = max(work.block_bytes.peak + _decoding(size, work), logits)
    # In turns, it may run between two steps, and so in the memory of a turn.
    turn = _one_turn(size, work) if work.takes_turns and not work.validates_concurrently else []
    freed = sum(row.num_bytes for row in turn if row.on_gpu == work.on_gpu)
    return [MemoryItem(*row) for row in validation_rows(size, work, forward_bytes=forward, freed_bytes=freed)]


def activations(size: StageSize, work: Workload) -> int:
    """Bytes that are kept between forward and backward: of all microbatches in flight, and of the own batch of a peer
    with the whole model."""
    at_once, graphs = _graphs(work)
    a_sequence = work.sequence_length * work.hidden_size * work.value_bytes
    a_block = INPUTS_PER_BLOCK * a_sequence if work.recompute else work.block_bytes.kept
    is_sliced = work.microbatch_sequences > at_once
    entered = work.microbatches_in_flight * work.microbatch_sequences * a_sequence if is_sliced else 0
    return graphs * size.num_blocks * a_block + entered


def temporaries(size: StageSize, work: Workload) -> int:
    """Bytes of the largest of the computations that follow each other: a block, the loss, and the optimizer's step."""
    at_once, block = _graphs(work)[0], work.block_bytes
    in_block = at_once * (block.peak if work.recompute else block.peak - block.kept) + _decoding(size, work)
    in_pass = max(in_block, _logits(size, work, sequences=at_once)) + _new_gradient(size, work)
    return max(in_pass, _optimizer_step(size, work))


def _new_gradient(size: StageSize, work: Workload) -> int:
    """A new gradient exists beside the sum that it is added to, and in 16 bits as well if it is converted."""
    is_converted = work.autocast or work.gradient_bytes < work.sum_bytes
    value_bytes = work.sum_bytes + BF16_BYTES * is_converted
    if work.takes_turns and work.on_gpu and work.gradient_bytes < work.sum_bytes:
        return max(size.largest_tensor * BF16_BYTES, min(size.largest_tensor, LARGE_TABLE_VALUES) * value_bytes)
    return size.largest_tensor * value_bytes


def _optimizer_step(size: StageSize, work: Workload) -> int:
    is_strided = work.on_gpu and (work.splits_weights or work.optimizer_bits < 32)
    stride = STRIDE_BYTES * min(GPU_STRIDE_VALUES, size.largest_fragment) if is_strided else 0
    return stride + (work.muon_values * MUON_BYTES if work.optimizer_bits else 0)


def _decoding(size: StageSize, work: Workload) -> int:
    """Bytes of the values of the largest frozen matrix, and of decoding them."""
    values = size.largest_matrix * (BF16_BYTES if work.autocast else work.value_bytes)
    return values + min(DECODING_BYTES, 2 * FP32_BYTES * size.largest_matrix)


def _logits(size: StageSize, work: Workload, *, sequences: int) -> int:
    """Bytes of the loss of one forward. Its backward follows at once, so there is never a second one."""
    tokens = sequences * work.sequence_length
    if not size.logits:
        return 0
    if work.loss_tokens and work.lm_head_slice:
        logits = tokens * min(work.lm_head_slice, size.logits) * VALUES_PER_LOGIT * FP32_BYTES
    elif work.loss_tokens:
        # the logits and their log-probabilities in fp32; bfloat16 is copied to fp32 first
        is_bf16 = work.uses_bf16 or (work.autocast and not work.uses_fp16)
        a_logit = BF16_BYTES + FP32_BYTES if work.uses_fp16 else 2 * FP32_BYTES + BF16_BYTES * is_bf16
        logits = size.logits * max(
            min(tokens, work.chunk_targets) * a_logit, min(tokens, work.loss_tokens) * VALUES_PER_LOGIT * FP32_BYTES
        )
    else:  # such models may also keep their logits from before scaling or capping
        logits = tokens * size.logits * (VALUES_PER_LOGIT * FP32_BYTES + work.value_bytes)
    return logits + tokens * work.hidden_size * VALUES_AT_LM_HEAD * FP32_BYTES


def _graphs(work: Workload) -> tuple[int, int]:
    """(sequences in one forward, sequences whose graphs are in memory at the same time)."""
    k, sequences = work.microbatches_in_flight, work.microbatch_sequences
    largest = max(sequences if k else 1, work.batch_sequences)
    at_once = min(work.forward_sequences or largest, largest)
    # a microbatch that is computed in slices keeps its inputs, and the graph of one slice at a time, or those of all
    in_pieces = sequences > at_once and not work.keeps_parts
    return at_once, min(work.batch_sequences, at_once) + (k * sequences if not in_pieces else min(k, 1) * at_once)


def _masks(work: Workload) -> int:
    """Bytes of the attention masks. Each row of each graph has one, for all blocks. While masks are made, they take
    three more bytes for each pair of tokens: for causality, for segments, and for both together."""
    at_once, graphs = _graphs(work)
    keys = min(work.sequence_length, work.mask_keys or work.sequence_length)
    return (graphs * work.value_bytes + 3 * at_once) * work.sequence_length * keys if work.masked else 0


def sampling_bytes(plan: MemoryPlan, *, on_gpu: bool) -> int:
    """The memory for a key-value cache: what the plan leaves free, and what only a backward pass needs."""
    free = plan.free_bytes(on_gpu=on_gpu)
    return free + sum(row.num_bytes for row in plan.rows if row.what.startswith(("activations", "key-value cache")))


def check_fits(plan: MemoryPlan) -> None:
    """Raises ConfigError, with the table, if the plan does not fit."""
    if not plan.fits:
        raise ConfigError(
            "these fragments do not fit into this peer's memory", why="\n" + plan.table(),
            do="hold fewer (--fragments A:B, or auto), allow more (--max-memory), or use smaller microbatches",
        )  # fmt: skip
