"""The model as this peer holds it: all fragments of the run, or some of them."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState, initial_state
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.architecture import architecture
from swarm.model.compute import split_bf16
from swarm.model.fragments import FragmentSpec, fragments_of
from swarm.model.frozen_matrix import kernel_problem
from swarm.model.model_builder import CausalModel, build_model
from swarm.model.received_base import is_received
from swarm.model.segment_support import check_objectives
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.stage_builder import build_stage
from swarm.model.support.extras import restore_buffers
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.base_loader import BaseLoader

CPU = torch.device("cpu")


@dataclass
class HeldModel:
    """Mappings have the index of a fragment in the run as their key."""

    model: CausalModel
    stage: Stage
    """the modules of `model` that this peer holds, as the pipeline uses them"""
    all_fragments: tuple[FragmentSpec, ...]
    """Every fragment of the run"""
    fragments: tuple[FragmentSpec, ...]
    """The fragments that this peer holds"""
    layouts: dict[int, FragmentLayout]
    states: dict[int, GlobalState]
    """at version 0: initial weights, drawn from the run's seed or read from a folder or the hub"""
    base_digests: dict[int, str] = field(default_factory=dict)
    """Digests of the frozen base model; empty if the run has none"""


def build_held_model(
    run: RunConfig,
    *,
    part: tuple[int, int] | None = None,
    weights_from: str | None = None,
    device: torch.device = CPU,
    cache: BaseCache | None = None,
    streamed_layers: int = 0,
) -> HeldModel:
    """Build the fragments [first, end) of `part`, or the whole model without it.

    `weights_from`: folder with the initial weights. A frozen base is loaded straight to `device`, and through `cache`
    if there is one; trained weights are on the CPU until the caller moves the model. Raises ConfigError if the run has
    no such fragments, or if this computer has another frozen base model than the run.

    `streamed_layers`: that of the `MemoryMode`, for the whole model."""
    part, digests = part or (0, run.fragments), dict[int, str]()
    folder = None if is_received(weights_from) else weights_from
    if part == (0, run.fragments) and run.model.lora is None:
        model = build_model(run, weights_from=folder)
        fragments = held = fragments_of(run, model)
        stage = Stage(model, 0, fragments[-1].blocks[1])
    else:
        skeleton = build_skeleton(run)
        fragments = fragments_of(run, skeleton)
        held = fragments[slice(*part)]
        if not held or part[1] > run.fragments:
            raise ConfigError(
                f"there are no fragments {part[0]}:{part[1]}",
                why=f"the run has {run.fragments}, counted from 0",
                do=f"choose from 0:{run.fragments}",
            )
        if run.model.lora is None:
            stage = build_stage(run, (held[0].blocks[0], held[-1].blocks[1]), weights_from=folder)
        else:
            loader = BaseLoader(
                run, skeleton, weights_from=weights_from, device=device, cache=cache, streamed_layers=streamed_layers
            )
            stage, digests = loader.load(held), loader.digests
    if folder is None:
        restore_buffers(stage.model, run, weights_from)
    layouts = {fragment.index: fragment_layout(fragment) for fragment in held}
    parameters = dict(stage.held())
    num_buffers = outer_step.num_buffers(run)
    states = {i: initial_state(i, layout.flatten(parameters), num_buffers) for i, layout in layouts.items()}
    return HeldModel(stage.model, stage, fragments, held, layouts, states, digests)


def slow_base_note(run: RunConfig, device: torch.device) -> str:
    """What to tell the user if this GPU cannot use the fast kernel for the run's frozen base; otherwise ""."""
    has_kernel = device.type != "cpu" and run.model.lora is not None and run.model.lora.base == "nf4"
    problem = kernel_problem(device) if has_kernel else ""
    return problem and f"4-bit weights are decoded with plain torch, which is slower: {problem}"


def load_states(held: HeldModel, states: Iterable[GlobalState]) -> None:
    """Set the working weights of the held fragments to these global states."""
    parameters = dict(held.model.named_parameters())
    with torch.no_grad():
        for state in states:
            for name, values in held.layouts[state.fragment].views(state.weights):
                split_bf16.write_all_fp32(parameters[name], values)


def check_model(run: RunConfig) -> None:
    """Raises ConfigError if the run has an objective with prefixes, and its model cannot compute them."""
    if run.phases:
        check_objectives(run, architecture(run))


def matches_start(run: RunConfig, held: HeldModel) -> dict[int, bool]:
    """Fragment -> whether this machine's initial weights are those that the run config names. If it names none, only
    weights that follow from its seed count: others could be from a folder of this machine, and would be sent to peers.
    """
    named, is_drawn = run.initial_digests, run.model.source is None
    return {index: state.digest == named[index] if named else is_drawn for index, state in held.states.items()}
