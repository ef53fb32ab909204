"""Checkpoints: global state on disk, so that a peer can resume, or a whole swarm that was switched off.

    runs/RUN_ID/run.json                        the run config, canonical JSON
    runs/RUN_ID/checkpoints/000042/fragment-000.safetensors   weights, buffer-0...; fp32
    runs/RUN_ID/checkpoints/000042/commits-000.json           the newest commits that led there
    runs/RUN_ID/checkpoints/000042/manifest.json              version, tokens, digest of each fragment; hashes of files

A peer writes the fragments that it holds, and the manifest says which they are, and how many the run has. A peer that
starts again with other fragments reads those that it still holds, and gets the rest from other peers.

A checkpoint is written under a temporary name, synced, and renamed, so it is always whole. autosave.py decides which
are kept. On a full disk older ones are deleted to make room, but never the newest. The newest one that verifies is
loaded: the digest of each state is computed from what was read, so that a flipped bit never gets into the swarm.

It holds the global state, which all peers agree on, and this peer's position in its text. A peer that leaves skips and
repeats no text: what it has learnt is in a round or saved with its drift (paused.py). After a crash, text that was
drawn before the checkpoint and is in no commit is skipped, because the drift of a running peer is only
in memory. Text that was drawn after the checkpoint is drawn again, even where a commit has it. The swarm still
counts every token once, because tokens are counted by commits, and a contribution is in exactly one.
"""

import contextlib
import json
import shutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from swarm.averaging.commits.messages import Commit
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_store import StateStore
from swarm.config.migration import has_todays_rules
from swarm.errors import BadMessage, DiskFull, HomeError, StateError
from swarm.host import operations
from swarm.host.files import atomic_write, remove_folder, replace_path, sync_folder
from swarm.host.store.checkpoints import MANIFEST, fits_run, read_manifest
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.states import state_name
from swarm.host.store.transaction import next_numbered, numbered_folders
from swarm.network.wire import records
from swarm.network.wire.records import Tip
from swarm.train.storage import state_file

KEPT_CHECKPOINTS = 3
NOT_HELD = {"held": False}
"""The notes of a checkpoint of fragments that the peer does not train, and so cannot roll back"""


@dataclass(frozen=True)
class Checkpoint:
    states: list[GlobalState]
    """States of the held fragments, in their order in the run"""
    stream: dict[str, Any] = field(default_factory=dict)
    """this peer's position in its text"""
    commits: Mapping[int, list[Commit]] = field(default_factory=dict)
    """fragment -> the newest commits that led to its state, oldest first"""
    notes: Mapping[str, Any] = field(default_factory=dict)
    """written to the manifest, for `read_notes`"""


def write_checkpoint(
    folder: Path,
    checkpoint: Checkpoint,
    *,
    num_fragments: int,
    keep: int | None = KEPT_CHECKPOINTS,
    into: Path | None = None,
) -> Path:
    """Write a new checkpoint below `folder` and return its path. Raises HomeError; the newest older one is then still
    there. `num_fragments`: of the run; a checkpoint may hold fewer. `keep`: how many of the newest ones remain; None:
    all that the disk has room for. With `into`, it is written below that folder, and `folder` only makes room."""
    while True:
        try:
            path = add_checkpoint(into or folder, checkpoint, num_fragments=num_fragments)
            break
        except DiskFull:
            kept = all_checkpoints(folder)
            if len(kept) < 2:
                raise
            shutil.rmtree(kept[0], ignore_errors=True)
            if kept[0].exists():
                raise
    for old in all_checkpoints(folder)[:-keep] if keep else ():
        remove_folder(old)
    return path


def add_checkpoint(folder: Path, checkpoint: Checkpoint, *, num_fragments: int) -> Path:
    """Like `write_checkpoint`, but deletes no other checkpoint."""
    num_bytes = sum(state.num_bytes for state in checkpoint.states)
    with operations.track("saving a checkpoint", num_bytes, operations.WRITTEN, topic=operations.CHECKPOINT):
        return _write(folder, checkpoint, num_fragments)


def _write(folder: Path, checkpoint: Checkpoint, num_fragments: int) -> Path:
    target = next_numbered(folder)
    temporary = folder / f".{target.name}.tmp"
    shutil.rmtree(temporary, ignore_errors=True)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        temporary.mkdir()
        manifest: dict[str, Any] = {
            "num_fragments": num_fragments,
            "fragments": [],
            "files": {},
            "stream": checkpoint.stream,
            **({"notes": checkpoint.notes} if checkpoint.notes else {}),
        }
        for state in checkpoint.states:
            name = state_name(state.fragment)
            manifest["files"][name] = state_file.write_state(temporary / name, state)
            manifest["fragments"].append(
                {
                    "fragment": state.fragment,
                    "version": state.version,
                    "tokens": state.tokens,
                    "digest": state.digest,
                }
            )
            commits = [commit.document for commit in checkpoint.commits.get(state.fragment, ())]
            if commits:
                name = _commits_name(state.fragment)
                atomic_write(temporary / name, json.dumps(commits, separators=(",", ":")).encode())
                manifest["files"][name] = state_file.sha256(temporary / name)
        atomic_write(temporary / MANIFEST, json.dumps(manifest, indent=1).encode())
        replace_path(temporary, target)
        sync_folder(folder)
    except OSError as error:
        what = f"cannot write a checkpoint to {folder}"
        raise HomeError(what, why=str(error), do="free some disk space; training continues") from None
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    for state in checkpoint.states:
        name = state_name(state.fragment)
        state_file.note_file(state, target / name, manifest["files"][name])
    return target


def remove_unfinished(folder: Path) -> None:
    """Delete what a peer has left that was killed while it wrote a checkpoint."""
    for path in folder.glob(".*.tmp"):
        remove_folder(path)


def read_notes(path: Path) -> dict[str, Any]:
    """The notes of the checkpoint at `path`; empty if it has none or is damaged."""
    with contextlib.suppress(*UNREADABLE):
        return dict(read_manifest(path)["notes"])
    return {}


def newest_span(folder: Path) -> tuple[int, int]:
    """The fragments [first, end) of the newest checkpoint with a readable manifest; (0, 0) if there is none."""
    for path in reversed(all_checkpoints(folder)):
        with contextlib.suppress(*UNREADABLE):
            indices = [int(entry["fragment"]) for entry in read_manifest(path)["fragments"]]
            return min(indices), max(indices) + 1
    return 0, 0


def load_newest(
    folder: Path,
    *,
    numels: Mapping[int, int],
    num_fragments: int,
    num_buffers: int,
    warn: Callable[[str], None] = lambda text: None,
    store: StateStore | None = None,
) -> Checkpoint | None:
    """Load the wanted fragments from the newest checkpoint that is undamaged, belongs to the run and has any of them.
    None where there is none. `warn` gets a sentence for each damaged one.

    `numels`: wanted fragment -> length of its flat vector; `num_fragments`: of the run. `store` is that of
    a peer that trains them; without one, the size of the model decides (`StateStore.for_reading`).
    """
    for path in reversed(all_checkpoints(folder)):
        try:
            found = _load(path, numels, num_fragments, num_buffers, store)
        except (StateError, OSError) as error:
            warn(f"checkpoint {path.name} is damaged and was ignored: {error}")
        else:
            if found.states:
                return found
    return None


def load(
    path: Path, *, numels: Mapping[int, int], num_fragments: int, num_buffers: int, store: StateStore | None = None
) -> Checkpoint:
    """Load the checkpoint at `path`. The other arguments are those of `load_newest`. Raises StateError where it is
    damaged or of another run."""
    try:
        return _load(path, numels, num_fragments, num_buffers, store)
    except (StateError, OSError) as error:
        raise StateError(f"the checkpoint {path} cannot be used", why=str(error), do="choose another one") from None


def newest_states(
    folder: Path, *, numels: Mapping[int, int], num_fragments: int, num_buffers: int, store: StateStore | None = None
) -> list[GlobalState]:
    """Of each of these fragments the newest state in any checkpoint, where there is one: a peer may have held other
    ones before. Damaged checkpoints are passed over. Arguments as in `load_newest`."""
    found: dict[int, GlobalState] = {}
    for path in reversed(all_checkpoints(folder)):
        missing = {index: numel for index, numel in numels.items() if index not in found}
        with contextlib.suppress(StateError, OSError):
            found |= {state.fragment: state for state in _load(path, missing, num_fragments, num_buffers, store).states}
    return [found[index] for index in sorted(found)]


def _load(
    path: Path, numels: Mapping[int, int], num_fragments: int, num_buffers: int, store: StateStore | None
) -> Checkpoint:
    try:
        manifest = read_manifest(path)
        entries = manifest["fragments"]
        files = dict(manifest["files"])
        tips = [records.parse(Tip, {k: e[k] for k in ("version", "tokens", "digest")}) for e in entries]
        indices = [e["fragment"] for e in entries]
        stream = dict(manifest["stream"])
    except (ValueError, KeyError, TypeError, OverflowError, RecursionError, BadMessage) as error:
        raise StateError(f"its manifest cannot be read ({error})") from None
    if not fits_run(manifest, num_fragments):
        raise StateError("it does not hold fragments of this run")
    states = []
    commits = {}
    wanted = [(index, tip) for index, tip in zip(indices, tips, strict=True) if index in numels]
    for index, tip in operations.each("verifying a checkpoint", wanted, "fragments"):
        name = state_name(index)
        if state_file.sha256(path / name) != files.get(name):
            raise StateError(f"{name} does not match its hash")
        states.append(
            state_file.read_state(
                path / name,
                fragment=index,
                tip=tip,
                numel=numels[index],
                num_buffers=num_buffers,
                store=store or StateStore.for_reading(numels),
            )
        )
        state_file.note_file(states[-1], path / name, files[name])
        name = _commits_name(index)
        commits[index] = _commits(path / name, files.get(name))
    return Checkpoint(states, stream, commits)


def _commits_name(fragment: int) -> str:
    return f"commits-{fragment:03d}.json"


def _commits(path: Path, sha256: str | None) -> list[Commit]:
    """Empty where there is no such file, or a damaged one: the state is as good without its commits."""
    with contextlib.suppress(OSError, ValueError, LookupError, TypeError, AttributeError, BadMessage):
        if state_file.sha256(path) == sha256:
            return [records.parse(Commit, one) for one in json.loads(path.read_bytes()) if has_todays_rules(one)]
    return []


def all_checkpoints(folder: Path) -> list[Path]:
    """The paths of all checkpoints, oldest first. They were whole when they were written."""
    return numbered_folders(folder)
