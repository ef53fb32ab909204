"""Adds the keys of transformers 4 to a config.json.

transformers 5 keeps all rotary settings in `rope_parameters`. Version 4, Ollama's import and mlx-lm do not read that
key, and fall back to their defaults without an error.
"""

from __future__ import annotations

import copy
from typing import Any

from swarm.errors import ConfigError
from swarm.model.architecture import from_values

_NEOX_NAMES = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_COUNT_EXPERTS_BY_OTHER_NAME = ("qwen3_moe", "qwen3_vl_moe_text")
_OWN_KEYS = ("rope_theta", "partial_rotary_factor")
"""In version 4 these are keys of the config itself, and all other rotary settings are in `rope_scaling`"""


def with_legacy_keys(values: dict[str, Any]) -> dict[str, Any]:
    """`values` with the older keys beside the current ones."""
    found = dict(values)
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
