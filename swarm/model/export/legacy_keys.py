"""Adds the keys of transformers 4 to a config.json.

transformers 5 keeps all rotary settings in `rope_parameters`. Version 4, Ollama's import and mlx-lm do not read that
key, and fall back to their defaults without an error. Some families have also renamed their layers, or list sizes
for each layer, which llama.cpp's converter and vLLM do not read either.
"""

from __future__ import annotations

import copy
from typing import Any

from swarm.errors import ConfigError
from swarm.model.architecture import from_values

_NEOX_NAMES = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_COUNT_EXPERTS_BY_OTHER_NAME = ("qwen3_moe", "qwen3_vl_moe_text")
_GRANITE_LAYERS = {"linear_attention": "mamba", "full_attention": "attention"}
_GLOBAL_LAYER_KEYS = {"head_dim": "global_head_dim", "num_key_value_heads": "num_global_key_value_heads"}
_NO_TIME_STEP_LIMIT = [0.0, {"__float__": "Infinity"}]
"""The default of Mamba 2 layers, in a spelling that version 4 cannot read"""
_OWN_KEYS = ("rope_theta", "partial_rotary_factor")
"""In version 4 these are keys of the config itself, and all other rotary settings are in `rope_scaling`"""


def with_legacy_keys(values: dict[str, Any]) -> dict[str, Any]:
    """`values` with the older keys beside the current ones."""
    found = values | _layer_keys(values)
    if found.get("time_step_limit") == _NO_TIME_STEP_LIMIT:
        del found["time_step_limit"]
    if "dtype" in values:
        found["torch_dtype"] = values["dtype"]
    if "num_local_experts" in values and values.get("model_type") in _COUNT_EXPERTS_BY_OTHER_NAME:
        found["num_experts"] = values["num_local_experts"]
    if isinstance(values.get("text_config"), dict):
        found["text_config"] = with_legacy_keys(values["text_config"])
    if not isinstance(values.get("rope_parameters"), dict):
        return found
    extended = found | _rotary_keys(values["rope_parameters"], values.get("model_type", ""))
    # a family that version 4 does not have may give the older keys another meaning
    return extended if _rope_as_read(extended) == _rope_as_read(found) else found


def _layer_keys(values: dict[str, Any]) -> dict[str, Any]:
    family = values.get("model_type", "")
    if family == "granitemoehybrid":
        return {"layer_types": [_GRANITE_LAYERS.get(kind, kind) for kind in values["layer_types"]]}
    if family == "nemotron_h":
        config = from_values(copy.deepcopy(values))
        return {key: getattr(config, key) for key in ("hybrid_override_pattern", "num_hidden_layers")}
    if family.startswith("gemma4") and "layer_types" in values:
        last = from_values(copy.deepcopy(values)).per_layer_config[-1]  # always a global layer
        return {older: getattr(last, key) for key, older in _GLOBAL_LAYER_KEYS.items()}
    return {}


def _rotary_keys(rope: dict[str, Any], family: str) -> dict[str, Any]:
    keys = {}
    if "full_attention" in rope:  # settings for each type of layer, as in Gemma 3
        if "rope_theta" in (local := rope.get("sliding_attention") or {}):
            keys["rope_local_base_freq"] = local["rope_theta"]
        rope = rope["full_attention"] or {}
    names = _NEOX_NAMES if family.startswith("gpt_neox") else {}
    keys |= {names.get(key, key): rope[key] for key in _OWN_KEYS if key in rope}
    if family == "phi3" and "long_factor" in rope:  # version 4 refuses any further key here
        keys["rope_scaling"] = {"type": "longrope", **{key: rope[key] for key in ("short_factor", "long_factor")}}
    elif rope.get("rope_type", "default") != "default":
        keys["rope_scaling"] = {key: value for key, value in rope.items() if key not in _OWN_KEYS}
    return keys


def _rope_as_read(values: dict[str, Any]) -> object:
    try:
        rope = getattr(from_values(copy.deepcopy(values)), "rope_parameters", None) or {}
    except ConfigError:
        return None
    return {key: value for key, value in rope.items() if key != "type"}  # the older name of rope_type
