"""Names, replaces and allocates the parameters and buffers of a model, which may be on the meta device."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel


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
