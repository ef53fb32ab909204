"""The memory modes in which the trained layers are offloaded (train/step/spans.py)."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace

import torch

from swarm.config import PeerConfig, RunConfig
from swarm.host.hardware.device import has_own_memory
from swarm.host.hardware.device_faults import fault_of, optimizer_feature
from swarm.host.hardware.retention import FILE_RETENTION
from swarm.train.memory.memory_modes import MemoryMode, with_each_retention
from swarm.train.memory.microbatches import GPU_FORWARD_TOKENS, forward_sizes
from swarm.train.optim.fragment_optimizer import NO_MOMENTS
from swarm.train.optim.step_size import fewest_step_rows


def can_offload(run: RunConfig) -> bool:
    """Whether the run can offload its layers. A frozen base is streamed instead. Sampling needs all layers for each
    token, a `sync` run keeps all gradients for its round, and a run has a single fragment if its family cannot be cut.
    An optimizer of torch's kind may replace the tensors of its state, which then could not be moved."""
    if run.train.optimizer_spec.torch_class:
        return False
    trains_all_weights = run.model.lora is None and not run.objective.samples_answers
    return trains_all_weights and run.averaging.method.has_inner_steps and run.fragments > 1


def offload_modes(
    fastest: MemoryMode,
    run: RunConfig,
    config: PeerConfig,
    device: torch.device,
    *,
    width: int,
    round_bytes: int,
    problem: Callable[..., str],
) -> Iterator[MemoryMode]:
    """Yield the modes with offloading, from the best to the smallest. `fastest` is the first of `memory_modes`, which
    describes the other arguments. `width` is the model's."""
    if not can_offload(run):
        return
    on_gpu = has_own_memory(device)
    most_at_once = max(1, GPU_FORWARD_TOKENS // run.train.sequence_length)
    sizes = [size for size in forward_sizes(run, on_gpu=on_gpu) if size <= most_at_once]
    offloading = (False, True) if on_gpu else (False,)
    formats = weight_formats(fastest, config, device)
    # The moments are dropped last, since that is the only saving that costs some loss.
    for bits in (32, 8, NO_MOMENTS) if config.optimizer_bits == "auto" else (int(config.optimizer_bits),):
        if problem(device, halved=formats[0].uses_bf16, bits=bits):
            continue
        usable = [
            mode
            for mode in formats
            if not fault_of(device, optimizer_feature(splits_weights=mode.splits_weights, bits=bits))
        ]
        stored = []
        for least in with_each_retention(fastest, run, round_bytes=round_bytes):
            # Weights lose their last 8 bits before rounds lose all their buffers, which would wear the disk.
            preferred = usable[1:] if least.retention == FILE_RETENTION else []
            stored += [replace(mode, optimizer_bits=bits, retention=least.retention) for mode in [*preferred, *usable]]
        for kept, rows, offloads, size in itertools.product(stored, _step_sizes(run, width), offloading, sizes):
            at_once = size if size < run.train.batch_sequences else 0
            yield replace(kept, step_sequences=rows, offloads_inputs=offloads, forward_sequences=at_once)


def weight_formats(fastest: MemoryMode, config: PeerConfig, device: torch.device) -> list[MemoryMode]:
    exact = replace(fastest, offloads_layers=True, keeps_parts=False, chunk_targets=0, may_use_eight_bits=False)
    can_split = not fault_of(device, optimizer_feature(splits_weights=True, bits=32))
    if fastest.uses_bf16 or (fastest.autocast and not fastest.uses_fp16 and can_split):
        return [replace(exact, uses_bf16=True, autocast=False)]  # which also halves the copies and the inputs
    if config.weights == "fp32":
        return [exact]
    return [exact, replace(exact, widens_weights=True)]


def _step_sizes(run: RunConfig, width: int) -> Iterator[int]:
    """The inputs of all layers are kept for each row of a step, so a peer may take only a part of a grown one."""
    yield 0
    rows = run.train.batch_sequences
    fewest = fewest_step_rows(run, width)
    while rows > fewest:
        rows = max(fewest, rows // 2)
        yield rows
