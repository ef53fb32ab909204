"""Adjusts the settings files of an export for inference, in any program that reads Hugging Face folders.

Training disables the cache, and transformers writes keys for its newest version. Older versions, vLLM and llama.cpp's
converter read the same files, so some keys are written under the names that all of them accept.
"""

import copy
import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config.local_paths import without_origins
from swarm.errors import ConfigError
from swarm.model.architecture import from_values, without_switches

TOKENIZER_FILE = "tokenizer_config.json"
GENERATION_FILE = "generation_config.json"
OF_THIS_MACHINE = ("backend", "is_local", "local_files_only", "name_or_path", "cache_dir")
"""Keys in which transformers records how it loaded a tokenizer, beside the paths of its files."""
_NEOX_NAMES = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_COUNT_EXPERTS_BY_OTHER_NAME = ("qwen3_moe", "qwen3_vl_moe_text")
_GRANITE_LAYERS = {"linear_attention": "mamba", "full_attention": "attention"}
_GLOBAL_LAYER_KEYS = {"head_dim": "global_head_dim", "num_key_value_heads": "num_global_key_value_heads"}
_NO_TIME_STEP_LIMIT = [0.0, {"__float__": "Infinity"}]
"""The default of Mamba 2 layers, in a spelling that version 4 cannot read"""
_OWN_KEYS = ("rope_theta", "partial_rotary_factor")
"""In version 4 these are keys of the config itself, and all other rotary settings are in `rope_scaling`"""


def for_use(folder: Path, tokenizer: PreTrainedTokenizerBase, generation: Mapping[str, Any]) -> None:
    """Rewrite the settings of the model and the tokenizer in `folder`.

    `generation`: the generation_config.json of the model that this one was trained from; empty if there is none."""
    eos = tokenizer.eos_token_id
    bos = eos if tokenizer.bos_token_id is None else tokenizer.bos_token_id
    for path in (folder / "config.json", folder / GENERATION_FILE):
        if not path.exists():
            continue
        values = without_origins(_read(path))
        for part in (values, values.get("text_config") or {}):
            part["use_cache"] = True
        # documents end with the tokenizer's end token; with the default of the model class (50256 for GPT-J, whatever
        # the vocabulary) generate() would never stop. A list is kept: chat models stop at several tokens
        for key, token in (("eos_token_id", eos), ("bos_token_id", bos)):
            if not isinstance(values.get(key), list):
                values[key] = token
        if path.name == GENERATION_FILE:
            values |= {
                key: value for key, value in without_switches(generation).items() if key not in values and key[0] != "_"
            }
            values["eos_token_id"] = stop_tokens(values["eos_token_id"], generation.get("eos_token_id"))
            if values.get("pad_token_id") is None:
                values["pad_token_id"] = eos  # otherwise generate() warns at each call that it uses it
        _write(path, values if path.name == GENERATION_FILE else with_legacy_keys(values))
    if (folder / TOKENIZER_FILE).exists():
        _write(folder / TOKENIZER_FILE, _tokenizer_settings(_read(folder / TOKENIZER_FILE), tokenizer))


def _tokenizer_settings(values: dict[str, Any], tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    values = {
        key: value
        for key, value in without_switches(values).items()
        if key not in OF_THIS_MACHINE and not key.endswith("_file")
    }
    if values.get("tokenizer_class") == "TokenizersBackend":  # transformers 4 knows the same class by this name only
        values["tokenizer_class"] = "PreTrainedTokenizerFast"
    if isinstance(values.get("extra_special_tokens"), list):
        values["additional_special_tokens"] = values.pop("extra_special_tokens")
    if isinstance(tokenizer.chat_template, str):  # Ollama's import does not read chat_template.jinja
        values["chat_template"] = tokenizer.chat_template
    elif tokenizer.chat_template:
        values["chat_template"] = [{"name": name, "template": one} for name, one in tokenizer.chat_template.items()]
    backend = getattr(tokenizer, "backend_tokenizer", None)
    if backend is not None and backend.post_processor is None:
        values["add_bos_token"] = False  # llama.cpp's default is to begin each text with a start token
    values["added_tokens_decoder"] = {  # llama.cpp's converter looks for chat markers here
        str(token): {
            "content": added.content,
            "lstrip": added.lstrip,
            "normalized": added.normalized,
            "rstrip": added.rstrip,
            "single_word": added.single_word,
            "special": added.special,
        }
        for token, added in sorted(tokenizer.added_tokens_decoder.items())
    }
    return values


def without_code(name: str, content: bytes) -> bytes:
    """A processor's file without its `auto_map`, since an export has no Python files."""
    has_map = name.endswith(".json") and b'"auto_map"' in content
    return json.dumps(without_switches(json.loads(content)), indent=2).encode() if has_map else content


def stop_tokens(*tokens: int | list[int] | None) -> int | list[int]:
    """The given stop tokens without duplicates."""
    found = list(
        dict.fromkeys(
            token for group in tokens if group is not None for token in (group if isinstance(group, list) else [group])
        )
    )
    return found[0] if len(found) == 1 else found


def _read(path: Path) -> dict[str, Any]:
    return dict(json.loads(path.read_text(encoding="utf-8")))


def _write(path: Path, values: Mapping[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, sort_keys=True, ensure_ascii=False) + "\n", encoding="utf-8")


def with_legacy_keys(values: dict[str, Any]) -> dict[str, Any]:
    """The `values` of a config.json, with the keys of transformers 4 beside the current ones.

    transformers 5 keeps all rotary settings in `rope_parameters`. Version 4, Ollama's import and mlx-lm do not read
    that key, and fall back to their defaults without an error. Some families have also renamed their layers, or list
    sizes for each layer, which llama.cpp's converter and vLLM do not read either."""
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
