"""Turns the config.json of a finished model into one that is fit for training from random weights."""

import copy
import dataclasses
import itertools
import math
import re
from collections.abc import Mapping
from typing import Any

from swarm.data.text.special_tokens import document_separator
from swarm.data.text.tokenizer import is_byte_tokenizer
from swarm.errors import ConfigError, did_you_mean
from swarm.model.architecture import from_values
from swarm.model.model_builder import NOISE
from swarm.model.skeleton import skeleton_from_config
from swarm.model.source_config import text_part
from swarm.model.support.balancing import COEFFICIENT_KEYS, is_balanced
from swarm.model.weights.new_rows import ROW_MULTIPLE

BALANCING_COEFFICIENT = 0.01
"""The coefficient of the Switch Transformer (https://arxiv.org/abs/2101.03961)"""
_DROPOUT = re.compile(r"dropout|pdrop|layerdrop")


def fit_for_pretraining(original: Mapping[str, Any], tokenizer: Any, chosen: Mapping[str, Any]) -> dict[str, Any]:
    """The config with the tokenizer's ids, an aligned vocabulary, balanced experts and no dropout.

    `chosen`: the user's values, which override all of that. Raises ConfigError."""
    values = {key: value for key, value in original.items() if key not in (*NOISE, "quantization_config")}
    values = with_config_values(values, chosen)
    config = from_values(copy.deepcopy(values)).get_text_config()
    ids = _token_ids(config, tokenizer)
    values |= {key: ids[key] for key in ids.keys() & values.keys()}  # a multimodal config has them twice
    values["tie_word_embeddings"] = False
    text = text_part(values)
    text |= ids
    text |= {key: 0.0 for key, rate in vars(config).items() if _DROPOUT.search(key) and type(rate) is float and rate}
    rows = max(len(tokenizer), config.vocab_size)
    # llama.cpp reads a model of bytes only if it has no spare rows.
    text["vocab_size"] = rows if is_byte_tokenizer(tokenizer) else ROW_MULTIPLE * math.ceil(rows / ROW_MULTIPLE)
    return with_config_values(_with_balancing(values, config), chosen)


def with_context(values: Mapping[str, Any], length: int, chosen: Mapping[str, Any]) -> dict[str, Any]:
    """The config with `length` positions, unless the user has `chosen` their number. Raises ConfigError."""
    config = from_values(copy.deepcopy(dict(values))).get_text_config()
    if getattr(config, "is_decoder", False):  # some relatives of BERT need more positions than tokens
        return dict(values)
    keys = [key for key in ("max_position_embeddings", "max_seq_len") if _stored_name(config, key) in vars(config)]
    return with_config_values(with_config_values(values, dict.fromkeys(keys, length)), chosen)


def with_config_values(original: Mapping[str, Any], chosen: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of the config in which the language model has the `chosen` values. Raises ConfigError for unknown keys."""
    values = copy.deepcopy(dict(original))
    config = from_values(copy.deepcopy(values)).get_text_config()
    text = text_part(values)
    known = {*config.to_dict(), *text}
    for key, value in chosen.items():
        name = _stored_name(config, key)
        if name not in known and name not in COEFFICIENT_KEYS:
            raise ConfigError(
                f"--set: the config of a {config.model_type} model has no key {key!r}",
                do=did_you_mean(key, sorted(known)) or "see its config.json. Write a nested value as KEY={a: 1, b: 2}",
            )
        if name == _stored_name(config, "num_hidden_layers") and isinstance(value, int) and value > 0:
            text |= {
                other: list(itertools.islice(itertools.cycle(kinds), value))
                for other, kinds in text.items()
                if "layer" in other and other not in chosen and _has_length(kinds, config.num_hidden_layers)
            }
        text |= {other: value for other in (name, *text) if _stored_name(config, other) == name}
    return values


def has_experts(config: Any) -> bool:
    keys = ("num_experts", "num_local_experts", "n_routed_experts", "moe_num_experts")
    return any(getattr(config, key, None) not in (None, 0, 1) for key in keys)


def balances_experts(values: Mapping[str, Any]) -> bool:
    """Whether training adds a balancing loss for this config."""
    try:
        return is_balanced(skeleton_from_config(from_values(copy.deepcopy(dict(values)))).model)
    except ConfigError:  # the routers of some families cannot be found
        return False


def _with_balancing(values: dict[str, Any], config: Any) -> dict[str, Any]:
    """Families that balance by a bias of their routers also get the loss, since transformers never moves that bias."""
    if not has_experts(config):
        return values
    key = next((key for key in COEFFICIENT_KEYS if hasattr(config, key)), COEFFICIENT_KEYS[0])
    balanced = copy.deepcopy(values)
    coefficient = max(getattr(config, key, None) or 0.0, BALANCING_COEFFICIENT)
    text_part(balanced).update({"output_router_logits": True, key: coefficient})
    return balanced if balances_experts(balanced) else values


def _token_ids(config: Any, tokenizer: Any) -> dict[str, int | None]:
    """The padding row of an embedding is zero and gets no gradient, so no token of the text may have it."""
    padding = getattr(config, "pad_token_id", None)
    in_text = (tokenizer.bos_token_id, tokenizer.eos_token_id, document_separator(tokenizer))
    is_only_padding = padding == tokenizer.pad_token_id and padding not in in_text
    needs_padding = getattr(config, "is_decoder", False) or hasattr(config, "pad_index")  # for positions or masks
    ids = {
        "bos_token_id": tokenizer.bos_token_id,
        "eos_token_id": tokenizer.eos_token_id,
        "pad_token_id": padding if is_only_padding or needs_padding else None,
    }
    required = {field.name for field in dataclasses.fields(config) if field.type is int}
    return {key: token for key, token in ids.items() if token is not None or key not in required}


def _stored_name(config: Any, key: str) -> str:
    """For example, GPT-2 stores `num_hidden_layers` as `n_layer`."""
    return str(config.attribute_map.get(key, key))


def _has_length(value: object, length: int) -> bool:
    return isinstance(value, list) and len(value) == length
