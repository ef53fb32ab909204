"""Initial random weights that are the same for a part of a model as in the whole model.

Each module has its own generator, seeded by the run's seed and the module's name, and the initialization is the
library's. So a peer draws only the blocks that it holds, and a fragment's digest at version 0 is the same at all peers.
"""

import hashlib
from itertools import chain
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel, initialization


def init_weights(model: PreTrainedModel, seed: int, *, includes_meta: bool = False) -> None:
    """Set all parameters and buffers of `model` that have memory, except those of `set_tensors`.

    The others may be on the meta device, but must exist, since some rules of the library are for a whole list of
    blocks. Tables that are not learned, such as rotary ones, are also set here, since no file has them. torch's own
    random state does not change. `includes_meta`: visit the modules without memory too, for a trace.
    """
    # devices=[] and the CPU's own generator, since torch.manual_seed would also reseed every GPU
    with torch.random.fork_rng(devices=[]), torch.no_grad(), initialization.guard_torch_init_functions():
        _draw_below(model, "", model, seed, includes_meta)


def module_seed(seed: int, name: str) -> int:
    """A 63-bit seed derived from the run's seed and a module's name."""
    return int.from_bytes(hashlib.sha256(f"{seed}/{name}".encode()).digest()[:8], "big") >> 1


def _draw_below(module: nn.Module, name: str, parent: Any, seed: int, includes_meta: bool) -> None:
    """Initialize children first, since a block's own rule (GPT-2's for output projections) must be applied last."""
    if not includes_meta and not any(map(_to_draw, chain(module.parameters(), module.buffers()))):
        return
    for key, child in module.named_children():
        inner = child if isinstance(child, PreTrainedModel) else parent
        _draw_below(child, f"{name}.{key}" if name else key, inner, seed, includes_meta)
    torch.default_generator.manual_seed(module_seed(seed, name))
    parent._init_weights(module)


def _to_draw(tensor: torch.Tensor) -> bool:
    return not tensor.is_meta and not getattr(tensor, "_is_hf_initialized", False)
