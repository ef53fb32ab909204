"""A model of plain transformers with the depth, widths and multipliers of its config, whose passes cost almost nothing.

All large matrices are views of one small buffer, and their products read only `RANK` of the input features. So the
model takes a few megabytes whatever its size, and no family's sizes need to be understood and narrowed.
"""

import copy
import math
from typing import Any, NamedTuple

import torch
from torch import nn
from transformers import AutoModelForCausalLM, PreTrainedConfig

from swarm.model.tensors import allocate, named_tensors, set_tensors, untie
from swarm.model.weights.weight_init import init_weights

RANK = 32
SHARED_VALUES = 2**16
"""Matrices with more values than this are views of the shared buffer, and have no gradient."""
LM_HEAD_VALUES, LM_HEAD_ROWS = 2**20, 256
"""An LM head with more than `LM_HEAD_VALUES` values is truncated to `LM_HEAD_ROWS` rows."""
LOGIT_SIZE = 8.0
"""Standard deviation of the LM head's output. A cap does not change small logits."""
CHUNK_TOKENS = 4
"""The chunk size of state-space layers in the trial. It changes their cost, but not their result."""
PRODUCTS = frozenset({"matmul", "__matmul__", "mm", "bmm", "addmm", "addmm_"})

_auto: Any = AutoModelForCausalLM  # its methods have no types


class TrialModel(NamedTuple):
    model: Any
    """In eval mode, with its head untied"""
    keeps_loaded_weights: bool


def build_trial_model(config: PreTrainedConfig) -> TrialModel:
    """Build the small model on which an architecture is tried. Raises what transformers raises for this config."""
    config = copy.deepcopy(config)
    config._experts_implementation = "eager"  # the others copy a whole fused tensor
    for key in chunk_sizes(config):
        setattr(config.get_text_config(), key, CHUNK_TOKENS)
    with torch.device("meta"):
        model = _auto.from_config(config, dtype=torch.float32, trust_remote_code=False)
    untie(model)
    lm_head = model.get_output_embeddings()
    if isinstance(lm_head, nn.Linear) and lm_head.weight.numel() > LM_HEAD_VALUES:
        lm_head.weight = nn.Parameter(lm_head.weight[:LM_HEAD_ROWS])
        lm_head.bias = None if lm_head.bias is None else nn.Parameter(lm_head.bias[:LM_HEAD_ROWS])
    buffers = _draw_matrices(model)
    drawn = [buffer.clone() for buffer in buffers]
    others = set(allocate(model))
    init_weights(model, 0, includes_meta=True)
    keeps_loaded_weights = all(map(torch.equal, buffers, drawn, strict=True))
    with torch.no_grad():
        for buffer, values in zip(buffers, drawn, strict=True):
            buffer.copy_(values)
        for tensor in (tensor for name, tensor in named_tensors(model) if name in others):
            tensor.nan_to_num_(nan=0.5)  # the few values that only a constructor sets
        if getattr(lm_head, "bias", None) is not None:
            lm_head.bias.copy_(torch.arange(len(lm_head.bias)).sin())
    return TrialModel(model.train(False), keeps_loaded_weights)


def chunk_sizes(config: PreTrainedConfig) -> dict[str, int]:
    """The keys of a config that set the chunk size of its state-space layers, with their values."""
    values = vars(config.get_text_config())
    keys = [key for key in values if key.endswith("chunk_size") and "attention" not in key]
    return {key: values[key] for key in keys if isinstance(values[key], int)}


def in_bfloat16(weight: torch.Tensor) -> torch.Tensor:
    """A matrix of the trial model with the same values and strides."""
    values = torch.empty(0).set_(weight.untyped_storage()).bfloat16()
    return values.as_strided(weight.shape, weight.stride(), weight.storage_offset())


def _draw_matrices(model: Any) -> list[torch.Tensor]:
    """Set all matrices, with values that bfloat16 has. Returns the tensors that own their memory."""
    generator = torch.Generator().manual_seed(0)

    def draw(shape: tuple[int, ...], deviation: float) -> torch.Tensor:
        return (torch.randn(shape, generator=generator) * deviation).bfloat16().float()

    lm_head = getattr(model.get_output_embeddings(), "weight", None)
    tables = {module.weight for module in model.modules() if isinstance(module, nn.Embedding)}
    values: dict[str, torch.Tensor] = {}
    strides: dict[str, tuple[int, ...]] = {}
    matrices = {name: one for name, one in model.named_parameters() if one.ndim >= 2 and not name.endswith("bias")}
    for name, matrix in matrices.items():
        if matrix is lm_head or matrix.numel() <= SHARED_VALUES:
            size = LOGIT_SIZE if matrix is lm_head else 1.0
            values[name] = draw(matrix.shape, size / math.sqrt(max(1, matrix.shape[-1])))
        else:  # all experts are equal, so rounding cannot change the result by changing the choice of a router
            strides[name] = (1, 1) if matrix in tables else (*[0] * (matrix.ndim - 2), RANK, 1)
            matrix.requires_grad_(False)
    spans = (matrices[name].shape[-2] * steps[-2] + matrices[name].shape[-1] for name, steps in strides.items())
    shared = draw((max(spans, default=0) + len(strides),), 1 / math.sqrt(RANK))
    owners = [shared, *values.values()]
    for offset, (name, steps) in enumerate(strides.items()):
        values[name] = shared.as_strided(matrices[name].shape, steps, offset).as_subclass(_SharedMatrix)
    set_tensors(model, values)
    return owners


class _SharedMatrix(torch.Tensor):
    """A view of the shared buffer. Its own views have this class too."""

    @classmethod
    def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name = getattr(func, "__name__", "")
        with torch._C.DisableTorchFunctionSubclass():
            if name == "contiguous":
                return args[0]
            if name == "linear" and isinstance(args[1], cls):
                args = (_some_features(args[0]), args[1][:, :RANK], *args[2:])
            elif name in PRODUCTS and isinstance(args[-1], cls):
                args = (*args[:-2], _some_features(args[-2]), args[-1][..., :RANK, :])
            result = func(*args, **(kwargs or {}))
            is_view = (
                type(result) is torch.Tensor
                and bool(args)
                and isinstance(args[0], cls)
                and result.untyped_storage().data_ptr() == args[0].untyped_storage().data_ptr()
            )
        return result.as_subclass(cls) if is_view else result


def _some_features(inputs: torch.Tensor) -> torch.Tensor:
    """At most `RANK` of them, from all attention heads."""
    return inputs[..., :: max(1, inputs.shape[-1] // RANK)][..., :RANK]
