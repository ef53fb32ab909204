"""Activation recomputation: blocks keep only their inputs, and compute their activations again in the backward pass.

It saves memory, since only one block has its activations at a time, and costs a third more arithmetic. The gradients
are the same bit for bit. (Chen et al. 2016, https://arxiv.org/abs/1604.06174; torch.utils.checkpoint)

The graphs of a stage are built on aliases of its weights (pipeline/compute.py), which are in the modules only during
the forward pass. So each call remembers its weights and uses them again in the second forward pass, even if the modules
have others by then.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from torch.func import functional_call
from torch.utils.checkpoint import checkpoint
from transformers import PreTrainedModel

from swarm.model.compute import compiled, cuda_graphs
from swarm.model.fragments import find_blocks

BlockForward = Callable[..., Any]
"""(block, its arguments) -> its result"""


def plain_forward(block: nn.Module, *args: Any, **kwargs: Any) -> Any:
    """The block's own forward, without its hooks."""
    return type(block).forward(block, *args, **kwargs)


def _switched_forward(block: nn.Module, *args: Any, **kwargs: Any) -> Any:
    if compiled.is_enabled() and args and not args[0].requires_grad:
        # The block after a frozen embedding would be compiled a second time.
        args = args[0].detach().requires_grad_(), *args[1:]
    return compiled.if_enabled(plain_forward)(block, *args, **kwargs)


def recompute_blocks(model: PreTrainedModel) -> None:
    """Use recomputation for all blocks that this model, or a stage's model, holds. A second call changes nothing."""
    _train_blocks_with(model, functools.partial(checkpointed, _switched_forward))


@contextlib.contextmanager
def recomputing(model: PreTrainedModel) -> Iterator[None]:
    """Use recomputation for the forward passes within the context."""
    blocks = model.get_submodule(find_blocks(model)[0]).children()
    before = {block: vars(block).get("forward") for block in blocks if any(True for _ in block.parameters())}
    try:
        for block in before:
            block.forward = functools.partial(_when_learning, functools.partial(checkpointed, plain_forward), block)
        yield
    finally:
        for block, forward in before.items():
            del block.forward
            if forward is not None:
                block.forward = forward


def make_blocks_compilable(model: PreTrainedModel) -> None:
    """Let the blocks be compiled from now on, whenever they train within `compiled.enabled()`."""
    if "_has_switched_blocks" not in vars(model):
        _train_blocks_with(model, _switched_forward)


def is_compiled(model: nn.Module) -> bool:
    """Whether the blocks train with a compiled forward, which is fast only for inputs of one shape."""
    return model.training and compiled.is_enabled()


def _train_blocks_with(model: PreTrainedModel, forward: BlockForward) -> None:
    vars(model)["_has_switched_blocks"] = True
    prefix, _ = find_blocks(model)
    blocks: Any = model.get_submodule(prefix)
    for block in blocks:
        is_placeholder = not any(True for _ in block.parameters())
        if not is_placeholder:
            block.forward = functools.partial(_when_learning, forward, block)


def _when_learning(forward: BlockForward, block: nn.Module, *args: Any, **kwargs: Any) -> Any:
    return (forward if block.training and torch.is_grad_enabled() else plain_forward)(block, *args, **kwargs)


def checkpointed(forward: BlockForward, block: nn.Module, *args: Any, **kwargs: Any) -> Any:
    seen = dict(block.named_parameters())

    def again(*inputs: Any, **more: Any) -> Any:
        return call_with_weights(forward, block, seen, inputs, more)

    may_draw = not cuda_graphs.is_enabled()  # a capture cannot read the state of the random generator
    return checkpoint(again, *args, use_reentrant=False, preserve_rng_state=may_draw, **kwargs)


def call_with_weights(
    forward: BlockForward, block: nn.Module, weights: Mapping[str, torch.Tensor], args: Any, kwargs: dict[str, Any]
) -> Any:
    """Call `forward(block, *args, **kwargs)`, with `weights` in place of the parameters that have their names."""
    return functional_call(
        _Unhooked(block, forward), {f"block.{name}": weights[name] for name in weights}, args, kwargs
    )


class _Unhooked(nn.Module):
    """Computes a block without its hooks, which have run already."""

    def __init__(self, block: nn.Module, forward: BlockForward) -> None:
        super().__init__()
        self.block = block
        self._forward = forward

    def forward(self, *args: Any, **kwargs: Any) -> Any:
        return self._forward(self.block, *args, **kwargs)
