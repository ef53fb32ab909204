"""`swarm.start` and `swarm.join`: keyword arguments become the options of `swarm peer`, which checks and runs them."""

from __future__ import annotations

import dataclasses
import os
import sys
from collections.abc import Mapping
from typing import Any

from swarm.api.handle import PeerHandle
from swarm.api.process import PeerProcess
from swarm.api.rows import PathLike, Rows, store_rows, store_splits
from swarm.config import PeerConfig
from swarm.errors import ConfigError
from swarm.new_run.early_checks import check_early
from swarm.session.peer_options import parse_peer_config
from swarm.session.verbs import line_arguments
from swarm.ui.trackers import check_trackers

_COMMAND_ONLY = ("check", "ui", "print_config", "help", "version")


def start(
    model: PathLike | None = None, data: PathLike | Rows | None = None, *, lora: bool = False, progress: bool = True,
    **options: Any,
) -> PeerHandle:
    """Start a run, or resume it if the home folder has one with the same arguments.

    Returns when the peer has begun to train. It trains in a process of its own until the run is complete,
    `PeerHandle.finish` is called, or this program ends.

    Args:
        model: A folder with a transformers model, or its id on the Hugging Face hub.
        data: A file, folder or pattern; or rows: a list of dicts or strings, a `datasets.Dataset` or a DataFrame.
            Of a `DatasetDict`, `train` is trained on and `validation` validated on. `eval_data=` takes a path or rows.
        lora: Train LoRA adapters instead of all weights.
        progress: Show the steps of the start, warnings and a progress bar on stderr.
        **options: Any option of `swarm peer`, such as `share_text=True`, `epochs=2`, `run="run.yaml"` or `home="a"`.

    Raises:
        SwarmError: The same error that the command would print.
    """
    return _launch([], {**options, "new_swarm": True, "model": model, "lora": lora}, data, progress)


def join(line: str, data: PathLike | Rows | None = None, *, progress: bool = True, **options: Any) -> PeerHandle:
    """Join a run. Returns when the peer has the model and has begun to train.

    Args:
        line: The command that the starter sent (`PeerHandle.line`), or the address of a peer.
        data: This peer's own text, as in `start`. Not needed if the run shares its text.
        progress: Show the steps of the start, warnings and a progress bar on stderr.
        **options: Any option of `swarm peer`, such as `device="cpu"` or `home="b"`.

    Raises:
        SwarmError: The same error that the command would print.
    """
    return _launch(line_arguments(line), options, data, progress)


def keyword_arguments(options: Mapping[str, Any]) -> list[str]:
    """Keyword arguments as command-line options. None and False leave the default."""
    words = []
    for key, value in options.items():
        flag = f"--{key.replace('_', '-')}"
        if key in _COMMAND_ONLY:
            raise ConfigError(f"{key} is not an option of the Python API", do=f"use the command: swarm peer {flag}")
        if value is True:
            words.append(flag)
        elif value is not None and value is not False:
            words += [f"{flag}={item}" for item in (value if isinstance(value, (list, tuple)) else [value])]
    return words


def _launch(words: list[str], options: dict[str, Any], data: PathLike | Rows | None, progress: bool) -> PeerHandle:
    config = _peer_config(words, options, data)
    if (warning := check_early(config)) and progress:
        print(warning, file=sys.stderr)
    check_trackers(config.report_to)
    return PeerHandle(PeerProcess(config), progress=progress)


def _peer_config(words: list[str], options: dict[str, Any], data: PathLike | Rows | None) -> PeerConfig:
    texts: dict[str, Any] = {"data": data, "eval_data": options.get("eval_data")}
    rows = {key: text for key, text in texts.items() if text is not None and not isinstance(text, (str, os.PathLike))}
    # the options first: a mistake in them should not wait for a large data set
    arguments = keyword_arguments(options | texts | dict.fromkeys(rows, "rows"))
    config = parse_peer_config([*words, *arguments, "--ui=json"], os.environ)
    if "data" in rows:
        train, validation = store_splits(rows["data"], config.home)
        config = dataclasses.replace(config, data=str(train))
        if validation is not None and config.model is not None and config.eval_data is None:
            config = dataclasses.replace(config, eval_data=str(validation))
    if "eval_data" in rows:
        config = dataclasses.replace(config, eval_data=str(store_rows(rows["eval_data"], config.home)))
    if config.device == "all":
        raise ConfigError(
            'device="all" is not an option of the Python API', why="a handle controls one peer",
            do='start one peer for each GPU, with device="cuda:N" and a home of its own',
        )
    return config
