"""Log-probabilities under a frozen head on a CPU, in one pass over its weights.

A step has few targets, so reading the head from main memory costs about as much as the products with it. Each slice of
the vocabulary is therefore used for the logits and for the gradient while it is in the cache. The softmax is normalized
online (https://arxiv.org/abs/1805.02867), so the logits never exist all at once, and a head in bfloat16 is never
converted as a whole.
"""

import math
from typing import Any

import torch
from torch import nn

from swarm.model.base.cpu_panels import Panels, panels_of
from swarm.model.compute.autocast import product_dtype

SLICE_ROWS = 2000
"""not a power of two, with which the rows of the logits would compete for the same cache lines"""
LOG2_E = math.log2(math.e)


def is_frozen_head(lm_head: nn.Module) -> bool:
    """Whether the whole LM head is frozen, without any trained rows."""
    return all(name in ("weight", "bias") and not one.requires_grad for name, one in lm_head.named_parameters())


def has_sliced_lm_head(lm_head: nn.Module, hidden: torch.Tensor) -> bool:
    """Whether the head is frozen, has no trained rows, and is computed in fp32 on a CPU. In 16 bits the gradient of a
    confident prediction, a difference of two nearly equal vectors, would be noise."""
    return is_frozen_head(lm_head) and hidden.is_cpu and product_dtype(hidden) == torch.float32


def sliced_log_probs(lm_head: Any, hidden: torch.Tensor, ids: torch.Tensor) -> torch.Tensor:
    """The log-probabilities [targets] of `ids`, from the input of the head [targets, width]."""
    learns = torch.is_grad_enabled() and hidden.requires_grad
    found: torch.Tensor = _LogProbs.apply(hidden, lm_head.weight, lm_head.bias, ids, learns)  # type: ignore[no-untyped-call]
    return found


class _HeadRows:
    """A slice of a head without panels, with the methods of `Panels`."""

    def __init__(self, rows: torch.Tensor) -> None:
        self._rows = rows.float()

    def product(self, inputs: torch.Tensor) -> torch.Tensor:
        return inputs @ self._rows.T

    def input_gradient(self, gradient: torch.Tensor) -> torch.Tensor:
        return gradient @ self._rows


class _LogProbs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden: torch.Tensor, weight: torch.Tensor, bias: torch.Tensor | None, ids: torch.Tensor, learns: bool
    ) -> torch.Tensor:
        largest = hidden.new_full((len(ids), 1), torch.finfo(hidden.dtype).min)
        total, expected, right = torch.zeros_like(largest), torch.zeros_like(hidden), torch.zeros_like(largest)
        # logits are in bits, because torch's exp2 is almost twice as fast as its exp
        scaled, panels = hidden * LOG2_E, panels_of(weight)
        for number, start in enumerate(range(0, len(weight), SLICE_ROWS)):
            span = slice(start, start + SLICE_ROWS)
            rows: Panels | _HeadRows = panels[number] if panels else _HeadRows(weight[span])
            logits = rows.product(scaled)
            if bias is not None:
                logits.add_(bias[span], alpha=LOG2_E)
            # the last slice that begins at or before an id is the one that has it
            own = ids[:, None] - start
            right = torch.where(own >= 0, logits.gather(1, own.clamp(0, logits.shape[1] - 1)), right)
            before, largest = largest, torch.maximum(largest, logits.amax(1, keepdim=True))
            shrink, chances = (before - largest).exp2_(), logits.sub_(largest).exp2_()
            total.mul_(shrink).add_(chances.sum(1, keepdim=True))
            if learns:
                expected.mul_(shrink).add_(rows.input_gradient(chances))
        if learns:
            ctx.save_for_backward(weight.index_select(0, ids).float() - expected.div_(total))
        return ((right - largest) / LOG2_E - total.log())[:, 0]

    @staticmethod
    def backward(ctx: Any, *gradients: torch.Tensor) -> tuple[torch.Tensor | None, ...]:
        return ctx.saved_tensors[0] * gradients[0][:, None], None, None, None, None
