"""The model as this peer holds it: all fragments of the run, or some of them."""

import importlib.util
import sys
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import torch

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState, initial_state_from_parts
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import RunConfig
from swarm.errors import ConfigError, SwarmError
from swarm.host import operations
from swarm.host.libraries.installation import install_command
from swarm.host.system import IS_WINDOWS
from swarm.model.architecture import architecture, is_folder
from swarm.model.base.frozen_matrix import kernel_problem
from swarm.model.compute import split_bf16
from swarm.model.fragments import FragmentSpec, find_blocks, fragments_of, small_groups
from swarm.model.model_builder import CausalModel
from swarm.model.segment_support import check_objectives
from swarm.model.skeleton import build_skeleton
from swarm.model.stage import Stage
from swarm.model.support.extras import restore_buffers
from swarm.model.tensors import share_tensors
from swarm.model.weights.initial_weights import InitialWeights, open_initial_weights
from swarm.model.weights.weight_slices import read_into
from swarm.store.inputs import is_received
from swarm.train.base_cache import BaseCache
from swarm.train.base_loader import BaseLoader
from swarm.train.state_weights import flat_parts, state_reader, unstored_state

LINEAR_ATTENTION_LOOPS = frozenset({"torch_chunk_gated_delta_rule", "chunk_kimi_delta_attention"})
"""The functions that transformers replaces with those of flash-linear-attention, if that is installed"""

CPU = torch.device("cpu")


@dataclass
class HeldModel:
    """Mappings have the index of a fragment in the run as their key."""

    model: CausalModel
    stage: Stage
    """The modules of `model` that this peer holds, as the pipeline uses them"""
    all_fragments: tuple[FragmentSpec, ...]
    """Every fragment of the run"""
    fragments: tuple[FragmentSpec, ...]
    """The fragments that this peer holds"""
    layouts: dict[int, FragmentLayout]
    states: dict[int, GlobalState]
    """Those that it was built from: by default version 0, drawn from the run's seed or read from a folder or the hub"""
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
    splits_weights: bool = False,
    states: Sequence[GlobalState] = (),
    state_folder: Path | None = None,
    with_states: bool = True,
) -> HeldModel:
    """Build the fragments [first, end) of `part`, or the whole model without it.

    Weights are loaded straight to `device`, a frozen base through `cache` if there is one. Adapters are on the CPU
    until the caller moves the model. Raises ConfigError if the run has no such fragments, or if this computer has
    another frozen base model than the run.

    `weights_from`: folder with the initial weights. `streamed_layers` and `splits_weights`: those of the `MemoryMode`.
    `states`: replace the initial states of their fragments, which are then not read. `state_folder`: where the initial
    states have temporary files; without it they are in memory. `with_states`: False if the model is not averaged."""
    part = part or (0, run.fragments)
    given = {state.fragment: state for state in states}
    digests: dict[int, str] = {}
    readable = not given.keys() >= set(range(*part))
    if part == (0, run.fragments) and run.model.lora is None:
        initial = open_initial_weights(run, weights_from=weights_from, readable=readable)
        fragments = held = fragments_of(run, initial.stage.model)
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
            blocks = held[0].blocks[0], held[-1].blocks[1]
            initial = open_initial_weights(run, blocks, weights_from=weights_from, readable=readable)
        else:
            loader = BaseLoader(
                run, skeleton, weights_from=weights_from, device=device, cache=cache, streamed_layers=streamed_layers
            )
            with operations.track("loading the frozen base", len(held), "fragments"):
                initial = InitialWeights(loader.load(held))
            digests = loader.digests
            if weights_from is None or is_received(weights_from):
                restore_buffers(initial.stage.model, run, weights_from)
    stage = initial.stage
    layouts = {fragment.index: fragment_layout(fragment) for fragment in held}
    built = HeldModel(stage.model, stage, fragments, held, layouts, {}, digests)
    unset = {name: _empty_like(one, device, splits_weights) for name, one in stage.held() if one.is_meta}
    share_tensors(stage.model, unset)
    for index, layout in operations.each("loading the model", layouts.items(), "fragments"):
        if index in given:
            built.states[index] = given[index]
        elif with_states:
            parts = flat_parts(layout, initial.read, unset)
            num_buffers = outer_step.num_buffers(run)
            built.states[index] = initial_state_from_parts(index, layout.numel, parts, num_buffers, folder=state_folder)
        else:
            for name in (slot.name for slot in layout.slots if slot.name in unset):
                read_into(unset[name], initial.read, name)
    if run.model.lora is None:
        _place(stage.model, device, splits_weights)
    load_states(built, states)
    return built


def parts_to_build(run: RunConfig, indices: Sequence[int]) -> list[tuple[int, int]]:
    """The parts [first, end) in which to build these fragments one after the other, with little memory and time."""
    if not indices:
        return []
    skeleton = build_skeleton(run)
    fragments = fragments_of(run, skeleton)
    groups = small_groups(skeleton, [fragments[index] for index in indices])
    return [(group[0].index, group[-1].index + 1) for group in groups]


def open_initial_state(run: RunConfig, fragment: FragmentSpec, weights_from: str | None) -> GlobalState:
    """Version 0 of a fragment of a run that trains all weights, without loading it. Only one thread may read it."""
    initial = open_initial_weights(run, fragment.blocks if run.fragments > 1 else None, weights_from=weights_from)
    return unstored_state(fragment.index, fragment_layout(fragment), initial.read, outer_step.num_buffers(run))


@dataclass(frozen=True)
class RunStart:
    """The model with which a run began, as an `InitialModel`. `fragments` are all of the run."""

    run: RunConfig
    fragments: Sequence[FragmentSpec]

    def blocks_at(self) -> str:
        return find_blocks(build_skeleton(self.run))[0]

    def open_state(self, fragment: int) -> GlobalState | None:
        """Call `open_initial_state` if the hub has the run's initial weights, and otherwise return None."""
        model = self.run.model
        if model.source is None or is_folder(model.source) or model.lora is not None:
            return None
        try:
            state = open_initial_state(self.run, self.fragments[fragment], None)
            return state if is_run_start(self.run, state) else None
        except SwarmError, OSError:  # Other peers have them too.
            return None


def _empty_like(parameter: torch.Tensor, device: torch.device, is_split: bool) -> torch.nn.Parameter:
    dtype = torch.bfloat16 if is_split else torch.float32
    empty = torch.nn.Parameter(torch.empty(parameter.shape, dtype=dtype, device=device))
    if is_split:
        empty.rest = torch.empty(parameter.numel(), dtype=torch.int8, device=device)  # type: ignore[attr-defined]
    return empty


def _place(model: CausalModel, device: torch.device, splits_weights: bool) -> None:
    """Move the tensors that were not read in slices. Each is split at once, since fp32 may not fit on the device."""
    for module in model.modules():
        module._apply(lambda tensor: tensor.to(device), recurse=False)  # type: ignore[no-untyped-call]
        if splits_weights:
            split_bf16.split_parameters(one for one in module.parameters(recurse=False) if one.requires_grad)


def move_weights(model: CausalModel, device: torch.device, *, trained_on: torch.device) -> None:
    """Move the model as `model.to(device)` does, except that the trained weights go to `trained_on`, with their low
    bits."""
    model._apply(lambda one: one.to(trained_on if one.requires_grad else device))  # type: ignore[no-untyped-call]
    for parameter in model.parameters():
        if (rest := split_bf16.low_bits_of(parameter)) is not None:
            parameter.rest = rest.to(trained_on)  # type: ignore[attr-defined]


def slow_base_note(run: RunConfig, device: torch.device) -> str:
    """What to tell the user if this GPU cannot use the fast kernel for the run's frozen base; otherwise ""."""
    has_kernel = device.type != "cpu" and run.model.lora is not None and run.model.lora.base == "nf4"
    problem = kernel_problem(device) if has_kernel else ""
    return problem and f"4-bit weights are decoded with plain torch, which is slower: {problem}"


def slow_attention_note(model: CausalModel, device: torch.device) -> str:
    """What to tell the user if a package would speed up the model's linear attention on this GPU; otherwise "".
    Its kernels need Triton, which torch has only on Linux."""
    is_nvidia = device.type == "cuda" and torch.version.hip is None
    if not is_nvidia or IS_WINDOWS or importlib.util.find_spec("fla") is not None:
        return ""
    has_layers = "linear_attention" in (getattr(model.config.get_text_config(), "layer_types", None) or ())
    if not has_layers or LINEAR_ATTENTION_LOOPS.isdisjoint(vars(sys.modules[type(model).__module__])):
        return ""
    return (
        "linear attention is computed with plain torch, which is slower. For its fast kernels, run"
        f" `{install_command('flash-linear-attention')}` and restart the peer"
    )


def load_states(held: HeldModel, states: Collection[GlobalState]) -> None:
    """Set the working weights of the held fragments to these global states."""
    parameters = dict(held.model.named_parameters())
    for state in operations.each("loading the trained weights", states, "fragments"):
        read = state_reader(held.layouts, [state])
        for slot in held.layouts[state.fragment].slots:
            read_into(parameters[slot.name], read, slot.name)


def check_model(run: RunConfig) -> None:
    """Raise ConfigError if the run has an objective with prefixes, and its model cannot compute them."""
    if run.phases:
        check_objectives(run, architecture(run))


def matches_start(run: RunConfig, held: HeldModel) -> dict[int, bool]:
    """Fragment -> `is_run_start` of its state."""
    return {index: is_run_start(run, state) for index, state in held.states.items()}


def is_run_start(run: RunConfig, state: GlobalState) -> bool:
    """Whether this machine's initial weights are those that the run config names. If it names none, only weights that
    follow from its seed count: others could be from a folder of this machine, and would be sent to peers."""
    return state.digest == run.initial_digests[state.fragment] if run.initial_digests else run.model.source is None
