"""Checks that a folder holds one complete model. Every command that opens a folder does this first."""

import contextlib
import pickle
import re
from collections.abc import Sequence
from pathlib import Path

import torch
from safetensors import SafetensorError
from transformers.modeling_utils import load_state_dict

from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.errors import ConfigError
from swarm.model.architecture import architecture, from_values, read_config, weights_mismatch_error
from swarm.model.skeleton import skeleton_from_config
from swarm.model.weights.quantized_weights import DECODED_METHODS, quantization_method
from swarm.model.weights.safetensors_reader import SafetensorsCheckpoint, locate_tensors
from swarm.model.weights.weight_files import GET_AGAIN, ONE, checked_header, plain_name, weight_sets

COMPARED_VALUES = 2**14
"""The number of values that are compared in each tensor. Training changes nearly every value of a tensor that it
changes at all"""
_ADAPTER_TENSOR = re.compile(r"\.lora_(embedding_)?[ABab]\b")


def check_folder(folder: Path) -> None:
    """Raise ConfigError if a file is damaged, if the weights do not fit the folder's config, or if the folder has
    further weights that loading it would leave out. Reads only headers, unless there are two sets of weights."""
    sets = weight_sets(folder)
    if not sets:
        is_gguf = any(folder.glob("*.gguf"))
        raise ConfigError(
            f"cannot load the model in {folder}",
            why=f"it has no {ONE} and no shards of it" + (", and swarm does not read GGUF" if is_gguf else ""),
            do="get the model in safetensors" if is_gguf else GET_AGAIN,
        )
    files, *others = sets
    if files[0].suffix != ".safetensors":  # transformers reads and checks those
        return
    shapes = {name: entry.shape for file in files for name, entry in checked_header(file).tensors.items()}
    if adapter := next(filter(_ADAPTER_TENSOR.search, shapes), None):
        raise ConfigError(
            f"the weights in {folder} contain an adapter that is not merged",
            why=f"they have tensors such as {adapter}",
            do="save the result of PEFT's merge_and_unload(), or the adapter alone with its save_pretrained()",
        )
    for other in others:
        if _are_different(files, other):
            raise ConfigError(
                f"{folder} has two different sets of weights",
                why=f"{files[0].name} has other values than {other[0].name}",
                do="move the files of the one that you do not mean out of the folder",
            )
    if quantization_method(from_values(read_config(folder))) in (None, *DECODED_METHODS):
        _check_tensors(folder, shapes)


def _check_tensors(folder: Path, shapes: dict[str, tuple[int, ...]]) -> None:
    run = RunConfig("folder", ModelConfig(source=str(folder)), data=DataConfig(stdlib=True))
    model, tied = skeleton_from_config(architecture(run))
    if len(model._tied_weights_keys or ()) > 1:  # only transformers knows which of these may be left out
        return
    checkpoint = SafetensorsCheckpoint(str(folder))
    parameters = dict(model.named_parameters())
    parts = checkpoint.parts(model)
    may_miss = model._keys_to_ignore_on_load_missing or ()
    _, missing = locate_tensors(checkpoint, model, parameters, tied=tied)
    wrong = [name for name in missing if not any(re.search(pattern, name) for pattern in may_miss)]
    plain = {name: part.keys[0][0] for name, part in parts.items() if part.converter is None and name in parameters}
    wrong += [name for name, key in plain.items() if shapes.get(key) not in (None, parameters[name].shape)]
    if wrong:
        raise weights_mismatch_error(str(folder), wrong, checkpoint.unused(model))


def _are_different(files: Sequence[Path], others: Sequence[Path]) -> bool:
    """False also if `others` cannot be read, as when only the safetensors of a repository were pulled."""
    with contextlib.suppress(OSError, ValueError, RuntimeError, EOFError, SafetensorError, pickle.UnpicklingError):
        ours, theirs = (
            {plain_name(name): tensor for file in group for name, tensor in load_state_dict(file).items()}
            for group in (files, others)
        )
        return not all(is_same_weight(ours[name], theirs[name]) for name in ours.keys() & theirs.keys())
    return False


def is_same_weight(one: torch.Tensor, other: torch.Tensor) -> bool:
    """Whether one tensor is the other, possibly saved in another floating-point type."""
    if one.shape != other.shape:
        return False
    one = one.flatten()[:COMPARED_VALUES]
    other = other.flatten()[:COMPARED_VALUES]
    return torch.equal(one, other.to(one.dtype)) or torch.equal(one.to(other.dtype), other)
