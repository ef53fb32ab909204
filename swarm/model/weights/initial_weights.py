"""Opens the initial weights of a run that trains all weights, without loading them.

The values have the same bits as those of `build_model` and `build_stage`. These still build what cannot be read in
slices: families that cannot be cut into stages, unusual initializations, and checkpoints without safetensors.
"""

import copy
import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

import torch

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.model.architecture import architecture, is_folder, match_folder
from swarm.model.fragments import find_blocks
from swarm.model.model_builder import CausalModel, build_model
from swarm.model.skeleton import Skeleton, skeleton_from_config
from swarm.model.stage import Stage
from swarm.model.stage_builder import build_stage, complete_tensors
from swarm.model.structure import structure_of
from swarm.model.support.extras import persistent_buffers, restore_buffers
from swarm.model.tensors import named_tensors, set_tensors
from swarm.model.weights.drawn_tensor import drawn_tensors
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, download_weights, locate_tensors, read_tensors
from swarm.store.inputs import is_received

SMALL_MODEL_VALUES = 2**24
"""A model up to this size is drawn at once, which is faster than tracing its initialization"""

_Readers = Mapping[str, Callable[[int, int], torch.Tensor]]


@dataclass(frozen=True)
class InitialWeights:
    stage: Stage
    """Its parameters are on the meta device if they can be read in slices. All other tensors have their values"""
    readers: _Readers = field(default_factory=dict)

    def read(self, name: str, start: int, end: int) -> torch.Tensor:
        """A `ReadValues`. Raises ConfigError."""
        if name in self.readers:
            return self.readers[name](start, end)
        return self.stage.model.get_parameter(name).detach().reshape(-1)[start:end].cpu()


def open_initial_weights(
    run: RunConfig, blocks: tuple[int, int] | None = None, *, weights_from: str | None = None, readable: bool = True
) -> InitialWeights:
    """The blocks [first, end), or the whole model. Errors are those of `build_stage`.

    `weights_from`: the model's folder, or the one with the files that peers have sent. `readable`: False if the caller
    has other values for the trained parameters, which saves their download."""
    folder = None if is_received(weights_from) else weights_from
    initial = _open(run, blocks, folder, readable=readable)
    if folder is None:
        restore_buffers(initial.stage.model, run, weights_from)
    return initial


def is_sliceable(skeleton: CausalModel) -> bool:
    """Whether its checkpoints give the same model without the library's loader."""
    structure = structure_of(skeleton)
    # that loader makes all parameters trainable, which changes the fragments
    is_trained = all(one.requires_grad for one in skeleton.parameters())
    ties_only_lm_head = len(skeleton._tied_weights_keys or ()) <= 1  # the reader knows no other ties
    is_plain = is_trained and ties_only_lm_head and structure.keeps_loaded_weights
    return structure.has_stages and structure.is_causal and is_plain


def _open(run: RunConfig, blocks: tuple[int, int] | None, folder: str | None, *, readable: bool) -> InitialWeights:
    source = folder or run.model.source
    config = architecture(run)
    if source is not None and is_folder(source):
        match_folder(source, config)
    whole = skeleton_from_config(config)
    span = blocks or (0, find_blocks(whole.model)[1])
    readers: _Readers | None = None
    if is_sliceable(whole.model) and source is not None:
        revision = None if folder else run.model.revision
        readers = _open_checkpoint(whole, blocks, source, revision, new_rows=run.model.new_rows, readable=readable)
    elif is_sliceable(whole.model) and whole.model.num_parameters() > SMALL_MODEL_VALUES:
        readers = _open_drawn(whole, run.seed)
    if readers is not None:
        if source is not None:  # some constructors ignore the meta device, and their values would pass for loaded ones
            drawn = {name: one.to("meta") for name, one in whole.model.named_parameters() if not one.is_meta}
            set_tensors(whole.model, drawn)
        part = _part_of(whole, blocks)
        unset = dict(part.named_buffers(remove_duplicate=False) if source else named_tensors(part))
        if not complete_tensors(whole, unset.keys() - readers.keys(), run.seed):
            return InitialWeights(Stage(whole.model, *span).train(), readers)
    if blocks is not None:
        return InitialWeights(build_stage(run, blocks, weights_from=folder))
    return InitialWeights(Stage(build_model(run, weights_from=folder), *span))


def _open_drawn(whole: Skeleton, seed: int) -> _Readers | None:
    drawn = drawn_tensors(whole.model, seed)
    if whole.tied is not None:
        lm_head, embedding = whole.tied
        if embedding not in drawn:
            return None
        drawn[lm_head] = drawn[embedding]
    return {name: tensor.read for name, tensor in drawn.items()} or None


def _open_checkpoint(
    whole: Skeleton, blocks: tuple[int, int] | None, source: str, revision: str | None, *, new_rows: int, readable: bool
) -> _Readers | None:
    """Open the checkpoint that has the initial weights, and set the persistent buffers."""
    part = _part_of(whole, blocks)
    names = [name for name, _ in part.named_parameters() if readable]
    buffers = persistent_buffers(part)
    if not names and not buffers:
        return {}
    if readable and blocks is None:
        download_weights(source, revision=revision)
    try:
        checkpoint = SafetensorsCheckpoint(source, revision=revision, new_rows=new_rows)
    except ConfigError:  # the library may know the format, and otherwise reports the problem
        return None
    located, missing = locate_tensors(checkpoint, whole.model, names, tied=whole.tied)
    if missing:
        read_tensors(checkpoint, whole.model, missing, tied=whole.tied)  # raises unless the library may draw them
        return None
    skeleton = copy.deepcopy(whole.model)  # the caller cuts and fills the original
    set_tensors(whole.model, read_tensors(checkpoint, skeleton, buffers))

    @functools.lru_cache(1)
    def convert(name: str) -> torch.Tensor:
        return read_tensors(checkpoint, skeleton, [name], tied=whole.tied)[name].reshape(-1)

    def read_converted(name: str, start: int, end: int) -> torch.Tensor:
        values = convert(name)
        if end == len(values):
            convert.cache_clear()
        return values[start:end].to(torch.float32, copy=True)

    return {name: located[name].read if name in located else functools.partial(read_converted, name) for name in names}


def _part_of(whole: Skeleton, blocks: tuple[int, int] | None) -> CausalModel:
    return whole.model if blocks is None else Stage(copy.deepcopy(whole.model), *blocks).model
