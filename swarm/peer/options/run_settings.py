"""Errors for settings of the run config that are given as options of a peer. All peers of a run must agree on those."""

import dataclasses
import typing
from typing import Any

from swarm.config import RunConfig
from swarm.config.peer import OPTIONS
from swarm.errors import ConfigError
from swarm.launch.overrides import OPTION_KEYS


def _run_keys(cls: Any, at: str = "") -> dict[str, str]:
    """Maps each name of a run setting to its full name: `averaging.bits` and `bits` both mean averaging.bits."""
    keys: dict[str, str] = {}
    for name, hint in typing.get_type_hints(cls).items():
        keys = {name: f"{at}{name}", f"{at}{name}": f"{at}{name}"} | keys
        for section in (hint, *typing.get_args(hint)):  # `DataConfig | None` is one too
            if dataclasses.is_dataclass(section) and typing.get_origin(hint) not in (list, dict):
                keys = _run_keys(section, f"{at}{name}.") | keys
    return keys


ALL_RUN_KEYS = _run_keys(RunConfig) | {
    **OPTION_KEYS,
    "epochs": "train.total_tokens",
    "prompt_field": "sources.NAME.prompt_field",
    "eval_data": "data.eval_files",
    "column": "sources.NAME.columns",
    "system_prompt": "sources.NAME.system_prompt",
    # the names that other trainers use
    "max_steps": "train.total_tokens",
    "max_length": "train.sequence_length",
    "max_seq_length": "train.sequence_length",
    "lora_alpha": "model.lora.alpha",
    "target_modules": "model.lora.targets",
    "warmup_steps": "train.warmup_tokens",
}
RUN_KEYS = {key: full for key, full in ALL_RUN_KEYS.items() if key not in (*OPTIONS, "config", "help")}


def decided_by_the_swarm(name: str, asked: Any, *, origin: str, is_starting: bool = False) -> ConfigError:
    if is_starting:
        return ConfigError(
            f"{origin} is a setting of the run file ({ALL_RUN_KEYS[name]})",
            why="it is not an option of this command",
            do=f"use --set {ALL_RUN_KEYS[name]}=VALUE, or set it in the file if you start with --run",
        )
    return ConfigError(
        f"{origin}: this is decided by the swarm ({ALL_RUN_KEYS[name]}); you asked for {asked}",
        why="all peers of a run must agree on it",
        do="leave it out; to train with another value, write it into a run config and start a swarm of your own: "
        "--new-swarm --run FILE",
    )


def refuse_run_settings(arguments: list[str]) -> None:
    for position, argument in enumerate(arguments):
        flag, equals, value = argument.partition("=")
        name = flag.removeprefix("--").replace("-", "_")
        if flag.startswith("--") and name in RUN_KEYS:
            following = [a for a in arguments[position + 1 : position + 2] if not a.startswith("--")]
            asked = value if equals else "".join(following) or "true"
            raise decided_by_the_swarm(name, asked, origin=flag, is_starting="--new-swarm" in arguments)
