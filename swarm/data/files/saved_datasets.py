"""Folders that `datasets` writes with `save_to_disk`.

letters/dataset_dict.json             {"splits": ["train", "test"]}; only if there are several
letters/train/state.json              {"_data_files": [{"filename": "data-00000-of-00001.arrow"}]}
letters/train/dataset_info.json
letters/train/data-00000-of-00001.arrow
letters/train/cache-0123456789.arrow  results of later processing
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarm.errors import ConfigError

SPLITS, STATE = "dataset_dict.json", "state.json"


def keep_data_files(found: Sequence[tuple[str, Path]], split: str) -> list[tuple[str, Path]]:
    """Filter (name, path) pairs: of a saved data set, keep only the files with rows of `split`.

    Raises ConfigError if a data set has no such split."""
    with_splits = {path.parent for _, path in found if path.name == SPLITS and _has_split(path, split)}
    listed = {path.parent: _data_files(path) for _, path in found if path.name == STATE}
    if not (with_splits or listed):
        return [(name, path) for name, path in found if path.name != SPLITS]

    def has_rows(path: Path) -> bool:
        if path.name == SPLITS or (path.parent.parent in with_splits and path.parent.name != split):
            return False
        names = listed.get(path.parent)
        return names is None or path.name in names

    return [(name, path) for name, path in found if has_rows(path)]


def splits_of(found: Sequence[tuple[str, Path]]) -> set[str]:
    """The splits that all saved data sets among these (name, path) pairs have."""
    listed = [_load(path).get("splits") for _, path in found if path.name == SPLITS]
    splits = [{*map(str, names)} for names in listed if isinstance(names, list)]
    return set.intersection(*splits) if splits else set()


def _has_split(path: Path, split: str) -> bool:
    splits = _load(path).get("splits")
    if isinstance(splits, list) and split not in splits:
        raise ConfigError(
            f"the data set in {path.parent} has no split {split!r}",
            why=f"it has: {', '.join(map(str, splits))}",
            do="set `split` to one of them",
        )
    return isinstance(splits, list)


def _data_files(path: Path) -> set[str] | None:
    """The file names that a state.json lists, or None if another program wrote it."""
    files = _load(path).get("_data_files")
    is_ours = isinstance(files, list) and all(isinstance(file, dict) and "filename" in file for file in files)
    return {str(file["filename"]) for file in files or ()} if is_ours else None


def _load(path: Path) -> dict[str, Any]:
    try:
        document = json.loads(path.read_bytes())
    except OSError, ValueError, RecursionError:
        return {}
    return document if isinstance(document, dict) else {}
