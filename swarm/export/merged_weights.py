"""The weights that an export writes, and their dtype.

Trained weights are read in slices, and adapters are merged into their base a fragment at a time, so an export needs far
less memory than the whole model.
"""

from pathlib import Path

import torch

from swarm.export.plain_base import merged_weights
from swarm.export.plain_weights import PlainWeights
from swarm.inference.global_weights import GlobalWeights
from swarm.model.architecture import architecture, from_values, read_config
from swarm.model.model_builder import CausalModel
from swarm.store.inputs import is_received
from swarm.train.held_model import load_states
from swarm.train.state_weights import state_reader

MAX_EXACT_PARAMETERS = 1_000_000_000
"""The largest model that is exported in fp32 by default, where it takes 4 GB"""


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

    return merged_weights(run, build)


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
