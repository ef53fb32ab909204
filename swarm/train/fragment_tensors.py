"""Single fragments in this peer's memory, and stages that are joined from them.

A stage shares its parameters with its fragments. So a stage can grow or shrink without copying, and the averager and
the inner optimizer continue with the same tensors.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from pathlib import Path

import torch

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import RunConfig
from swarm.host.hardware.device import is_single_threaded
from swarm.model.fragments import FragmentSpec, block_of_each, find_blocks, frozen_counts
from swarm.model.stage import Stage
from swarm.model.stage_builder import join_stages
from swarm.model.tensors import named_tensors
from swarm.train.base_cache import BaseCache
from swarm.train.held_model import CPU, HeldModel, matches_start
from swarm.train.memory.memory_modes import MemoryMode
from swarm.train.step.held_fragment import trained_parameters


@dataclass(frozen=True)
class FragmentTensors:
    spec: FragmentSpec
    tensors: dict[str, torch.Tensor]
    """The parameters and buffers, by name in the whole model"""

    @property
    def parameters(self) -> dict[str, torch.nn.Parameter]:
        return trained_parameters(self.spec, self.tensors)


@dataclass(frozen=True)
class InitialFragment:
    """What the averager needs to know of a fragment that was just built."""

    layout: FragmentLayout
    state: GlobalState
    """The state at version 0"""
    is_run_start: bool
    """Whether the weights are those that the run config names as the start"""


def build_fragment(
    run: RunConfig,
    index: int,
    *,
    device: torch.device,
    settings: MemoryMode,
    on_training_thread: Callable[[Callable[[], None]], None] = lambda work: work(),
) -> tuple[FragmentTensors, InitialFragment]:
    """Build a fragment with its initial weights. Raises ConfigError as `build_held_model` does.

    `on_training_thread(work)` runs `work` there and waits for it. It is used if no other thread may use the device."""
    cache = None if settings.home is None else BaseCache(Path(settings.home).expanduser())
    loads_on = CPU if (settings.adapters and not settings.streamed_layers) or is_single_threaded(device) else device
    held = settings.build_model(run, loads_on, part=(index, index + 1), weights_from=settings.base, cache=cache)

    def place() -> None:
        settings.prepare_model(held.model, device)

    if is_single_threaded(device):
        on_training_thread(place)
    else:
        place()
    return split_fragments(held)[0], InitialFragment(
        held.layouts[index], held.states[index], matches_start(run, held)[index]
    )


def split_fragments(held: HeldModel) -> list[FragmentTensors]:
    """The fragments of a model that was built at once. Buffers and parameters that are not trained go with the block
    that they are in, or, outside of the blocks, with every fragment. A frozen embedding or head goes where a trained
    one would."""
    prefix, _ = find_blocks(held.model)
    block_of = block_of_each(held.model)
    frozen = frozen_counts(held.model)
    by_name = dict(named_tensors(held.model))
    trained = {spec.name for fragment in held.fragments for spec in fragment.tensors}
    found = []
    for fragment in held.fragments:
        own = {spec.name for spec in fragment.tensors}

        def belongs(name: str, fragment: FragmentSpec = fragment) -> bool:
            if name not in frozen and not name.startswith(prefix + "."):
                return True
            return fragment.blocks[0] <= block_of[name] < fragment.blocks[1]

        tensors = {name: t for name, t in by_name.items() if name in own or (name not in trained and belongs(name))}
        found.append(FragmentTensors(fragment, tensors))
    return found


def join_fragments(run: RunConfig, fragments: Collection[FragmentTensors]) -> Stage:
    """A stage of consecutive fragments. Takes about as long as making the model's skeleton."""
    blocks = [fragment.spec.blocks for fragment in fragments]
    values = {name: tensor for fragment in fragments for name, tensor in fragment.tensors.items()}
    return join_stages(run, (min(first for first, _ in blocks), max(end for _, end in blocks)), values)
