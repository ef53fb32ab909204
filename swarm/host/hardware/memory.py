"""Estimates the memory that a stage needs, item by item, and checks whether it fits.

Counts the persistent and temporary memory of training and averaging: weights, gradients, the inner optimizer's state,
global weights with outer momentum, error feedback, old states (retention.py), a running round, and the activations of
the microbatches in flight. What a block keeps is measured (train/memory/block_memory.py); where that is not
possible, an upper bound over the usual families takes its place.
"""

import math
from dataclasses import dataclass, replace

from swarm.errors import ConfigError
from swarm.host.hardware.averaging_memory import FEWEST_KERNEL_VALUES, KERNEL_BYTES, averaging_rows
from swarm.host.hardware.offload_memory import offload_rows
from swarm.host.hardware.reading_memory import loading_bytes, validation_rows
from swarm.host.hardware.workload import BF16_BYTES, FP32_BYTES, StageSize, Workload
from swarm.units import format_bytes, format_count

PROGRAM_BYTES = 750_000_000
"""Python, torch, transformers, datasets, hivemind: 540 MB after the imports, 750 MB with the text open. The mapped
files of the libraries are not counted, since the system can evict them"""
EIGHT_BIT_BYTES = 70_000_000
"""The memory of bitsandbytes, if it is used"""
CUDA_BYTES = 850_000_000
"""The main memory of CUDA's libraries and driver: a peer that takes 0.5 to 0.7 GB on the CPU takes 1.4 to 1.6 GB with a
GPU (torch 2.11, CUDA 13). They also take 0.8 GB of an H200's own memory, before free memory is measured"""
VALUES_PER_LOGIT = 3
"""The fp32 values for each logit: the logit, its log-probability, and its gradient"""
INPUTS_PER_BLOCK = 1
"""The values for each token and hidden unit that a block keeps if it is recomputed: only its inputs"""
MESSAGES_IN_FLIGHT = 3
"""The messages that a stage holds for a microbatch: the activations that it has received and sent, and a gradient"""
VALUES_AT_LM_HEAD = 5
"""The fp32 values for each token and hidden unit that the final norm and the loss keep"""
HEAP_SHARE, HEAP_BYTES_KEPT = 0.45, 60_000_000
"""The freed memory that glibc keeps in a CPU peer (malloc.py): a share of the activations, and a fixed amount"""
DECODING_BYTES = 50_000_000
"""An upper bound on the temporary memory for decoding a frozen matrix"""
MUON_BYTES = 24
"""The bytes per value of the matrix that Muon updates: gradient, momentum, two iterates and their squares"""
GPU_STRIDE_VALUES, STRIDE_BYTES = 2**22, 32
"""The values that AdamW converts at a time on a GPU, and its temporary bytes for each. On a CPU, strides are short"""
LARGE_TABLE_VALUES = 2**26
"""With offloading, the bfloat16 gradient of a larger tensor is added to its sum without being converted
(pipeline/span.py)"""
CHECKED_TOKENS = 128
"""The longest row of the precision check"""
CHECKED_STATES = 6
"""The hidden states that the precision check keeps for each layer: the inputs and two gradients, in both precisions"""
OPTIMIZER_LABELS = {32: "AdamW", 8: "AdamW, 8-bit", 0: "Adafactor"}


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
    step = _offloaded_step(size, work) if work.offloads_layers else _resident_step(size, work)
    freed = sum(row.num_bytes for row in step) if work.is_alone and not work.keeps_heap else 0
    rows = [*_lasting(size, work), *step, *_averaging(size, work, freed), *_validation(size, work)]
    rows.append(MemoryItem("extra for the precision check", _beyond_step(size, work), work.on_gpu))
    # a base is loaded before anything else is allocated
    loaded = ("program", "frozen base", "frozen base, streamed")
    unused = sum(row.num_bytes for row in rows if not row.on_gpu and row.what not in loaded)
    rows.append(MemoryItem("extra while loading the base", max(0, loading_bytes(size) - unused), False))
    return MemoryPlan(tuple(row for row in rows if row.num_bytes), main_limit_bytes, gpu_limit_bytes)


def _lasting(size: StageSize, work: Workload) -> list[MemoryItem]:
    """The program, and the tensors that the fragments own."""
    on_gpu = work.on_gpu and not work.offloads_layers
    optimizer = work.torch_optimizer or OPTIMIZER_LABELS[work.optimizer_bits]
    libraries = (EIGHT_BIT_BYTES if work.optimizer_bits == 8 else 0) + (CUDA_BYTES if work.on_gpu else 0)
    libraries += KERNEL_BYTES if size.num_parameters >= FEWEST_KERNEL_VALUES else 0
    base_bytes = size.base_bytes - (size.tied_bytes if work.batch_sequences else 0) - work.streamed.moved
    kind = ", bfloat16 and 8 further bits" if work.splits_weights else ""
    weights = f"weights ({format_count(size.num_parameters)} parameters{kind})"
    return [
        MemoryItem("program", PROGRAM_BYTES + libraries, False),
        MemoryItem(weights, size.num_parameters * work.weight_bytes, on_gpu),
        MemoryItem(optimizer, 0 if work.is_sync else size.optimizer_bytes, on_gpu),
        MemoryItem("frozen base", base_bytes + size.base_values * work.value_bytes, work.on_gpu),
        MemoryItem("frozen base, streamed", work.streamed.moved + work.streamed.pinned, False),
        MemoryItem("two streamed layers", work.streamed.slots, work.on_gpu),
        MemoryItem("frozen base, arranged for the CPU", work.panel_bytes, False),
    ]


def _active_fragments(size: StageSize, work: Workload) -> list[MemoryItem]:
    at_once = _graphs(work)[0]
    one_graph = replace(work, microbatches_in_flight=0, batch_sequences=at_once)
    block = work.block_bytes
    temporary_bytes = []
    for fragment in size.fragments:
        in_loss = at_once * block.kept + _logits(fragment, work, sequences=at_once)
        new_gradient = _new_gradient(fragment, work) if work.sums_passes or work.autocast else 0
        in_pass = max(at_once * block.peak, in_loss) + new_gradient
        temporary_bytes.append(max(in_pass, _optimizer_step(fragment, work)))
    rows = [MemoryItem(*row) for row in offload_rows(size, work, temporary_bytes)]
    return [*rows, MemoryItem("attention masks", _masks(one_graph), work.on_gpu)]


def _offloaded_step(size: StageSize, work: Workload) -> list[MemoryItem]:
    # Each microbatch of a pipeline keeps its inputs and a gradient until the step, which weights a copy of the latter.
    in_flight = work.microbatches_in_flight + work.overflow
    inputs = work.microbatch_sequences * work.sequence_length * work.hidden_size * work.value_bytes
    kept = in_flight * (2 * inputs + MESSAGES_IN_FLIGHT * work.message_bytes) + 3 * work.microbatches_per_step * inputs
    heap = int(HEAP_SHARE * _graphs(work)[0] * work.block_bytes.peak) + HEAP_BYTES_KEPT
    return [
        *_active_fragments(size, work),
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
        _gradients(size, work),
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


def _gradients(size: StageSize, work: Workload) -> MemoryItem:
    num_bytes = size.num_parameters * work.sum_bytes if work.batch_sequences else 0
    if work.is_alone and not (work.keeps_heap or work.sums_passes):  # a single backward pass frees as it goes
        return MemoryItem("gradients, beyond the activations", max(0, num_bytes - activations(size, work)), work.on_gpu)
    return MemoryItem("gradients", num_bytes, work.on_gpu)


def old_weight_values(size: StageSize, work: Workload) -> int:
    """A graph keeps the weights that it was built on, and these change while microbatches are in flight: by inner
    steps, or, with one microbatch in flight, by rounds of one or two fragments."""
    if work.microbatches_in_flight == 1:
        return 2 * size.largest_fragment
    return size.num_parameters * math.ceil(work.microbatches_in_flight / work.microbatches_per_step)


def _averaging(size: StageSize, work: Workload, freed_bytes: int) -> list[MemoryItem]:
    return [MemoryItem(what, num_bytes, False) for what, num_bytes in averaging_rows(size, work, freed_bytes)]


def _validation(size: StageSize, work: Workload) -> list[MemoryItem]:
    logits = _logits(size, replace(work, lm_head_slice=0, chunk_targets=0), sequences=1)
    forward = max(work.block_bytes.peak + _decoding(size, work), logits)
    # With offloading, it may run between two steps, and so in the memory of the active fragments.
    active = _active_fragments(size, work) if work.offloads_layers and not work.validates_concurrently else []
    freed = sum(row.num_bytes for row in active if row.on_gpu == work.on_gpu)
    return [MemoryItem(*row) for row in validation_rows(size, work, forward_bytes=forward, freed_bytes=freed)]


def precision_check_bytes(size: StageSize, work: Workload) -> int:
    """The peak of the precision check, which computes one layer at a time in fp32, or all if there are no stages."""
    tokens = min(CHECKED_TOKENS, work.sequence_length)
    exact = replace(work, sequence_length=tokens, uses_bf16=False, autocast=False, uses_fp16=False)
    block = work.block_bytes.peak * tokens // work.sequence_length * FP32_BYTES // BF16_BYTES
    layers = 1 if work.has_stages else size.num_blocks
    copy_bytes = FP32_BYTES if work.splits_weights else BF16_BYTES  # the weights in the other precision
    if work.offloads_layers and work.copies_fragments:
        copy_bytes += work.weight_bytes

    def peak(fragment: StageSize) -> int:
        trained = fragment.largest_layer if work.has_stages else fragment.num_parameters
        frozen = fragment.base_values * FP32_BYTES * work.uses_bf16
        gradient = min(fragment.largest_tensor, fragment.block_values) * FP32_BYTES
        temporary = max(gradient + _decoding(fragment, exact), _logits(fragment, exact, sequences=1))
        return trained * copy_bytes + frozen + layers * block + temporary

    states = CHECKED_STATES * size.num_blocks * tokens * work.hidden_size * FP32_BYTES
    return states + max(map(peak, size.fragments))


def _beyond_step(size: StageSize, work: Workload) -> int:
    """The precision check runs between two passes, and so in their memory."""
    if not (work.uses_bf16 or work.autocast):
        return 0
    if work.offloads_layers:
        freed = sum(row.num_bytes for row in _active_fragments(size, work) if row.on_gpu == work.on_gpu)
    else:
        freed = activations(size, work) + temporaries(size, work)
    return max(0, precision_check_bytes(size, work) - freed)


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
    at_once = _graphs(work)[0]
    block = work.block_bytes
    in_block = at_once * (block.peak if work.recompute else block.peak - block.kept) + _decoding(size, work)
    in_pass = max(in_block, _logits(size, work, sequences=at_once)) + _new_gradient(size, work)
    return max(in_pass, _optimizer_step(size, work))


def _new_gradient(size: StageSize, work: Workload) -> int:
    """A new gradient exists beside the sum that it is added to, and in 16 bits as well if it is converted."""
    is_converted = work.autocast or work.gradient_bytes < work.sum_bytes
    value_bytes = work.sum_bytes + BF16_BYTES * is_converted
    if work.offloads_layers and work.on_gpu and work.gradient_bytes < work.sum_bytes:
        return max(size.largest_tensor * BF16_BYTES, min(size.largest_tensor, LARGE_TABLE_VALUES) * value_bytes)
    return size.largest_tensor * value_bytes


def _optimizer_step(size: StageSize, work: Workload) -> int:
    if work.torch_optimizer:  # two temporary copies of what it updates at once
        return 2 * FP32_BYTES * (size.largest_fragment if work.on_gpu else size.largest_tensor)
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
    k = work.microbatches_in_flight
    sequences = work.microbatch_sequences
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
    """Raise ConfigError, with the table, if the plan does not fit."""
    if not plan.fits:
        raise ConfigError(
            "these fragments do not fit into this peer's memory", why="\n" + plan.table(),
            do="hold fewer (--fragments A:B, or auto), allow more (--max-memory), or use smaller microbatches",
        )  # fmt: skip
