"""Turns keyword arguments into options of `swarm peer`, and that command's errors back into Python's terms."""

import dataclasses
import json
import math
import numbers
import os
import re
import warnings
from collections.abc import Mapping
from typing import Any

from swarm.config import LoraConfig
from swarm.config.peer import OPTIONS
from swarm.errors import ConfigError, did_you_mean
from swarm.peer.options.run_settings import RUN_KEYS

_COMMAND_ONLY = ("check", "ui", "print_config", "help", "version")
_ALIASES = [one.alias[2:].replace("-", "_") for one in OPTIONS.values() if one.alias.startswith("--")]
_KEYWORDS = (*OPTIONS, "config", *_ALIASES)
_TRL_EQUIVALENTS = {
    "num_train_epochs": "epochs=...",
    "per_device_train_batch_size": "batch_size=...",
    "reward_funcs": "reward=...",
    "peft_config": "lora=...",
    "load_in_4bit": 'lora={"base": "nf4"}',
    "num_generations": 'set={"phases.group_size": ...}',
    "max_completion_length": 'set={"phases.max_answer_tokens": ...}',
}
_PEFT_NAMES = {"r": "rank", "lora_alpha": "alpha", "target_modules": "targets"}
_PEFT_METADATA = (
    "task_type",
    "peft_type",
    "peft_version",
    "auto_mapping",
    "base_model_name_or_path",
    "revision",
    "inference_mode",
    "runtime_config",
    "fan_in_fan_out",
)
"""Fields of PEFT's config that do not affect what is trained"""


def keyword_arguments(options: Mapping[str, Any]) -> list[str]:
    """Keyword arguments as command-line options. None and False leave the default. Raises ConfigError."""
    words = []
    for key, value in options.items():
        flag = f"--{key.replace('_', '-')}"
        if key in _COMMAND_ONLY:
            raise ConfigError(f"{key} is not an option of the Python API", do=f"use the command: swarm peer {flag}")
        if key in _TRL_EQUIVALENTS:
            raise ConfigError(f"unknown argument {key}", do=f"pass {_TRL_EQUIVALENTS[key]}")
        if key not in _KEYWORDS:
            do = f'pass set={{"{RUN_KEYS[key]}": ...}}' if key in RUN_KEYS else did_you_mean(key, _KEYWORDS)
            raise ConfigError(f"unknown argument {key}", do=do or "see help(swarm.start)")
        if key in ("set", "column") and isinstance(value, Mapping):
            value = _assignments(value)
        if value is True:
            words.append(flag)
        elif value is not None and value is not False:
            for item in value if isinstance(value, (list, tuple)) else [value]:
                if not isinstance(item, (str, numbers.Real, os.PathLike)):
                    raise ConfigError(f"{key} cannot be of type {type(item).__name__}", do="pass a string or a number")
                words.append(f"{flag}={item}")
    return words


def lora_arguments(lora: Any) -> list[str]:
    """The options for `lora=`: a bool, a `peft.LoraConfig`, a `swarm.config.LoraConfig`, or a dict with the keys of
    either. Raises ConfigError for settings that swarm does not have."""
    if lora is None or isinstance(lora, bool):
        return ["--lora"] if lora else []
    if isinstance(lora, Mapping):
        given = dict(lora)
    elif type(lora).__name__ == "LoraConfig":
        # the defaults of the two classes differ, so rank and alpha always count
        defaults = vars(type(lora)())
        kept = ("r", "lora_alpha", "rank", "alpha")
        given = {key: value for key, value in vars(lora).items() if key in kept or value != defaults.get(key)}
    else:
        raise ConfigError(f"lora cannot be of type {type(lora).__name__}", do="pass True, a LoraConfig, or rank=8")
    settings = {
        _PEFT_NAMES.get(key, key): value
        for key, value in given.items()
        if key not in _PEFT_METADATA and not str(key).startswith("_")
    }
    if settings.pop("lora_dropout", 0):
        warnings.warn("lora_dropout is ignored: swarm trains adapters without dropout", stacklevel=3)
    if settings.pop("use_rslora", False):  # it scales by alpha / sqrt(rank) instead of alpha / rank
        settings["alpha"] = settings.get("alpha", LoraConfig.alpha) * math.sqrt(settings.get("rank", LoraConfig.rank))
    if unknown := sorted(map(str, settings.keys() - {field.name for field in dataclasses.fields(LoraConfig)})):
        raise ConfigError(
            f"lora: {', '.join(unknown)} is not supported", do="leave it out; r, lora_alpha and target_modules work"
        )
    targets = settings.pop("targets", None)
    if isinstance(targets, str) and targets != "all-linear":
        raise ConfigError("lora: target_modules cannot be a pattern", do='pass a list such as ["q_proj", "v_proj"]')
    if targets and targets != "all-linear":
        settings["targets"] = sorted(targets)
    return ["--lora", *(f"--set=model.lora.{assignment}" for assignment in _assignments(settings))]


def in_python_terms(error: ConfigError) -> ConfigError:
    """A copy of the error that names keyword arguments in place of options."""

    def translated(text: str) -> str:
        text = text.replace("see swarm peer --help", "see help(swarm.start)").removeprefix("argument ")
        return re.sub(r"--([a-z][a-z-]*)(?:/--[a-z-]+)?", lambda flag: flag[1].replace("-", "_"), text)

    return ConfigError(translated(error.what), why=translated(error.why), do=translated(error.do))


def _assignments(values: Mapping[str, Any]) -> list[str]:
    return [f"{key}={one if isinstance(one, str) else json.dumps(one, default=str)}" for key, one in values.items()]
