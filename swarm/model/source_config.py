"""Combines `model.config` with the config of the weights in `model.source`, for a folder and a hub id alike."""

import copy
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from huggingface_hub import hf_hub_download

from swarm.config import ModelConfig
from swarm.config.describe import flattened, format_setting
from swarm.errors import ConfigError, SwarmError
from swarm.host.hub.gated_models import local_copy_or
from swarm.model.architecture import from_values, hub_error, is_folder, read_config
from swarm.model.skeleton import skeleton_from_config

_ROTARY_SIZES = ("rope_theta", "partial_rotary_factor")


def source_values(model: ModelConfig) -> dict[str, Any]:
    """The config.json of `model.source`. Raises SwarmError."""
    source = local_copy_or(str(model.source))
    if is_folder(source):
        return read_config(Path(source).expanduser())
    try:
        return read_config(Path(hf_hub_download(source, "config.json", revision=model.revision)).parent)
    except (OSError, ValueError) as error:
        raise hub_error(source, error) from None


def text_part(values: dict[str, Any]) -> dict[str, Any]:
    """The part of a config that describes the language model."""
    return values.get("text_config") or values


def with_merged_config(model: ModelConfig, original: dict[str, Any]) -> ModelConfig:
    """Apply `model.config` to the `original` one. A larger vocabulary becomes `new_rows`. Raises ConfigError if the
    weights would not fit otherwise."""
    assert model.config is not None
    if model.config["model_type"] != original["model_type"]:
        raise _conflict(model, f"it describes a {model.config['model_type']} model, not {original['model_type']}")
    values = _merge(original, model.config)
    rows = _vocabulary(original)
    added = max(0, _vocabulary(values) - rows)
    if added:
        text_part(values)["vocab_size"] = rows
    if different := _shapes(original).items() ^ _shapes(values).items():
        raise _conflict(model, f"it adds, removes or reshapes {min(different)[0]}")
    return replace(model, config=values, new_rows=model.new_rows + added)


def with_file_config(model: ModelConfig) -> ModelConfig:
    """Merge the model's own config into that of a run file, unless its source is out of reach."""
    if model.source is None or model.config is None:
        return model
    try:
        original = source_values(model)
    except SwarmError:  # a complete config needs no hub, and loading the weights reports a wrong source
        return model
    return with_merged_config(model, original)


def changed_keys(model: ModelConfig) -> list[str]:
    """How the merged `model.config` differs from that of the source, such as `hidden_act silu -> gelu`."""
    original = dict(flattened(from_values(source_values(model)).to_dict()))
    merged = dict(flattened(from_values(model.config or {}).to_dict()))
    changed = [key for key in merged if merged[key] != original.get(key)]
    return [f"{key} {format_setting(original.get(key))} -> {format_setting(merged[key])}" for key in changed]


def _merge(original: dict[str, Any], given: dict[str, Any]) -> dict[str, Any]:
    changes = {key: value for key, value in given.items() if key not in original or value != original[key]}
    changes.pop("tie_word_embeddings", None)  # it says which tensors the source's files have
    values = copy.deepcopy(original | changes)
    if isinstance(changes.get("text_config"), dict):
        values["text_config"] = _merge(original.get("text_config", {}), changes["text_config"])
    # Rotary settings have two spellings, and the source's must not hide a change in the other.
    rotary = original.get("rope_parameters") or original.get("rope_scaling") or {}
    if scaling := changes.get("rope_parameters") or changes.get("rope_scaling"):
        if not isinstance(scaling, dict):
            raise ConfigError("rotary scaling must be a mapping", do="write it as {rope_type: linear, factor: 4.0}")
        rotary = {key: rotary[key] for key in _ROTARY_SIZES if key in rotary} | scaling
    sizes = {key: changes[key] for key in _ROTARY_SIZES if key in changes}
    if scaling or (rotary and sizes):
        values.pop("rope_scaling", None)
        values["rope_parameters"] = rotary | sizes
    return values


def _vocabulary(values: dict[str, Any]) -> int:
    return int(from_values(values).get_text_config().vocab_size)


def _shapes(values: dict[str, Any]) -> dict[str, torch.Size]:
    model = skeleton_from_config(from_values(values)).model
    return {name: tensor.shape for name, tensor in model.state_dict().items()}


def _conflict(model: ModelConfig, why: str) -> ConfigError:
    return ConfigError(
        f"model.config does not fit the weights of {model.source}",
        why=why,
        do="change only keys that keep the shapes of the weights, or add --from-scratch",
    )
