"""Which files of a run's folder go into a mailbox, and how those from a mailbox become part of the folder.

    checkpoint/*    the newest checkpoint
    best/*          the best checkpoint, and notes/validation.json with its score, if all peers validate on one text
    notes/*         also the contributors' names, and the scorecard if the text is shared
    model/*         a model from a folder (base_files.py)
    text/*          the shared text

The functions use the disk, so they should not run on an event loop. They raise OSError and HomeError.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.averaging.state.control import NO_CHANGES, ControlState
from swarm.averaging.state.finality import total_tokens
from swarm.config import RunConfig
from swarm.errors import BadMessage, StateError
from swarm.host.home import atomic_write, sync_folder
from swarm.network.wire import records
from swarm.participant.contributor_book import NAMES_FILE, learnt_names, read_names
from swarm.participant.mailbox.snapshot import SNAPSHOT_FILE_NAME, StateProgress
from swarm.participant.text.own_text import has_private_scores
from swarm.participant.text.text_origin import TEXT_FOLDER
from swarm.train.storage import state_file
from swarm.train.storage.amendment_file import load_amendment
from swarm.train.storage.checkpoint import BEST_FOLDER, MANIFEST, MAX_MANIFEST_BYTES, all_checkpoints
from swarm.train.storage.left_histories import LEFT_FOLDER
from swarm.train.storage.result_file import RESULT_FILE, load_result
from swarm.train.storage.scorecard import SCORECARD_FILE
from swarm.train.storage.validation_record import VALIDATION_FILE

STATE_GROUPS = ("checkpoint", "best", "notes")
_UNREADABLE = OSError, ValueError, KeyError, TypeError, AttributeError, RecursionError, BadMessage


@dataclass(frozen=True)
class CheckpointSummary:
    path: Path
    progress: StateProgress
    least_tokens: int
    is_whole: bool
    credit: dict[str, int]
    """of its first fragment"""
    manifest: dict[str, Any]


def summarise_checkpoint(path: Path, run: RunConfig) -> CheckpointSummary | None:
    """Reads only the manifest and the header of one state. None if they are damaged."""
    with contextlib.suppress(*_UNREADABLE, ZeroDivisionError):
        with open(path / MANIFEST, "rb") as file:
            manifest = json.loads(file.read(MAX_MANIFEST_BYTES))
        tokens = [int(entry["tokens"]) for entry in manifest["fragments"]]
        with open(min(path.glob("fragment-*.safetensors")), "rb") as file:
            length = min(int.from_bytes(file.read(8), "little"), state_file.MAX_HEADER_BYTES)
            metadata = json.loads(file.read(length))["__metadata__"]
        rollback = records.parse(ControlState, json.loads(metadata.get("course", "{}"))).changes.rollback_number
        credit = {peer_id: int(count) for peer_id, count in json.loads(metadata.get("credit", "{}")).items()}
        progress = StateProgress(rollback=rollback, tokens=sum(tokens) // len(tokens))
        return CheckpointSummary(path, progress, min(tokens), len(tokens) == run.fragments, credit, dict(manifest))
    return None


def newest_checkpoint(folder: Path, run: RunConfig, *, whole: bool = False) -> CheckpointSummary | None:
    """`folder`: of the run. `whole`: only one with all fragments."""
    found = (summarise_checkpoint(path, run) for path in reversed(all_checkpoints(folder / "checkpoints")))
    return next((one for one in found if one is not None and (one.is_whole or not whole)), None)


def is_final(folder: Path, run: RunConfig, own: CheckpointSummary) -> bool:
    """Whether the newest checkpoint has the run's full length. Such a model changes only if its owner says so."""
    result, amendment = load_result(folder, run), load_amendment(folder)
    changes = amendment.changes if amendment is not None else NO_CHANGES
    is_decided = own.is_whole or (result is not None and bool(result.signature))
    is_long_enough = own.least_tokens >= total_tokens(run, changes)
    return is_decided and is_long_enough and own.progress.rollback >= changes.rollback_number


def keep_checkpoint(folder: Path, path: Path) -> Path:
    """Add the checkpoint at `path` to the left histories in a run's `folder`, and return its place there."""
    shutil.rmtree(copy := folder / ".left.tmp", ignore_errors=True)
    _link_folder(path, copy)
    return _add_numbered(copy, folder / LEFT_FOLDER)


def text_files(folder: Path) -> dict[str, Path]:
    found = {f"text/{path.name}": path for path in (folder / TEXT_FOLDER).glob("*")}
    return {name: path for name, path in found.items() if re.fullmatch(SNAPSHOT_FILE_NAME, name)}


def stage_state(folder: Path, run: RunConfig, newest: CheckpointSummary, stage: Path) -> dict[str, Path]:
    """Link the files to upload into the empty folder `stage`, since checkpoints are deleted while a peer trains."""
    _link_folder(newest.path, stage / "checkpoint")
    best = all_checkpoints(folder / BEST_FOLDER)
    (stage / "notes").mkdir()
    shares_scores = run.text_digest and not has_private_scores(run, folder)
    for name in (NAMES_FILE, VALIDATION_FILE, SCORECARD_FILE) if shares_scores else (NAMES_FILE,):
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(folder / name, stage / "notes" / name)
    if best and (stage / "notes" / VALIDATION_FILE).is_file():
        _link_folder(best[-1], stage / "best")
    return {f"{path.parent.name}/{path.name}": path for path in stage.glob("*/[a-z]*")}


def install_state(folder: Path, run: RunConfig, stage: Path) -> tuple[int, Path | None]:
    """Make the files in `stage` the newest checkpoint of the run's `folder`. Returns the tokens of the previous one
    that the new one lacks, and where that one is kept if there are any. Raises StateError."""
    own, theirs = newest_checkpoint(folder, run), summarise_checkpoint(stage / "checkpoint", run)
    if theirs is None or not theirs.is_whole:
        raise StateError("its checkpoint is incomplete")
    position = continued_position(own.manifest.get("stream") if own else None, theirs.manifest.get("stream"))
    atomic_write(theirs.path / MANIFEST, json.dumps({**theirs.manifest, "stream": position}, indent=1).encode())
    lost = sum(max(0, count - theirs.credit.get(one, 0)) for one, count in own.credit.items()) if own else 0
    left = keep_checkpoint(folder, own.path) if own is not None and lost else None
    (folder / RESULT_FILE).unlink(missing_ok=True)  # this peer's proposal, for the weights that are replaced
    if has_private_scores(run, folder):
        for name in (VALIDATION_FILE, SCORECARD_FILE):
            (stage / "notes" / name).unlink(missing_ok=True)
    if (record := stage / "notes" / VALIDATION_FILE).is_file():
        older = all_checkpoints(folder / BEST_FOLDER)
        if (stage / "best").is_dir():
            _add_numbered(stage / "best", folder / BEST_FOLDER)
        os.replace(record, folder / VALIDATION_FILE)
        for path in older:
            shutil.rmtree(path, ignore_errors=True)
    if names := learnt_names(read_names(stage / "notes") | read_names(folder), {}, ()):
        atomic_write(folder / NAMES_FILE, json.dumps(names, indent=1).encode())
    with contextlib.suppress(FileNotFoundError):  # it names the weights that it is about
        os.replace(stage / "notes" / SCORECARD_FILE, folder / SCORECARD_FILE)
    _add_numbered(theirs.path, folder / "checkpoints")
    return lost, left


def continued_position(own: Any, theirs: Any) -> Any:
    """This peer's position in its text, with the shared rows that the other peer has read (data/stream/
    shared_stream.py). The rest of a position is about text that only its peer has."""
    with contextlib.suppress(*_UNREADABLE):
        if own or not theirs["unshared"]:
            position = own or {"shared": {}, "own": {}, "unshared": {}, "tokens": {}, "own_rows": {}}
            keys = position["shared"].keys() | theirs["shared"].keys()
            read = {key: _ranges(position["shared"].get(key, ()), theirs["shared"].get(key, ())) for key in keys}
            return {**position, "shared": read}
    return own or {}


def _ranges(*lists: Iterable[Collection[int]]) -> list[tuple[int, int]]:
    return sorted({(int(first), int(end)) for ranges in lists for first, end in ranges})


def _add_numbered(source: Path, folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    target = folder / f"{max((int(path.name) for path in all_checkpoints(folder)), default=0) + 1:06d}"
    sync_folder(source)
    os.rename(source, target)
    sync_folder(folder)
    return target


def _link_folder(source: Path, target: Path) -> None:
    def link(old: str, new: str) -> None:
        try:
            os.link(old, new)
        except OSError:  # a file system without hard links
            shutil.copyfile(old, new)

    shutil.copytree(source, target, copy_function=link)
