"""The frozen base of a LoRA run as peers transfer it: one fragment at a time, in the run's storage format.

Names, shapes and dtypes of the tensors follow from the run config, so only their bytes are sent. A peer stores what it
receives as one safetensors file per fragment.
"""

from collections.abc import Mapping

import torch

from swarm.config import RunConfig
from swarm.model.fragments import block_of_each, fragments_of
from swarm.model.lora import frozen_tensors
from swarm.model.skeleton import build_skeleton
from swarm.model.support.extras import persistent_buffers


def base_layouts(run: RunConfig) -> list[dict[str, torch.Tensor]]:
    """The frozen tensors of each fragment by name, without values. Empty for a model whose checkpoint also has buffers,
    unless the run's extras have them: the digests of the base do not cover those."""
    model = build_skeleton(run)
    if not run.extras_digest and persistent_buffers(model):
        return []
    block_of = block_of_each(model)
    frozen = dict(frozen_tensors(model))
    return [
        {name: tensor for name, tensor in frozen.items() if block_of[name] in range(*fragment.blocks)}
        for fragment in fragments_of(run, model)
    ]


def wire_dtype(run: RunConfig, tensor: torch.Tensor) -> torch.dtype:
    """The smallest dtype that represents the values of a frozen tensor exactly (see `lora.adapt`)."""
    assert run.model.lora is not None
    return torch.bfloat16 if tensor.is_floating_point() and run.model.lora.base != "fp32" else tensor.dtype


def wire_bytes(run: RunConfig, layout: Mapping[str, torch.Tensor]) -> int:
    return sum(tensor.numel() * wire_dtype(run, tensor).itemsize for tensor in layout.values())
