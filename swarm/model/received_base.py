"""The frozen base of a run with adapters as peers give it to each other: a fragment at a time, in the run's own format.

Names, shapes and types of the tensors follow from the run config, so only their bytes travel. A peer keeps what it has
received as one safetensors file for each fragment.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file

from swarm.config import RunConfig
from swarm.errors import StateError, one_line
from swarm.model.fragments import FragmentSpec, block_of_each, fragments_of
from swarm.model.lora import frozen_tensors
from swarm.model.skeleton import build_skeleton, named_tensors
from swarm.model.stage import Stage
from swarm.model.stage_builder import build_stage, build_stage_on_base, join_stages

RECEIVED_FOLDER = "received-from-peers"
"""in a run's folder. Where a model's folder is expected, this name tells the two apart"""


def is_received(folder: str | None) -> bool:
    return folder is not None and Path(folder).name == RECEIVED_FOLDER


def base_file(folder: Path, fragment: int) -> Path:
    return folder / f"base-{fragment:03d}.safetensors"


def base_layouts(run: RunConfig) -> list[dict[str, torch.Tensor]]:
    """For each fragment, its frozen tensors by name, without values. Empty for a model whose checkpoint also has
    buffers, unless the run's extras have them: the digests of the base do not cover those."""
    model = build_skeleton(run)
    block_of, frozen = block_of_each(model), dict(frozen_tensors(model))
    if not run.extras_digest and dict(model.named_buffers()).keys() & model.state_dict().keys() - frozen.keys():
        return []
    return [
        {name: tensor for name, tensor in frozen.items() if block_of[name] in range(*fragment.blocks)}
        for fragment in fragments_of(run, model)
    ]


def wire_dtype(run: RunConfig, tensor: torch.Tensor) -> torch.dtype:
    """The smallest type that has the values of a frozen tensor exactly (see `lora.adapt`)."""
    assert run.model.lora is not None
    return torch.bfloat16 if tensor.is_floating_point() and run.model.lora.base != "fp32" else tensor.dtype


def build_received_stage(run: RunConfig, fragments: Sequence[FragmentSpec], folder: Path) -> Stage:
    """A stage of these fragments. The base of those that are not in `folder` comes from the run's own source. Raises
    StateError for a damaged file, and the errors of `build_stage`."""
    values: dict[str, torch.Tensor] = {}
    for fragment in fragments:
        file = base_file(folder, fragment.index)
        if file.is_file():
            stage = build_stage_on_base(run, fragment.blocks, _read(file))
        else:
            stage = build_stage(run, fragment.blocks)
        values |= dict(named_tensors(stage.model))
    return join_stages(run, (fragments[0].blocks[0], fragments[-1].blocks[1]), values)


def _read(file: Path) -> dict[str, torch.Tensor]:
    try:
        return load_file(file)
    except (OSError, SafetensorError) as error:
        raise StateError(f"cannot read {file}", why=one_line(error), do="delete it: it is fetched again") from None
