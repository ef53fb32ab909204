"""Models without weights: all modules and names, on the meta device, where a tensor has a shape and takes no memory.

A peer that holds a part of a model allocates memory for that part only, and removes the rest
(`swarm/model/stage_builder.py`). The head is untied, so names, shapes and fragments are those of the real model.
"""

from typing import Any, NamedTuple

import torch
from transformers import AutoModelForCausalLM, PreTrainedConfig, PreTrainedModel

from swarm.config import RunConfig
from swarm.model.architecture import INVALID, architecture, invalid_config_error
from swarm.model.lora import adapt
from swarm.model.support.preparation import ready_to_train
from swarm.model.support.trial import with_structure
from swarm.model.tensors import untie
from swarm.model.wrappers import lacks_causal_class, language_config

_auto: Any = AutoModelForCausalLM  # its methods have no types


class Skeleton(NamedTuple):
    model: PreTrainedModel
    tied: tuple[str, str] | None
    """The weight names of the LM head and the embedding if the architecture ties them. They then have the same initial
    values, and a checkpoint may store either."""


def build_skeleton(run: RunConfig) -> PreTrainedModel:
    """The run's model on the meta device, in train mode, its head untied, adapters included. Raises the
    ConfigErrors of `architecture` and `adapt`."""
    model = skeleton_from_config(architecture(run)).model
    if run.model.lora is not None:
        adapt(model, run.model.lora, run.seed)
    return model


def skeleton_from_config(config: PreTrainedConfig) -> Skeleton:
    """A model of this architecture on the meta device. Raises ConfigError for impossible sizes."""
    if lacks_causal_class(config):
        config = language_config(config)
    try:
        with torch.device("meta"):
            model: PreTrainedModel = _auto.from_config(config, dtype=torch.float32, trust_remote_code=False)
    except INVALID as error:
        raise invalid_config_error(error) from None
    ready_to_train(with_structure(model))
    return Skeleton(model, untie(model))
