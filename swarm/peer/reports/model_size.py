"""The size of a run's model, for invitations and monitors. A peer stores it, since counting needs transformers."""

import contextlib

from swarm.config import RunConfig
from swarm.config.describe import model_name
from swarm.config.local_paths import without_folders
from swarm.errors import SwarmError
from swarm.home.run_store import RunStore
from swarm.units import format_count, printable
lazy from swarm.model.architecture import architecture
lazy from swarm.model.skeleton import skeleton_from_config


def describe_model(run: RunConfig, parameters: int) -> str:
    """Describe the model for other people, as in `llama, 124M parameters`."""
    name = printable(model_name(without_folders(run)))
    return f"{name}, {format_count(parameters)} parameters" if parameters else name


def stored_parameters(store: RunStore) -> int:
    """The stored number of the model's parameters, or 0 if it is unknown."""
    return store.parameters.read(int) or 0


def store_parameters(run: RunConfig, store: RunStore) -> None:
    if stored_parameters(store):
        return
    with contextlib.suppress(SwarmError):  # the next start tries again
        model, tied = skeleton_from_config(architecture(run))
        sizes = {name: tensor.numel() for name, tensor in model.named_parameters()}
        if tied and run.model.lora is not None:  # only training all weights unties the head
            del sizes[tied[0]]
        store.parameters.write(str(sum(sizes.values())))
