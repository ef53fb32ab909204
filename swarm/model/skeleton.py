"""Models without weights: all modules and names, on the meta device, where a tensor has a shape and takes no memory.

A peer that holds a part of a model allocates memory for that part only, and removes the rest
(`swarm/model/stage_builder.py`). The head is untied, so names, shapes and fragments are those of the real model.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from typing import Any, NamedTuple

import torch
from torch import nn
from transformers import AutoModelForCausalLM, PreTrainedConfig, PreTrainedModel

from swarm.config import RunConfig
from swarm.model.architecture import INVALID, architecture, invalid_config_error
from swarm.model.compute.gelu import use_fast_gelu
from swarm.model.compute.rms_norm import use_fast_rms_norm
from swarm.model.lora import adapt
from swarm.model.support.balancing import record_routers
from swarm.model.support.unpacking import unpack_when_needed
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
    ready_to_train(model)
    return Skeleton(model, untie(model))


def ready_to_train(model: PreTrainedModel) -> None:
    """Set fp32, train mode, no cache, the faster GELU, and what the family needs for packed rows and balanced
    experts."""
    use_fast_gelu(model)
    use_fast_rms_norm(model)
    unpack_when_needed(model)
    record_routers(model)
    nn.Module.to(model, dtype=torch.float32)
    model.config.use_cache = False  # a cache of keys and values is memory that training never reads
    model.train()


def untie(model: PreTrainedModel) -> tuple[str, str] | None:
    """Give the LM head its own copy of the weights that it shares with the embedding.

    Returns the names of the weights of the head and the embedding if they were one tensor.
    """
    lm_head: Any = model.get_output_embeddings()  # type: ignore[no-untyped-call]
    if lm_head is None:
        return None
    embedding: Any = model.get_input_embeddings()
    tied = lm_head.weight is embedding.weight
    if tied:
        lm_head.weight = nn.Parameter(lm_head.weight.detach().clone())
    # set both, or save_pretrained and generate would tie the weights again
    model.config.tie_word_embeddings = False
    model.all_tied_weights_keys = {}
    names = {module: name for name, module in model.named_modules()}
    return (f"{names[lm_head]}.weight", f"{names[embedding]}.weight") if tied else None


def has_equal_lm_head(model: PreTrainedModel) -> bool:
    """Whether the LM head has the values of the embedding, and the family can have one tensor for both."""
    lm_head: Any = model.get_output_embeddings()  # type: ignore[no-untyped-call]
    embedding: Any = model.get_input_embeddings()
    return lm_head is not None and bool(model._tied_weights_keys) and torch.equal(lm_head.weight, embedding.weight)


def named_tensors(model: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """(name, parameter or buffer), by each of its names where a tensor has several."""
    yield from model.named_parameters(remove_duplicate=False)
    yield from model.named_buffers(remove_duplicate=False)


def set_tensors(model: nn.Module, values: Mapping[str, torch.Tensor]) -> None:
    """Replace these parameters and buffers, which are on the meta device, by tensors with values. `init_weights` does
    not change them later. A tensor with several names stays one, and is trained or not as before.

    Raises KeyError for a name that the model does not have.
    """
    old = dict(named_tensors(model))
    new = {old[name]: _like(old[name], found) for name, found in values.items()}
    for tensor in new.values():
        tensor._is_hf_initialized = True  # type: ignore[attr-defined]
    _replace(model, new)


def share_tensors(model: nn.Module, values: Mapping[str, torch.Tensor]) -> None:
    """Use these parameters and buffers in the model in place of its own. They are shared, not
    copied, so training changes them in both models. Names that the model does not have are ignored."""
    _replace(model, {old: values[name] for name, old in named_tensors(model) if name in values})


def allocate(model: nn.Module, names: Collection[str] | None = None) -> list[str]:
    """Allocate memory on the CPU for the tensors of these names (default: all) that are on the meta device.

    Returns their names. They are filled with NaN, so that one that is never set can be detected."""
    found = [(name, old) for name, old in named_tensors(model) if old.is_meta and (names is None or name in names)]
    made: dict[torch.Tensor, torch.Tensor] = {}
    for _, old in found:
        if old not in made:
            made[old] = _like(old, torch.full_like(old, torch.nan if old.is_floating_point() else 0, device="cpu"))
    _replace(model, made)
    return [name for name, _ in found]


def never_set(model: nn.Module, names: Collection[str]) -> list[str]:
    """The names whose tensors still have a NaN from `allocate`."""
    found = ((name, tensor) for name, tensor in named_tensors(model) if name in names and tensor.is_floating_point())
    return [name for name, tensor in found if bool(torch.isnan(tensor.detach().sum()))]


def _like(old: torch.Tensor, values: torch.Tensor) -> torch.Tensor:
    return nn.Parameter(values, old.requires_grad) if isinstance(old, nn.Parameter) else values


def _replace(model: nn.Module, new_for_old: dict[torch.Tensor, torch.Tensor]) -> None:
    for module in model.modules():
        for table in (module._parameters, module._buffers):
            for key, tensor in table.items():
                if tensor is not None and tensor in new_for_old:
                    table[key] = new_for_old[tensor]  # type: ignore[assignment]
