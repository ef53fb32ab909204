"""Multimodal checkpoints, which wrap a language model together with towers for pictures or sound.

A run trains the language model alone, and its export puts it back into the wrapper (`support/extras.py`). A tensor then
has three names: in the language model, in the wrapper, and in the files. Gemma 3 has `model.norm.weight`,
`model.language_model.norm.weight` and `language_model.model.norm.weight`.
"""

import copy
import functools
import json
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from transformers import (
    MODEL_FOR_CAUSAL_LM_MAPPING,
    MODEL_FOR_MULTIMODAL_LM_MAPPING,
    AutoConfig,
    AutoModelForMultimodalLM,
    PreTrainedConfig,
    PreTrainedModel,
)
from transformers.conversion_mapping import get_model_conversion_mapping
from transformers.core_model_loading import WeightRenaming, dot_natural_key, rename_source_key

from swarm.errors import ConfigError, one_line


def is_multimodal(config: PreTrainedConfig) -> bool:
    return config.get_text_config() is not config


def is_wrapper(config: PreTrainedConfig) -> bool:
    """Whether the config contains a causal language model that `AutoModelForCausalLM` does not build alone. For a few
    families, such as Qwen3.5, it does."""
    text = config.get_text_config()
    if text is config or config.is_encoder_decoder or type(config) not in MODEL_FOR_MULTIMODAL_LM_MAPPING:
        return False
    if lacks_causal_class(text):
        return False
    if lacks_causal_class(config):
        return True
    return MODEL_FOR_CAUSAL_LM_MAPPING[type(config)] is MODEL_FOR_MULTIMODAL_LM_MAPPING[type(config)]


def lacks_causal_class(config: PreTrainedConfig) -> bool:
    """Whether `AutoModelForCausalLM` refuses the checkpoint, as it does those of `mistral3`."""
    return type(config) not in MODEL_FOR_CAUSAL_LM_MAPPING


def language_config(wrapper: PreTrainedConfig) -> PreTrainedConfig:
    """The config of the language model, with the settings that checkpoints state only for the wrapper."""
    text = copy.deepcopy(wrapper.get_text_config())
    text.dtype = wrapper.dtype or text.dtype
    text.tie_word_embeddings = any(getattr(part, "tie_word_embeddings", False) for part in (wrapper, text))
    return text


def wrapper_skeleton(config: PreTrainedConfig) -> PreTrainedModel:
    """The multimodal model on the meta device. It is cached, so do not change it. Raises ConfigError."""
    return _build_wrapper(config.to_json_string(use_diff=False))


@functools.lru_cache(1)
def _build_wrapper(config_json: str) -> PreTrainedModel:
    config = AutoConfig.for_model(**PreTrainedConfig._decode_special_floats(json.loads(config_json)))
    auto: Any = AutoModelForMultimodalLM
    try:
        with torch.device("meta"):
            model: PreTrainedModel = auto.from_config(config, dtype=torch.float32, trust_remote_code=False)
    except Exception as error:  # the towers raise errors of any type, and some need further libraries
        raise ConfigError(
            f"cannot build the towers of this {config.model_type} model",
            why=one_line(error),
            do="check its config.json, or save its language model alone and start from that folder",
        ) from None
    return model


def module_prefixes(language_model: PreTrainedModel, wrapper: PreTrainedModel) -> dict[str, str]:
    """The decoder and the LM head of the language model -> their names in the wrapper. Raises ConfigError."""

    def ends(model: Any) -> tuple[str, str]:
        names = {module: name for name, module in model.named_modules()}
        if not {model.get_input_embeddings(), model.get_output_embeddings()} <= names.keys():
            raise ConfigError(
                f"cannot find the language model of this {wrapper.config.model_type} model",
                why="it has no embedding or no LM head",
                do="choose a family from docs/reference/model-families.md",
            )
        return names[model.get_input_embeddings()].rpartition(".")[0], names[model.get_output_embeddings()]

    return dict(zip(ends(language_model), ends(wrapper), strict=True))


def renamed(name: str, prefixes: Mapping[str, str]) -> str:
    return next((new + name[len(old) :] for old, new in prefixes.items() if f"{name}.".startswith(f"{old}.")), name)


def unwrapped_names(keys: Iterable[str], config: PreTrainedConfig, language_model: PreTrainedModel) -> dict[str, str]:
    """Name in a wrapper's files -> name in the files of the language model alone. The towers are left out."""
    wrapper = wrapper_skeleton(config)
    prefixes = {outer: inner for inner, outer in module_prefixes(language_model, wrapper).items()}
    renamings = [entry for entry in get_model_conversion_mapping(wrapper) if isinstance(entry, WeightRenaming)]
    tensors = wrapper.state_dict()
    starts = tuple(f"{prefix}." for prefix in prefixes)
    found = {}
    for key in sorted(keys, key=dot_natural_key):
        name = key if key in tensors else rename_source_key(key, renamings, [], wrapper.base_model_prefix, tensors)[0]
        if name.startswith(starts):
            found[key] = renamed(name, prefixes)
    return found
