"""The architecture of a run's model: its Hugging Face config, from the run config, a folder, or the hub.

Every mistake in the config raises a ConfigError that says what to change.
"""

import json
import re
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch
from huggingface_hub.errors import StrictDataclassError
from transformers import AutoConfig, PreTrainedConfig
from transformers.utils import import_utils
lazy from transformers import AutoTokenizer, PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.config.loop import own_loop_error
from swarm.errors import ConfigError, SwarmError, one_line
from swarm.host.hub.gated_models import local_copy_or
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.host.hub.hub_client import install_hub_client
from swarm.model.weights.quantized_weights import DECODED_METHODS, quantization_method
from swarm.model.wrappers import is_wrapper, lacks_causal_class, language_config
from swarm.units import is_path

INVALID = (
    StrictDataclassError,
    ValueError,
    TypeError,
    KeyError,
    AttributeError,
    RuntimeError,
    ZeroDivisionError,
)
"""The errors that transformers raises for invalid sizes."""
VOCABULARY_KEYS = ("vocab_size", "vocab_size_per_layer_input", "unpadded_vocab_size")
"""Keys that give the rows of a table of tokens"""
_SWITCH = re.compile(
    r"_?(attn|experts)_implementation\w*|_flash_attn_2_enabled|use_flash_attn|gradient_checkpointing|torchscript"
    r"|chunk_size_feed_forward|output_(attentions|hidden_states|scores|logits)"
    r"|return_dict(_in_generate)?|auto_map|custom_pipelines"
)


def architecture(run: RunConfig, *, dequantizes: str = "") -> PreTrainedConfig:
    """The config of the model that the run trains: of a wrapper only the language model, and with decoded weights. The
    arguments and errors are those of `checkpoint_config`."""
    config = checkpoint_config(run, dequantizes=dequantizes)
    if quantization_method(config) in DECODED_METHODS:
        del config.quantization_config
    is_whole = not is_wrapper(config) or (run.towers == "trained" and not lacks_causal_class(config))
    return config if is_whole else language_config(config)


def checkpoint_config(run: RunConfig, *, dequantizes: str = "") -> PreTrainedConfig:
    """The config of the run's model as it is published, with the defaults of `transformers` and the run's new rows.
    `dequantizes`: a further quantization method that the caller can undo.

    Raises ConfigError for a folder or hub id that does not exist, an unknown model_type, impossible sizes, and models
    that are quantized, not causal language models, or need code from the hub; NetworkError if the hub is unreachable.
    """
    if run.loop is not None:
        raise own_loop_error(run.run_id)
    values = run.model.config
    source = local_copy_or(str(run.model.source))
    try:
        if values is None and is_folder(source):
            values = read_config(Path(source).expanduser())
        config = hub_config(source, run.model.revision) if values is None else from_values(values)
    except OSError as error:
        raise hub_error(source, error) from None
    except INVALID as error:
        raise invalid_config_error(error) from None
    if lacks_causal_class(config) and not is_wrapper(config):
        raise ConfigError(
            f"model_type {config.model_type!r} is not a causal language model",
            why="a swarm trains models that predict the next token",
            do="use a decoder such as gptj, gpt_neox, llama or qwen3",
        )
    method = quantization_method(config)
    if method not in (None, dequantizes, *DECODED_METHODS):
        raise ConfigError(
            "the model's weights are quantised",
            why=f"swarm decodes {' and '.join(DECODED_METHODS)}, but not {method}",
            do="start from its original weights",
        )
    if method in DECODED_METHODS and config.dtype is None:
        config.dtype = torch.bfloat16
    if run.model.new_rows:
        _grow_vocabulary(config, run.model.new_rows)
    return config


def _grow_vocabulary(config: PreTrainedConfig, count: int) -> None:
    text = config.get_text_config()
    rows = text.vocab_size
    for part in (config, text):
        for key in VOCABULARY_KEYS:
            if getattr(part, key, None) == rows:
                setattr(part, key, rows + count)


def max_positions(config: PreTrainedConfig) -> int | None:
    """The maximum sequence length. None for models without a limit, such as those with ALiBi or recurrent layers."""
    text = config.get_text_config()
    limit = getattr(text, "max_position_embeddings", None) or getattr(text, "max_seq_len", None)
    return None if limit is None else int(limit)


def check_positions(config: PreTrainedConfig, sequence_length: int) -> None:
    """Raise ConfigError if sequences are longer than the model's position table. Computed rotary positions have no
    limit."""
    limit = max_positions(config)
    if limit is not None and 0 < limit < sequence_length and not hasattr(config.get_text_config(), "rope_parameters"):
        raise ConfigError(
            f"the model has {limit} positions, and sequences have {sequence_length} tokens",
            why="the sequences exceed the model's context length",
            do=f"set train.sequence_length to {limit} or less",
        )


def from_values(values: dict[str, Any]) -> PreTrainedConfig:
    """The config that transformers reads from a config.json with these values. Raises ConfigError."""
    try:
        config: PreTrainedConfig = AutoConfig.for_model(
            **PreTrainedConfig._decode_special_floats(without_switches(values))
        )
    except INVALID as error:
        raise invalid_config_error(error) from None
    return config


def hub_config(source: str, revision: str | None) -> PreTrainedConfig:
    """The config of a model on the hub. Raises OSError, ConfigError and the errors in `INVALID`."""
    try:
        # trust_remote_code=False also keeps transformers from asking on the terminal whether to run unknown code
        values = AutoConfig.from_pretrained(source, revision=revision, trust_remote_code=False).to_dict()
    except StrictDataclassError:  # switches may exclude each other
        values, _ = PreTrainedConfig.get_config_dict(source, revision=revision)
    return from_values(values | {"name_or_path": source})


def auto_tokenizer(source: str, revision: str | None) -> PreTrainedTokenizerBase:
    """The tokenizer of a folder or a hub id. Raises what transformers does, and ConfigError."""
    load = partial(AutoTokenizer.from_pretrained, source, revision=revision, trust_remote_code=False)
    try:
        tokenizer: PreTrainedTokenizerBase = load()
    except StrictDataclassError:  # it reads config.json, and refuses switches that exclude each other
        tokenizer = load(config=from_values(PreTrainedConfig.get_config_dict(source, revision=revision)[0]))
    return tokenizer


def without_switches(values: Mapping[str, Any]) -> dict[str, Any]:
    """The settings without the keys that say how to compute, what a call returns, or which Python files to run. Those
    describe the machine that saved the model, and not the model."""
    kept = {key: value for key, value in values.items() if not _SWITCH.fullmatch(str(key))}
    return {key: without_switches(value) if isinstance(value, dict) else value for key, value in kept.items()}


def is_folder(source: str) -> bool:
    """Whether `source` is a folder and not a hub id ("owner/name"). Raises ConfigError for a path that does not
    exist."""
    if Path(source).expanduser().is_dir():
        return True
    if is_path(source):
        raise ConfigError(
            f"no model folder {source}", why="it does not exist", do="check model.source in the run config, or --base"
        )
    return False


def read_config(folder: Path) -> dict[str, Any]:
    """The config.json of a folder in Hugging Face layout. Raises ConfigError if it has no model_type."""
    path = folder / "config.json"
    try:
        # Mamba's configs have Infinity. A run config is strict JSON, so it is spelled as transformers now writes it
        values = json.loads(path.read_text(encoding="utf-8"), parse_constant=lambda word: {"__float__": word})
    except OSError as error:
        raise ConfigError(
            f"cannot read {path}",
            why=str(error.strerror or error),
            do="a model folder holds config.json and model.safetensors",
        ) from None
    except ValueError as error:
        raise ConfigError(f"{path} is not JSON", why=str(error), do="download the model again") from None
    if not isinstance(values, dict) or not isinstance(values.get("model_type"), str):
        raise ConfigError(
            f"{path} names no model_type", why="it is not a model of `transformers`", do="use another folder"
        )
    return values


def match_folder(source: str, config: PreTrainedConfig) -> None:
    """Raise ConfigError unless the checkpoint in the folder `source` has the run's model type and depth.

    Also copies `tie_word_embeddings` from the folder's config into `config`: a checkpoint with tied weights stores no
    LM head, and the run's config always says untied.
    """
    stored = read_config(Path(source).expanduser())
    theirs = from_values(stored) if stored["model_type"] == config.model_type else None
    if theirs is None and "text_config" in stored and is_wrapper(wrapper := from_values(stored)):
        theirs = language_config(wrapper) if wrapper.get_text_config().model_type == config.model_type else None
    text = config.get_text_config()
    if theirs is None or theirs.get_text_config().num_hidden_layers != text.num_hidden_layers:
        layers = "" if theirs is None else f" with {theirs.get_text_config().num_hidden_layers} layers"
        raise ConfigError(
            f"the weights in {source} belong to another model",
            why=f"they are {stored['model_type']}{layers}, the run trains {config.model_type}"
            f" with {text.num_hidden_layers}",
            do="use the folder that the run was made from",
        )
    for ours, other in ((config, theirs), (text, theirs.get_text_config())):
        ours.tie_word_embeddings = getattr(other, "tie_word_embeddings", False)


def weights_mismatch_error(source: str, names: Collection[str], unused: Collection[str] = ()) -> ConfigError:
    """The error for weights that do not fit their model. `names`: the tensors of the model that cannot be loaded.
    `unused`: stored ones that the model does not have."""
    why = f"{len(names)} tensors are missing or have another shape, the first is {min(names)}"
    do = "get the complete model again, with the config.json that belongs to its weights"
    if unused:
        why += f". The files have {len(unused)} that the model does not know, the first is {min(unused)}"
        do += ". If only the names differ, save the model itself with save_pretrained, and not a module around it"
    return ConfigError(f"the weights in {source} do not fit the model's config", why=why, do=do)


def invalid_config_error(error: Exception) -> ConfigError:
    do = "check model_type and the sizes in model.config, or in the config.json of model.source"
    return ConfigError("the model config is not valid", why=one_line(error, whole=True), do=do)


def hub_error(source: str, error: Exception) -> SwarmError:
    """A NetworkError if a retry may succeed, otherwise a ConfigError."""
    do = "check the id and revision, and that huggingface.co can be reached; or set model.source to a local folder"
    answer = find_hub_answer(error) or HubAnswer(one_line(error, whole=True), do, may_pass=False)
    return answer.error(f"cannot load the model {source!r}")


def forbid_kernel_probes() -> None:
    """Keeps the import of a model's code from downloading native kernels, which no pinned version covers. With CUDA,
    some families find out on import whether the hub has flash attention by loading it from there. transformers has no
    setting against that. A script that asks for such a kernel still gets it."""
    vars(import_utils)["is_flash_attn_kernel_fallback_available"] = lambda fa_version: False


install_hub_client()
forbid_kernel_probes()
