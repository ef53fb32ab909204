"""Settings of a new run that the user has given on the command line: `--rank`, `--set KEY=VALUE` and the like."""

import dataclasses
import typing
from collections.abc import Mapping
from typing import Any

import yaml

from swarm.config import PeerConfig, RunConfig, plugins, run_from_dict
from swarm.config.data import PhaseConfig, SourceConfig
from swarm.config.describe import STORED_DATA_KEYS
from swarm.config.peer import OPTIONS
from swarm.config.reader import Yaml, convert, short_repr
from swarm.errors import ConfigError, did_you_mean

OPTION_KEYS = {name: option.sets for name, option in OPTIONS.items() if option.sets}
"""Options of a peer, and the keys of the run config that they set"""
CONFIG_PREFIX = "model.config."
ALPHA_PER_RANK = 2
_SET_BY_OPTION = {
    "model.source": "--model",
    "model.config": "--model, or --set model.config.KEY=VALUE",
    "model.from_scratch": "--from-scratch",
    "data.files": "--data",
    "data.all_files": "--all-files",
    "share_text": "--share-text",
    "access.join": "--private",
    "phases.reward": "--reward",
    "data.eval_files": "--eval-data",
    "data.columns": "--column",
    "data.system_prompt": "--system-prompt",
}
_FILLED_IN = (
    "digest",
    "digests",
    "nonce",
    "extras_bytes",
    "longest_example",
    "access.owner",
    "sources",
    "default_rate",
)


def _key_types(section: Any, at: str = "") -> dict[str, Any]:
    """The type of each key. A run from `--model` has one source, here called `data`, and at most one phase."""
    types: dict[str, Any] = {}
    for name, hint in typing.get_type_hints(section).items():
        inner = {"data": SourceConfig, "phases": PhaseConfig}.get(at + name) or next(
            (one for one in (hint, *typing.get_args(hint)) if dataclasses.is_dataclass(one)), None
        )
        if not (at + name).endswith((*_FILLED_IN, *STORED_DATA_KEYS)):
            types |= _key_types(inner, f"{at}{name}.") if inner else {at + name: hint}
    return types


KEY_TYPES = _key_types(RunConfig) | {"format": int}


def given_settings(config: PeerConfig) -> dict[str, Any]:
    """The values that the options give to keys of the run config. Raises ConfigError."""
    given = {key: value for option, key in OPTION_KEYS.items() if (value := getattr(config, option)) is not None}
    for assignment in config.set:
        key, value = _parse_assignment(assignment)
        if given.setdefault(key, value) != value:
            raise ConfigError(
                f"{key} is given twice",
                why=f"as {short_repr(given[key])} and as {short_repr(value)}",
                do="leave out one of the two",
            )
    if not config.lora and (lora_keys := [key for key in given if key.startswith("model.lora.")]):
        raise ConfigError(
            f"{lora_keys[0]} is a setting of LoRA adapters",
            why="this run trains all weights",
            do="leave it out, or train adapters: swarm start without --full, or swarm peer with --lora",
        )
    for kind, key in plugins.KEYS.items():  # before a model is loaded
        if key in given:
            plugins.check_choice(kind, given[key], {})
            plugins.find(kind, given[key])
    if "model.lora.rank" in given:
        given.setdefault("model.lora.alpha", float(ALPHA_PER_RANK * given["model.lora.rank"]))
    return given


def config_settings(given: Mapping[str, Any]) -> dict[str, Any]:
    """The `given` values for the model's config.json, which `with_settings` leaves to `with_random_weights`."""
    return {key.removeprefix(CONFIG_PREFIX): value for key, value in given.items() if key.startswith(CONFIG_PREFIX)}


def with_settings(run: RunConfig, given: Mapping[str, Any], *, without: tuple[str, ...] = ()) -> RunConfig:
    """The run with the `given` values, except for those of the sections `without`. Raises ConfigError."""
    skipped = (CONFIG_PREFIX, *(f"{section}." for section in without))
    wanted = {key: value for key, value in given.items() if not key.startswith(skipped)}
    if not wanted:
        return run
    source_keys = [key.removeprefix("data.") for key in wanted if key.startswith("data.")]
    if run.data is not None and not all(hasattr(run.data, key) for key in source_keys):  # such as `streaming`
        run = run.with_sources(run.named_sources())
    document = dataclasses.asdict(run)
    for key, value in wanted.items():
        *sections, name = key.split(".")
        if sections == ["data"]:
            part = document["data"] or next(iter(document["sources"].values()))
        elif sections == ["phases"]:
            document["phases"] = document["phases"] or [{}]
            part = document["phases"][0]
        else:
            part = document
            for section in sections:
                part = part[section]
        part[name] = value
    return run_from_dict(document, origin="the settings of this command")


def _parse_assignment(assignment: str) -> tuple[str, Any]:
    name, equals, text = assignment.partition("=")
    if not equals:
        raise ConfigError(
            "--set needs KEY=VALUE", why=f"got {short_repr(assignment)}", do="for example: --set train.weight_decay=0.1"
        )
    key = _full_key(name.strip().replace("-", "_"))
    if key in _SET_BY_OPTION:
        raise ConfigError(f"--set cannot change {key}", why="it has an option", do=f"use {_SET_BY_OPTION[key]}")
    hint = KEY_TYPES.get(key)
    try:
        value = text if hint in (str, str | None) else yaml.load(text, Loader=Yaml)
    except yaml.YAMLError, ValueError, RecursionError:
        value = text  # `convert` says which type is expected
    if hint is None:  # transformers checks the values of a model's config
        return key, value
    if typing.get_origin(hint) is list and isinstance(value, str):
        value = value.split(",")
    return key, convert(hint, value, origin="--set", at=key)


def _full_key(name: str) -> str:
    """A key may be shortened from the left while it stays unique: `weight_decay` means `train.weight_decay`."""
    if name.startswith((CONFIG_PREFIX, "config.")):
        return f"model.{name.removeprefix('model.')}"
    name = OPTION_KEYS.get(name, name)
    found = [name] if name in KEY_TYPES else [key for key in KEY_TYPES if key.endswith(f".{name}")]
    if len(found) == 1:
        return found[0]
    if found:
        raise ConfigError(f"--set {name} is ambiguous", do=f"write {' or '.join(found)}")
    hint = did_you_mean(name, [*KEY_TYPES, *(key.rpartition(".")[2] for key in KEY_TYPES)])
    raise ConfigError(
        f"--set: unknown key {short_repr(name)}",
        why="it is not a setting that you can choose",
        do=f"{hint} docs/reference/run-file.md lists the keys".strip(),
    )
