"""Finds and verifies checkpoints (train/storage/checkpoint.py) without loading their tensors."""

import contextlib
import json
import os
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.host.store.entries import UNREADABLE
from swarm.host.store.states import StoredState, state_name
from swarm.host.store.transaction import numbered_folders

MANIFEST = "manifest.json"
MAX_MANIFEST_BYTES = 1024 * 1024
QUICK_HASH_BYTES = 200 * 10**6
"""A quick check trusts a larger checkpoint whose files have not been modified since it was written"""


@dataclass(frozen=True)
class StoredCheckpoint:
    path: Path
    states: list[StoredState]
    is_whole: bool
    """Whether it has every fragment of the run"""
    manifest: dict[str, Any]

    @classmethod
    def read(cls, path: Path, num_fragments: int, *, is_quick: bool = False) -> StoredCheckpoint:
        """Raises one of `UNREADABLE` unless the files match the manifest."""
        manifest = read_manifest(path)
        if not fits_run(manifest, num_fragments) or not isinstance(manifest["stream"], dict):
            raise ValueError("it does not hold fragments of this run")
        states = [_listed_state(path, entry) for entry in manifest["fragments"]]
        is_trusted = is_quick and is_slow_to_hash(states)
        written_at = (path / MANIFEST).stat().st_mtime_ns
        for state in states:
            if not is_trusted or state.path.stat().st_mtime_ns > written_at:
                state.check_sha256(manifest["files"][state.path.name])
        return cls(path, states, len(states) == num_fragments, manifest)


def intact_checkpoints(
    folder: Path, num_fragments: int, *, whole: bool = False, is_quick: bool = False
) -> Iterator[StoredCheckpoint]:
    """The undamaged checkpoints in `folder`, newest first. With `whole`, only those that have every fragment."""
    for path in reversed(numbered_folders(folder)):
        with contextlib.suppress(*UNREADABLE):
            if not whole or len(read_manifest(path)["fragments"]) == num_fragments:
                yield StoredCheckpoint.read(path, num_fragments, is_quick=is_quick)


def read_manifest(checkpoint: Path) -> dict[str, Any]:
    """Raises one of `UNREADABLE`."""
    with open(checkpoint / MANIFEST, "rb") as file:
        return dict(json.loads(file.read(MAX_MANIFEST_BYTES)))


def fits_run(manifest: dict[str, Any], num_fragments: int) -> bool:
    """Whether a manifest lists fragments of such a run, each once and in order."""
    indices = [entry["fragment"] for entry in manifest["fragments"]]
    if manifest.get("num_fragments", len(indices)) != num_fragments:  # without the key, it has all fragments
        return False
    are_known = all(type(index) is int and 0 <= index < num_fragments for index in indices)
    return are_known and len(indices) > 0 and indices == sorted(set(indices))


def is_slow_to_hash(states: Sequence[StoredState]) -> bool:
    return sum(len(span) for state in states for span in state.spans) > QUICK_HASH_BYTES


def link_checkpoint(source: Path, target: Path) -> None:
    """Copy a checkpoint, without using disk space where possible. Raises OSError."""

    def link(old: str, new: str) -> None:
        try:
            os.link(old, new)
        except OSError:  # a file system without hard links
            shutil.copyfile(old, new)

    shutil.copytree(source, target, copy_function=link)


def _listed_state(checkpoint: Path, entry: dict[str, Any]) -> StoredState:
    state = StoredState.read(checkpoint / state_name(entry["fragment"]))
    if any(entry[key] != getattr(state, key) for key in ("fragment", "version", "tokens", "digest")):
        raise ValueError(f"{state.path.name} does not contain the expected state")
    return state
