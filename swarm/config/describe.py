"""Describes run configs to people: the name of the model, and the settings in which runs differ."""

import dataclasses
import glob
import json
from collections.abc import Iterator, Sequence
from pathlib import PurePosixPath
from typing import Any

from swarm.config.local_paths import is_hidden, without_folders
from swarm.config.run import RunConfig
from swarm.units import is_path

DERIVED_KEYS = {
    "text_digest": "the shared text",
    "tokenizer_digest": "the tokenizer",
    "model.config": "the model",
    "initial_digests": "the initial weights",
    "base_digests": "the frozen model",
    "plugin_digests": "the plug-ins",
}
"""Keys that the starting peer fills in, and what a change in them means to a user."""
STORED_DATA_KEYS = ("cuts", "towers", "invitations_have_key", "held_out_by", "ignored_marks")
"""Keys that describe the stored data of a run. No user has chosen them."""
_SET_BY_STARTER = ("tie_word_embeddings", "dtype", "max_position_embeddings", "vocab_size", "name_or_path")


def model_name(run: RunConfig) -> str:
    """The hub id of the model or the name of its folder, which a started run keeps only as that of its tokenizer."""
    if run.loop is not None:
        return run.loop.model.partition(" ")[0]
    if run.model.source is not None and not is_path(run.model.source):
        return run.model.source
    if run.model.source is not None:
        return PurePosixPath(run.model.source).name
    config = run.model.config or {}
    folder = PurePosixPath(run.tokenizer).name
    is_from_folder = config.get("tie_word_embeddings") is False  # as embed_local_config sets it
    if is_from_folder and is_path(run.tokenizer) and "tokenizer" not in folder.lower():
        return folder
    return str(config.get("model_type", ""))


def data_names(run: RunConfig) -> list[str]:
    """The hub ids of the run's data sets, and the names of its files. Folders are private, so their source is named."""
    names = []
    for key, source in without_folders(run).named_sources().items():
        if source.hub:
            names.append(key if is_hidden(source.hub) else source.hub)
            continue
        for path in map(PurePosixPath, source.files):
            names.append(path.name if path.suffix[1:2].isalpha() and not glob.has_magic(str(path)) else key)
    return list(dict.fromkeys(names))


def differing_settings(runs: Sequence[RunConfig]) -> list[dict[str, Any]]:
    """For each run, its values of the keys on which the runs do not all agree. A key that it lacks has None."""
    settings = [dict(flattened(dataclasses.asdict(run))) for run in runs]
    keys = dict.fromkeys(key for one in settings for key in one if _is_chosen(key))
    differing = [key for key in keys if any(one.get(key) != settings[0].get(key) for one in settings)]
    return [{key: one.get(key) for key in differing} for one in settings]


def _is_chosen(key: str) -> bool:
    return key not in ("nonce", "access.owner", "train.default_rate") and key.rpartition(".")[2] not in STORED_DATA_KEYS


def is_same_config(given: dict[str, Any], stored: dict[str, Any]) -> bool:
    """Whether a run's `model.config` has the `given` values, as far as it has their keys and its starter keeps them."""
    values = {key: value for key, value in flattened(stored) if not key.endswith(_SET_BY_STARTER)}
    return all(values.get(key, value) == value for key, value in flattened(given))


def format_setting(value: object) -> str:
    text = "none" if value is None else value if isinstance(value, str) else json.dumps(value)
    return text if len(text) <= 40 else f"...{text[-37:]}"


def flattened(document: dict[str, Any], at: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in document.items():
        name = f"{at}{key}"
        if isinstance(value, dict) and name not in DERIVED_KEYS:
            yield from flattened(value, f"{name}.")
        else:
            yield name, value
