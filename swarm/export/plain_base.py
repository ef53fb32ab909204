"""The plain weights of a run with adapters, built a fragment at a time, and its frozen base as a model's folder."""

import itertools
from collections.abc import Callable, Iterator
from pathlib import Path

import torch

from swarm.config import RunConfig
from swarm.data.text.tokenizer import trained_tokenizer
from swarm.export.disk_space import check_disk_space
from swarm.export.hf_folder import export
from swarm.export.plain_weights import PlainWeights
from swarm.model.architecture import architecture
from swarm.model.base.tables import have_equal_values, table_names
from swarm.model.fragments import block_of_each, fragments_of
from swarm.model.lora import merged_tensor
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import build_skeleton, skeleton_from_config
from swarm.model.support.extras import open_extras
from swarm.model.tensors import named_tensors
from swarm.train.held_model import build_held_model


def merged_weights(run: RunConfig, build: Callable[[int], CausalModel]) -> PlainWeights:
    """The weights with the adapters merged in. `build` returns a model that has the fragment with this index."""
    skeleton = skeleton_from_config(architecture(run)).model
    last = run.fragments - 1
    fragments = fragments_of(run, build_skeleton(run))
    # the headers of the files depend on whether the head is tied, so both ends are read first
    ends = {index: build(index) for index in sorted({0, last})}
    names = table_names(skeleton) if skeleton._tied_weights_keys else None
    is_tied = names is not None and all(  # merging trained rows copies a table, so the frozen ones are compared first
        have_equal_values(read(ends[0], names[0]), read(ends[last], names[1]))
        for read in (torch.nn.Module.get_parameter, merged_tensor)
    )

    block_of = block_of_each(skeleton)
    stored = skeleton.state_dict()

    def of_fragment(index: int) -> Iterator[tuple[str, torch.Tensor]]:
        model = ends.pop(index) if index in ends else build(index)
        blocks = range(*fragments[index].blocks)
        held = dict(named_tensors(model))  # buffers outside of the blocks belong to no fragment in particular
        for name in stored:
            if block_of[name] in blocks if name in block_of else name in held:
                yield name, merged_tensor(model, name)

    order = [*ends, *range(1, last)]
    return PlainWeights(skeleton, itertools.chain.from_iterable(map(of_fragment, order)), is_tied)


def write_plain_base(run: RunConfig, objects: Path, folder: Path) -> None:
    """Write the base that is among a run's `objects` to `folder`, for programs that load a model. Raises SwarmError."""
    assert run.model.lora is not None
    base = str(objects)
    weights = merged_weights(run, lambda index: build_held_model(run, part=(index, index + 1), weights_from=base).model)
    dtype = torch.bfloat16 if run.model.lora.base == "bf16" else torch.float32  # so that nothing is rounded
    check_disk_space((folder, weights.num_parameters * dtype.itemsize))
    tokenizer = trained_tokenizer(run, base=base)
    extras = open_extras(run, base)
    export(weights, tokenizer, folder, dtype=dtype, extras=extras, is_private=True)
