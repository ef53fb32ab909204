"""The weights that an export writes, and their dtype.

Trained weights are read in slices, and adapters are merged into their base a fragment at a time, so an export needs far
less memory than the whole model.
"""

import itertools
from collections.abc import Iterator
from pathlib import Path

import torch

from swarm.inference.global_weights import GlobalWeights
from swarm.model.architecture import architecture, from_values, read_config
from swarm.model.base.tables import have_equal_values, table_names
from swarm.model.export.plain_weights import PlainWeights
from swarm.model.fragments import block_of_each
from swarm.model.lora import merged_tensor
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import skeleton_from_config
from swarm.model.tensors import named_tensors
from swarm.store.inputs import is_received
from swarm.train.holding.held_model import load_states
from swarm.train.holding.state_weights import state_reader

MAX_EXACT_PARAMETERS = 1_000_000_000
"""the largest model that is exported in fp32 by default, where it takes 4 GB"""


def plain_weights(found: GlobalWeights, *, with_adapters: bool = True) -> PlainWeights:
    """The weights of a run. Without adapters they are those of its base, as it is in training. Raises ConfigError, also
    while the tensors are read, if the frozen base is not the run's."""
    run = found.run
    if run.model.lora is None:
        return PlainWeights.in_slices(found.held.model, state_reader(found.held.layouts, found.states))

    def build(index: int) -> CausalModel:
        held = found.held if found.is_loaded else found.initial_part((index, index + 1))
        load_states(held, [found.states[index] if with_adapters else held.states[index]])
        return held.model

    skeleton, last = skeleton_from_config(architecture(run)).model, run.fragments - 1
    # the headers of the files depend on whether the head is tied, so both ends are read first
    ends = {index: build(index) for index in sorted({0, last})}
    names = table_names(skeleton) if skeleton._tied_weights_keys else None
    is_tied = names is not None and all(  # merging trained rows copies a table, so the frozen ones are compared first
        have_equal_values(read(ends[0], names[0]), read(ends[last], names[1]))
        for read in (torch.nn.Module.get_parameter, merged_tensor)
    )

    block_of, stored = block_of_each(skeleton), skeleton.state_dict()

    def of_fragment(index: int) -> Iterator[tuple[str, torch.Tensor]]:
        model, blocks = ends.pop(index) if index in ends else build(index), range(*found.held.fragments[index].blocks)
        held = dict(named_tensors(model))  # buffers outside of the blocks belong to no fragment in particular
        for name in stored:
            if block_of[name] in blocks if name in block_of else name in held:
                yield name, merged_tensor(model, name)

    order = [*ends, *range(1, last)]
    return PlainWeights(skeleton, itertools.chain.from_iterable(map(of_fragment, order)), is_tied)


def default_dtype(found: GlobalWeights, num_parameters: int) -> torch.dtype:
    """The dtype of an export. Training changes many weights by less than the resolution of bfloat16, so rounding
    changes some answers. It is accepted only where it saves gigabytes."""
    return torch.float32 if num_parameters <= MAX_EXACT_PARAMETERS else original_dtype(found)


def original_dtype(found: GlobalWeights) -> torch.dtype:
    """The type of the model that the run started from; fp32 for one that started from random weights."""
    dtype = architecture(found.run).dtype
    if dtype is None and found.base is not None and not is_received(found.base):
        # the stored config of a run from a folder may not say it
        dtype = from_values(read_config(Path(found.base).expanduser())).dtype
    return dtype if dtype in (torch.bfloat16, torch.float16) else torch.float32
