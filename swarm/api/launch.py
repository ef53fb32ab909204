"""`swarm.start` and `swarm.join`: keyword arguments become the options of `swarm peer`, which checks and runs them."""

import dataclasses
import os
import sys
from collections.abc import Mapping
from typing import Any

lazy from peft import LoraConfig as PeftLoraConfig
lazy from transformers import PreTrainedModel

from swarm.api.handle import PeerHandle
from swarm.api.keywords import in_python_terms, keyword_arguments, lora_arguments
from swarm.api.loaded_model import store_model
from swarm.api.process import PeerProcess
from swarm.api.reward_function import store_reward
from swarm.api.rows import PathLike, Rows, store_rows, store_splits
from swarm.config import LoraConfig, PeerConfig
from swarm.errors import ConfigError
from swarm.launch.early_checks import check_early
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.verbs import line_arguments
from swarm.ui.trackers import check_trackers

_PLACEHOLDERS = {"model": "model", "data": "rows", "eval_data": "rows", "reward": "reward.py:reward"}
"""Arguments that may be Python objects, and what stands for them while the options are checked"""


def start(
    model: PathLike | PreTrainedModel | None = None,
    data: PathLike | Rows | None = None,
    *,
    lora: bool | LoraConfig | PeftLoraConfig | Mapping[str, Any] = False,
    progress: bool = True,
    **options: Any,
) -> PeerHandle:
    """Start a run, or resume it if the home folder has one with the same arguments.

    Returns when the peer has begun to train. It trains in a process of its own until the run is complete,
    `PeerHandle.finish` is called, or this program ends.

    Args:
        model: A folder, an id on the Hugging Face hub, or a loaded transformers model. `tokenizer=` names the tokenizer
            of a loaded model, if that is not the one from where it was loaded. "new" pretrains a model that suits the
            data and `duration="8h"`, or one of `size="30M"`.
        data: A file, folder or pattern; the id of a data set on the hub, with `subset=` and `split=`; or rows: a list
            of dicts or strings, a `datasets.Dataset` or a DataFrame.
            Of a `DatasetDict`, `train` is trained on and `validation` validated on. `eval_data=` takes a path or rows.
        lora: Train LoRA adapters instead of all weights: True, a `LoraConfig` of PEFT or swarm, or a dict.
        progress: Show the steps of the start, warnings and a progress bar on stderr.
        **options: Any option of `swarm peer`, such as `share_text=True`, `epochs=2`, `rank=8`, `seed=1`, `home="a"` or
            `set={"weight_decay": 0.1}`. `reward=` also takes a function with the signature that TRL uses.

    Raises:
        SwarmError: The same error that the command would print.
    """
    return _launch(lora_arguments(lora), {**options, "new_swarm": True, "model": model, "data": data}, progress)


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
    return _launch(line_arguments(line), {**options, "data": data}, progress)


def _launch(words: list[str], options: dict[str, Any], progress: bool) -> PeerHandle:
    config = _peer_config(words, options)
    if (warning := check_early(config)) and progress:
        print(warning, file=sys.stderr)
    check_trackers(config.report_to)
    return PeerHandle(PeerProcess(config), progress=progress)


def _peer_config(words: list[str], options: dict[str, Any]) -> PeerConfig:
    """Objects are stored in the home folder only after the options are checked, since that can take long."""
    tokenizer = options.pop("tokenizer", None)
    objects = {key: options[key] for key in _PLACEHOLDERS if not isinstance(options.get(key), str | os.PathLike | None)}
    if tokenizer is not None and "model" not in objects:
        raise ConfigError("tokenizer is only for a loaded model", do="leave it out: the model's own is used")
    arguments = keyword_arguments(options | {key: _PLACEHOLDERS[key] for key in objects})
    try:
        config = parse_peer_config([*words, *arguments, "--ui=json"], os.environ)
    except ConfigError as error:
        raise in_python_terms(error) from None
    if config.device == "all":
        raise ConfigError(
            'device="all" is not an option of the Python API',
            why="a handle controls one peer",
            do='start one peer for each GPU, with device="cuda:N" and a home of its own',
        )
    if "reward" in objects:
        config = dataclasses.replace(config, reward=store_reward(objects["reward"], config.home))
    if "data" in objects:
        train, validation = store_splits(objects["data"], config.home)
        config = dataclasses.replace(config, data=str(train))
        if validation is not None and config.model is not None and config.eval_data is None:
            config = dataclasses.replace(config, eval_data=str(validation))
    if "eval_data" in objects:
        config = dataclasses.replace(config, eval_data=str(store_rows(objects["eval_data"], config.home)))
    if "model" in objects:
        config = dataclasses.replace(config, model=str(store_model(objects["model"], tokenizer, config.home)))
    return config
