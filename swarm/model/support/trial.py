"""One training step of a run's architecture with random weights, before anything is downloaded or published.

The step uses the real widths, but only the first blocks, until each kind of block has occurred, and all large matrices
are views of one buffer. So it needs about the memory of the model's largest block matrix, whatever the model's size.
A failure counts only if it also occurs with all blocks.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from typing import Any, NamedTuple

import torch
from torch import nn
from transformers import PreTrainedModel

from swarm.config import RunConfig
from swarm.errors import ConfigError, one_line
from swarm.model.adapters.linear import LoraLinear
from swarm.model.architecture import architecture
from swarm.model.compute.segment_attention import model_inputs
from swarm.model.fragments import embedding_rows, find_blocks
from swarm.model.lora import adapt
from swarm.model.skeleton import allocate, named_tensors, set_tensors, skeleton_from_config
from swarm.model.stage import Stage
from swarm.model.support.balancing import with_balancing
from swarm.model.weight_init import init_weights

SHARED_VALUES = 2**16
"""Matrices with more values than this are views of the shared buffer."""
LM_HEAD_VALUES, LM_HEAD_ROWS = 2**24, 256
"""An LM head with more than `LM_HEAD_VALUES` values is truncated to `LM_HEAD_ROWS` rows."""
RANDOM_VALUES = 100_003
"""Period of the shared buffer's values. It is prime, so that the rows of a matrix differ."""
TRIAL_TEXTS = (3, 5)
"""lengths in tokens of the two texts in the trial row"""
TOLERANCE = 1e-3


class TrialResult(NamedTuple):
    has_stages: bool
    """the blocks, computed one by one from hidden states alone, give the logits of the whole model"""
    unused_targets: frozenset[str]
    """linear layers that are never called, by the last part of their names: the model reads their `weight` instead"""


def trial_step(run: RunConfig) -> TrialResult:
    """Run the trial step. Raises ConfigError if the run's model cannot be trained as configured."""
    with torch.random.fork_rng(devices=[]), torch.enable_grad():
        with contextlib.suppress(Exception):  # leaving out blocks may be the cause
            if (result := _try(run, is_shallow=True)).has_stages:
                return result
        try:
            return _try(run, is_shallow=False)
        except ConfigError:
            raise
        except Exception as error:  # the families raise errors of any type
            how = " with adapters" if run.model.lora else ""
            raise ConfigError(
                f"this {architecture(run).model_type} model cannot be trained{how}",
                why=f"a trial step failed with {type(error).__name__}: {one_line(error)}",
                do="check the model's config, or choose a family from docs/reference/model-families.md",
            ) from None


def _try(run: RunConfig, *, is_shallow: bool) -> TrialResult:
    config = architecture(run)
    config._experts_implementation = "eager"  # the others copy a whole fused tensor
    model: Any = skeleton_from_config(config).model
    if is_shallow:
        _keep_first_blocks(model)
    _fill(model)
    if run.model.lora is not None:
        adapt(model, dataclasses.replace(run.model.lora, rank=1, base="fp32", tokens=None, token_ranges=None), run.seed)
    ids = (3 + torch.arange(sum(TRIAL_TEXTS))[None]) % embedding_rows(model)
    unused = _train(model, ids)
    model.train(False)
    with torch.no_grad():
        logits = model(input_ids=ids, use_cache=False).logits
        if run.is_mixture:
            _check_texts_apart(model, ids)
        return TrialResult(run.fragments == 1 or _has_stages(model, ids, logits), unused)


def _keep_first_blocks(model: PreTrainedModel) -> None:
    prefix, count = find_blocks(model)
    blocks: Any = model.get_submodule(prefix)
    config = model.config.get_text_config()
    types = getattr(config, "layer_types", None) or [""] * count
    kinds = [
        (kind, [(name, tensor.shape) for name, tensor in block.named_parameters()])
        for kind, block in zip(types, blocks, strict=False)
    ]
    needed = max(min(2, count), *(kinds.index(kind) + 1 for kind in kinds))
    with contextlib.suppress(AttributeError):  # some configs derive it from a list of layers
        config.num_hidden_layers = needed
    if config.num_hidden_layers == needed:
        del blocks[needed:]


def _fill(model: Any) -> None:
    """Materialize every tensor. Large matrices become views of one buffer, and only small tensors get gradients."""
    lm_head = model.get_output_embeddings()
    if isinstance(lm_head, nn.Linear) and lm_head.weight.numel() > LM_HEAD_VALUES:
        lm_head.weight = nn.Parameter(lm_head.weight[:LM_HEAD_ROWS])
        lm_head.bias = None if lm_head.bias is None else nn.Parameter(lm_head.bias[:LM_HEAD_ROWS])
    large = {name: one for name, one in model.named_parameters() if one.ndim >= 2 and one.numel() > SHARED_VALUES}
    tables = {f"{name}.weight" for name, module in model.named_modules() if isinstance(module, nn.Embedding)}
    shared = set(large.values())
    small = allocate(model, {name for name, tensor in named_tensors(model) if tensor not in shared})
    init_weights(model, 0)
    with torch.no_grad():
        for tensor in (tensor for name, tensor in named_tensors(model) if name in small):
            tensor.nan_to_num_(nan=0.5)  # the few values that only a constructor sets
    sizes = (sum(one.shape) if name in tables else math.prod(one.shape[-2:]) for name, one in large.items())
    values = torch.randn(RANDOM_VALUES, generator=torch.Generator().manual_seed(0))
    values /= math.sqrt(model.config.get_text_config().hidden_size)
    buffer = values.repeat(-(-max(sizes, default=0) // RANDOM_VALUES))
    for one in large.values():
        one.requires_grad_(False)
    set_tensors(
        model,
        {
            name: buffer.as_strided(one.shape, (1, 1) if name in tables else (*[0] * (one.ndim - 2), one.shape[-1], 1))
            for name, one in large.items()
        },
    )


def _train(model: Any, ids: torch.Tensor) -> frozenset[str]:
    """Run a forward and a backward pass. Returns the names of the linear layers that were not called."""
    uncalled = {module: name for name, module in model.named_modules() if isinstance(module, LoraLinear)}

    def note_call(module: LoraLinear, *_: Any) -> None:
        uncalled.pop(module, None)

    for layer in uncalled:
        layer.register_forward_hook(note_call)
    model.get_input_embeddings().register_forward_hook(lambda _, __, out: out + torch.zeros((), requires_grad=True))
    logits = with_balancing(model, lambda: model(input_ids=ids, use_cache=False).logits, lambda: torch.ones(1))
    torch.autograd.backward(logits.float().logsumexp(-1).mean())
    called = {
        name.rpartition(".")[2]
        for name, module in model.named_modules()
        if isinstance(module, LoraLinear) and module not in uncalled
    }
    return frozenset(name.rpartition(".")[2] for name in uncalled.values()) - called


def _check_texts_apart(model: Any, ids: torch.Tensor) -> None:
    segments = [[(0, length) for length in TRIAL_TEXTS]]
    packed = model(input_ids=ids, **model_inputs(model, segments), use_cache=False).logits[:, TRIAL_TEXTS[0] :]
    if not _is_close(packed, model(input_ids=ids[:, TRIAL_TEXTS[0] :], use_cache=False).logits):
        raise ConfigError(
            f"this {model.config.model_type} model does not support packed sequences",
            why="in a trial step, one text changed what the model computed for the next",
            do="train on plain text with `data`, or choose a family from docs/reference/model-families.md",
        )


def _has_stages(model: PreTrainedModel, ids: torch.Tensor, logits: torch.Tensor) -> bool:
    count, values = find_blocks(model)[1], ids
    try:
        stage = Stage(model, 0, count)
        for block in range(count):
            values = stage(values, start=block, end=block + 1)
            if block + 1 < count and values.shape != (*ids.shape, model.config.get_text_config().hidden_size):
                return False  # peers exchange nothing but hidden states of this shape
    except Exception:
        return False
    return _is_close(values, logits)


def _is_close(found: torch.Tensor, wanted: torch.Tensor) -> bool:
    return found.shape == wanted.shape and not bool((found - wanted).abs().max() > TOLERANCE * wanted.abs().max())
