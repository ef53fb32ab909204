"""Adapters for a mixture of experts, whose matrices transformers keeps in fused tensors [experts, out, in].

Each expert has an adapter of its own. Experts are computed one at a time, so only one matrix is ever decoded, and the
backward pass never needs the gradient of a whole fused tensor. A and B have PEFT's layout: A is [experts * rank, in]
and B is [out, rank * experts].
"""

import functools
from collections.abc import Sequence
from typing import Any

import torch
from torch import nn

from swarm.config import LoraConfig
from swarm.model.adapters.linear import FrozenLayer, adapted_linear
from swarm.model.base.correction import corrected_matrix
from swarm.model.base.frozen_matrix import Matrix

Factors = Sequence[tuple[torch.Tensor | None, torch.Tensor | None]]
"""(A, B) of each expert"""


class LoraStack(FrozenLayer):
    """Replaces one fused expert tensor with frozen matrices and their adapters."""

    def __init__(self, weight: torch.Tensor, lora: LoraConfig, *, rank: int, is_transposed: bool) -> None:
        matrices = weight.detach().mT if is_transposed else weight.detach()
        # an expert's correction is as much smaller than that of other layers as its adapter is
        stored = _freeze(matrices, lora.base, (lora.correction_rank or 0) * (lora.expert_rank or 0) // lora.rank)
        super().__init__(stored, len(matrices), rank=rank, scale=lora.alpha / lora.rank, is_transposed=is_transposed)

    def matrix(self, expert: int) -> Matrix:
        return self._matrix(expert)

    def factors(self) -> Factors:
        """(A, B) of each expert. Uses `unbind`, since indexing would give each expert a full-size gradient."""
        if self.lora_a is None or self.lora_b is None or not self.is_enabled:
            return [(None, None)] * self.num_matrices
        a = self.lora_a.view(self.num_matrices, -1, self.in_features)
        b = self.lora_b.view(self.out_features, -1, self.num_matrices).permute(2, 0, 1).contiguous()
        return list(zip(a.unbind(), b.unbind(), strict=True))

    def merged(self) -> torch.Tensor:
        return torch.stack([self._merged(self.matrix(expert), a, b) for expert, (a, b) in enumerate(self.factors())])


def fused_names(module: nn.Module) -> tuple[str, ...]:
    """The names of the two fused tensors if the module implements the experts interface of transformers."""
    if not hasattr(module, "_apply_gate") or not hasattr(module, "has_gate"):
        return ()
    return "gate_up_proj" if module.has_gate else "up_proj", "down_proj"


def adapt_experts(module: Any, lora: LoraConfig) -> None:
    """Replace the fused tensors of a module in place."""
    for key in fused_names(module):
        rank = (lora.expert_rank or 0) if not lora.targets or key in lora.targets else 0
        weight = module._parameters.pop(key)
        module.add_module(key, LoraStack(weight, lora, rank=rank, is_transposed=module.is_transposed))
    kind: type = type(module)
    module.__class__ = _adapted_class(kind)


def restore_experts(module: Any, key: str, weight: torch.Tensor) -> None:
    """Put a plain fused tensor back in place of a `LoraStack`."""
    del module._modules[key]
    module.register_parameter(key, nn.Parameter(weight))
    if type(module).forward is _forward:
        module.__class__ = type(module).__base__


@functools.cache
def _adapted_class(kind: type) -> type:
    """A subclass, as in `torch.nn.utils.parametrize`, which keeps the family's own gating and biases."""
    return type(f"Lora{kind.__name__}", (kind,), {"forward": _forward})


def _forward(
    self: Any, hidden_states: torch.Tensor, top_k_index: torch.Tensor, top_k_weights: torch.Tensor
) -> torch.Tensor:
    """[tokens, width] -> [tokens, width]. `top_k_index` and `top_k_weights` are [tokens, experts per token]."""
    up, down = fused_names(self)
    experts, order = top_k_index.flatten().sort(stable=True)
    counts = torch.bincount(experts, minlength=getattr(self, up).num_matrices).tolist()
    tokens = order // top_k_index.shape[-1]
    inner = _project(self, up, hidden_states[tokens], counts)
    outputs = _project(self, down, self._apply_gate(inner) if self.has_gate else self.act_fn(inner), counts)
    if getattr(self, "has_post_expert_norm", False):
        outputs = self._apply_post_expert_norm(outputs, experts)
    weighted = (outputs * top_k_weights.flatten()[order, None]).to(hidden_states.dtype)
    return weighted[order.argsort()].view(*top_k_index.shape, -1).sum(1)


def _project(module: Any, key: str, inputs: torch.Tensor, counts: list[int]) -> torch.Tensor:
    """Apply each expert's matrix `key` to `inputs`, which are sorted by expert. `counts`: inputs per expert."""
    stack: LoraStack = getattr(module, key)
    biases = getattr(module, f"{key}_bias") if module.has_bias else [None] * stack.num_matrices
    return torch.cat(
        [
            adapted_linear(part, stack.matrix(expert), biases[expert], a, b, stack.scale)
            for expert, (part, (a, b)) in enumerate(zip(torch.split(inputs, counts), stack.factors(), strict=True))
            if len(part)
        ]
    )


def _freeze(matrices: torch.Tensor, kind: str, correction_rank: int) -> Matrix:
    """Freeze a stack of matrices. Each tensor of the result has one entry per matrix."""
    first = corrected_matrix(matrices[0].contiguous(), kind, correction_rank)
    if first.scales is None and first.correction is None:
        same = matrices.to(first.values.dtype)
        return first._replace(values=same.contiguous() if same.stride(0) else same)  # a trial shares one matrix

    def tensors_of(matrix: Matrix) -> list[torch.Tensor]:
        correction = matrix.correction or ()
        scales = [] if matrix.scales is None else [matrix.scales]
        return [matrix.values, *correction, *scales]

    stacks = [like.new_empty(len(matrices), *like.shape) for like in tensors_of(first)]
    for expert, matrix in enumerate([] if matrices.is_meta else matrices):
        frozen = corrected_matrix(matrix.contiguous(), kind, correction_rank)
        for stack, tensor in zip(stacks, tensors_of(frozen), strict=True):
            stack[expert] = tensor
    correction = None if first.correction is None else (stacks[1], stacks[2])
    return Matrix(stacks[0], None if first.scales is None else stacks[-1], first.shape, correction=correction)
