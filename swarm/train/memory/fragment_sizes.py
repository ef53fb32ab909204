"""The sizes of a model's fragments that its memory plan and its placement depend on, read from its skeleton."""

import functools
import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import torch

from swarm.config import RunConfig
from swarm.host.hardware.workload import BF16_BYTES, FP32_BYTES, StageSize
from swarm.model.architecture import architecture
from swarm.model.base.tables import table_names
from swarm.model.fragments import ANSWER_SHARE, FragmentSpec, block_of_each, find_blocks, frozen_counts
from swarm.model.lora import frozen_tensors, is_adapted, is_frozen_matrix_name, largest_matrix
from swarm.model.model_builder import CausalModel
from swarm.train.base_loader import SOURCE_VALUES_AT_ONCE
from swarm.train.optim.torch_optimizer import state_bytes
from swarm.train.step.held_fragment import HeldFragment


def fragment_products(run: RunConfig, skeleton: CausalModel, fragments: Sequence[FragmentSpec]) -> tuple[float, ...]:
    """The multiplications per token in the forward pass of each fragment. The last one has the LM head."""
    config = skeleton.config.get_text_config()
    prefix, num_blocks = find_blocks(skeleton)
    block_of = block_of_each(skeleton)
    weights = {name: one.numel() for name, one in skeleton.named_parameters()} | frozen_counts(skeleton)
    blocks = [2.0 * run.train.sequence_length * config.hidden_size] * num_blocks  # attention
    for name, count in weights.items():
        if name.startswith(f"{prefix}."):
            blocks[block_of[name]] += count
    has_text = any(source.format == "text" for source in run.named_sources().values())
    blocks[-1] += config.vocab_size * config.hidden_size * (1.0 if has_text else ANSWER_SHARE)
    return tuple(sum(blocks[slice(*fragment.blocks)]) for fragment in fragments)


def fragment_sizes(run: RunConfig, skeleton: CausalModel, fragments: Sequence[FragmentSpec]) -> list[StageSize]:
    sizes = []
    blocks = skeleton.get_submodule(find_blocks(skeleton)[0]).children()
    block_values = [sum(one.numel() for one in block.parameters()) for block in blocks]
    for fragment in fragments:
        values = [math.prod(tensor.shape) for tensor in fragment.tensors]
        logits = skeleton.config.get_text_config().vocab_size if fragment is fragments[-1] else 0
        first, end = fragment.blocks
        by_layer = Counter[int]()
        for tensor, count in zip(fragment.tensors, values, strict=True):
            by_layer[tensor.block] += count
        size = StageSize(sum(values), end - first, logits, largest_tensor=max(values, default=0))
        sizes.append(
            replace(size, block_values=max(block_values[first:end]), largest_layer=max(by_layer.values(), default=0))
        )
    return _with_base(run, skeleton, fragments, sizes) if is_adapted(skeleton) else sizes


def optimizer_bytes(run: RunConfig, fragments: Sequence[FragmentSpec], bits: int) -> list[int]:
    """The size of each fragment's optimizer state. The peer's own code allocates it, on the meta device, or
    in a trial step if it is of torch's kind."""
    if run.train.optimizer_spec.torch_class:
        bytes_of = functools.cache(lambda shape: state_bytes(shape, run.train))
        return [sum(bytes_of(tensor.shape) for tensor in spec.tensors) for spec in fragments]
    known: dict[object, int] = {}
    sizes = []
    for spec in fragments:
        kind = tuple(replace(tensor, name="", block=0) for tensor in spec.tensors)
        if kind not in known:
            weights = {one.name: torch.nn.Parameter(torch.empty(one.shape, device="meta")) for one in spec.tensors}
            known[kind] = sum(one.nbytes for one in HeldFragment(spec, weights, run.train, bits).optimizer.state())
        sizes.append(known[kind])
    return sizes


def _with_base(
    run: RunConfig, skeleton: CausalModel, fragments: Sequence[FragmentSpec], sizes: Sequence[StageSize]
) -> list[StageSize]:
    block_of = block_of_each(skeleton)
    frozen = dict(frozen_tensors(skeleton))
    config = architecture(run)
    weights = Counter[int]()
    for name, count in frozen_counts(skeleton).items():
        weights[block_of[name]] += count
    is_half = run.model.source is not None and config.dtype in (torch.bfloat16, torch.float16)
    tables = table_names(skeleton)
    tied_lm_head = tables[1] if tables and getattr(config, "tie_word_embeddings", False) else ""
    found = []
    matrix = largest_matrix(skeleton)
    for fragment, size in zip(fragments, sizes, strict=True):
        blocks = range(*fragment.blocks)
        own = {name: tensor for name, tensor in frozen.items() if block_of[name] in blocks}
        compact = {name for name in own if is_frozen_matrix_name(name) or own[name].element_size() == BF16_BYTES}
        base_bytes = sum(own[name].nbytes for name in compact)
        counts = [weights[block] for block in blocks]
        read_at_once = min(sum(counts), max(SOURCE_VALUES_AT_ONCE, *counts))
        found.append(
            replace(
                size,
                base_bytes=base_bytes,
                base_values=sum(own[name].numel() for name in own.keys() - compact),
                largest_matrix=matrix,
                tied_bytes=own[tied_lm_head].nbytes if tied_lm_head in compact else 0,
                loading_bytes=read_at_once * (BF16_BYTES if is_half else FP32_BYTES) + base_bytes,
            )
        )
    return found
