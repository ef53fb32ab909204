"""Keeps the folders of the starter's machine out of the run config that others receive.

A path names the user's login and often the subject of their text. The published config has `PLACEHOLDER` instead, for
which each peer substitutes its own `--data` (data/files/local_files.py). The starter's home folder keeps the real paths
(home/saved_run.py), so at the starter a `RunConfig` has them, while its JSON and its id do not.
"""

import glob
import os
import re
from dataclasses import replace
from itertools import takewhile
from pathlib import PurePosixPath
from typing import Any

from swarm.config.data import DataConfig, SourceConfig
from swarm.config.run import RunConfig, canonical_json, stored_as
from swarm.units import is_path

PLACEHOLDER = PurePosixPath("/FOLDER")
"""It is absolute, so that its meaning does not depend on a peer's working directory"""
_SHARED_HUB_MODEL = re.compile("hub-[0-9a-f]{40}(-config)?")
"""The folder in which `--share-model` keeps a model under its public name"""

_Places = dict[PurePosixPath, PurePosixPath]


def published(run: RunConfig) -> RunConfig:
    """A new run with its final id. It keeps its paths, but its JSON has none."""
    return stored_as(run, canonical_json(without_folders(run)))


def without_folders(run: RunConfig) -> RunConfig:
    """The run as others may see it. It has the same id only if it has been `published`."""
    places = _places(run)
    tokenizer = run.tokenizer
    if is_path(tokenizer) and not is_hidden(tokenizer):
        folder = _as_path(tokenizer)
        has_public_name = folder.name == run.name or _SHARED_HUB_MODEL.fullmatch(folder.parent.name)
        tokenizer = str(PLACEHOLDER / (folder.name if has_public_name else "tokenizer"))
    return replace(
        run,
        tokenizer=tokenizer,
        model=replace(run.model, config=without_origins(run.model.config)),
        data=run.data and _hidden_source(run.data, places),
        sources={name: _hidden_source(source, places) for name, source in run.sources.items()},
    )


def with_paths_of(run: RunConfig, local: RunConfig) -> RunConfig:
    """The published `run` under its id, with the paths that the starter's config `local` has."""
    restored = replace(run, tokenizer=local.tokenizer, data=local.data, sources=local.sources)
    return stored_as(restored, canonical_json(run))


def is_hidden(path: str) -> bool:
    return PurePosixPath(path).is_relative_to(PLACEHOLDER)


def _places(run: RunConfig) -> _Places:
    """What stands for each folder of the training text. If there are several, each is named after its source."""
    places: _Places = {}
    for name, source in sorted(run.named_sources().items()):
        folders = dict.fromkeys(_split(pattern)[0] for pattern in source.files if source.hub is None)
        for number, folder in enumerate([one for one in folders if one not in places], start=1):
            places[folder] = PLACEHOLDER / (name if number == 1 else f"{name}.{number}")
    return places if len(places) > 1 else dict.fromkeys(places, PLACEHOLDER)


def _hidden_source[Source: (DataConfig, SourceConfig)](source: Source, places: _Places) -> Source:
    if source.hub is not None:  # its `files` are inside the data set
        return replace(source, hub=str(PLACEHOLDER)) if is_path(source.hub) else source
    if all(map(is_hidden, source.files)):
        return source
    parts = [_split(pattern) for pattern in source.files]
    searched = {folder: places[folder] for folder, rest in parts if not rest or "/" in rest or "**" in rest}
    return replace(
        source,
        files=[str(places[folder] / rest) for folder, rest in parts],
        eval_files=[_hidden_validation(pattern, places, searched) for pattern in source.eval_files],
    )


def _hidden_validation(pattern: str, places: _Places, searched: _Places) -> str:
    """Files among the training text keep their position there, or a friend with a copy of it would train on them.
    `searched`: the places whose subfolders are training text too."""
    folder, rest = _split(pattern)
    if folder in places:
        return str(places[folder] / rest)
    if top := next((one for one in folder.parents if one in searched), None):
        return str(searched[top] / folder.relative_to(top) / rest)
    return str(PLACEHOLDER / rest if rest and not glob.has_magic(rest) else PLACEHOLDER / "validation" / rest)


def _split(pattern: str) -> tuple[PurePosixPath, str]:
    """The folder that a pattern begins with, and the rest: a file's name, a pattern with wildcards, or nothing."""
    path = _as_path(pattern)
    local = os.path.expanduser(pattern)
    if os.path.isdir(local):  # first, since names may have dots and brackets
        return path, ""
    folder = PurePosixPath(*takewhile(lambda name: not glob.has_magic(name), path.parts))
    if os.path.isfile(local) or (folder == path and path.suffix[1:2].isalpha()):
        return path.parent, path.name
    return folder, "/".join(path.parts[len(folder.parts) :])


def _as_path(pattern: str) -> PurePosixPath:
    """A stored run may have been started on Windows."""
    return PurePosixPath(os.path.expanduser(pattern).replace("\\", "/"))


def without_origins(value: Any) -> Any:
    """A copy of a model's config without the names of its origin. transformers records in each part of a model's config
    from where it was loaded."""
    if not isinstance(value, dict):
        return value
    return {key: without_origins(item) for key, item in value.items() if not key.endswith("name_or_path")}
