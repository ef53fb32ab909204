"""Times one block of a run's model on a device, with random weights, so that nothing has to be downloaded.

On a GPU, the step of a small model is bound by the host's time for each kernel launch, which no matrix product shows.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace
from typing import Any

import torch
from torch import nn

from swarm.config import RunConfig
from swarm.model.compute.autocast import half_autocast, hidden_dtype
from swarm.model.fragments import find_blocks
from swarm.model.skeleton import build_skeleton, named_tensors
from swarm.model.stage import Stage
from swarm.train.holding.memory_modes import MemoryMode

TRIALS = 3
PASSES_PER_TRIAL = 4
"""without a wait between them, since the host runs ahead of the device in a step, too"""


def block_seconds(run: RunConfig, mode: MemoryMode, device: torch.device, *, tokens: int) -> float:
    """The time of a block's forward and backward pass, without recomputation. Raises what the device raises."""
    model = build_skeleton(run)
    prefix, num_blocks = find_blocks(model)
    index = num_blocks // 2
    stage = Stage(model, index, index + 1)
    _fill(model, device)
    replace(mode, recompute=False, takes_turns=False, widens_weights=False).prepare_model(model)
    block = model.get_submodule(f"{prefix}.{index}")
    rows = math.ceil(tokens / run.train.sequence_length)
    with half_autocast(device, mode.autocast):
        args, kwargs = _arguments_of(block, stage, (rows, math.ceil(tokens / rows)), device)
    hidden = (args[0] if args else kwargs["hidden_states"]).requires_grad_()
    leaves = [hidden, *(parameter for parameter in block.parameters() if parameter.requires_grad)]
    seconds = []
    for _ in range(TRIALS):  # the first one also loads kernels
        began = time.perf_counter()
        for _ in range(PASSES_PER_TRIAL):
            with half_autocast(device, mode.autocast):
                result = block(*args, **kwargs)
            outputs = result if isinstance(result, torch.Tensor) else result[0]
            gradient = torch.autograd.grad(outputs, leaves, outputs.detach(), allow_unused=True)[0]
        gradient.sum().item()  # waits for the device
        seconds.append(time.perf_counter() - began)
    return min(seconds) / PASSES_PER_TRIAL


@torch.no_grad()
def _fill(model: nn.Module, device: torch.device) -> None:
    for _, tensor in named_tensors(model.to_empty(device=device)):
        if tensor.is_floating_point():
            tensor.uniform_(-0.05, 0.05)
        else:
            tensor.fill_(1)


@torch.no_grad()
def _arguments_of(
    block: nn.Module, stage: Stage, shape: tuple[int, int], device: torch.device
) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """What the model passes to the block. It makes masks and positions once for all blocks, so they are not timed."""
    if stage.is_first:
        inputs = torch.zeros(shape, dtype=torch.long, device=device)
    else:
        width = stage.model.config.get_text_config().hidden_size
        inputs = torch.randn(*shape, width, dtype=hidden_dtype(stage.model), device=device)
    calls: list[tuple[tuple[Any, ...], dict[str, Any]]] = []
    with block.register_forward_pre_hook(lambda _, args, kwargs: calls.append((args, kwargs)), with_kwargs=True):
        stage(inputs)
    return calls[0]
