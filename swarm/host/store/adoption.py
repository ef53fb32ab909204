"""Moves a model between the folders of two peers. On the way it is a parcel, whose names are also used on the wire:

checkpoint/*    the newest checkpoint
best/*          the checkpoint that did best on held-out text
notes/*         the validation record, the scorecard and the contributors' names
"""

import contextlib
import json
import shutil
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.errors import StateError, one_line
from swarm.host.files import atomic_write
from swarm.host.store.checkpoints import MANIFEST, StoredCheckpoint, intact_checkpoints, link_checkpoint
from swarm.host.store.entries import UNREADABLE, Recovery, StoredFile
from swarm.host.store.run_store import RunStore
from swarm.host.store.transaction import Transaction, next_numbered, numbered_folders

PARCEL_GROUPS = ("checkpoint", "best", "notes")
MAX_KEPT_NAMES = 2000


class DamagedCheckpoint(StateError):
    """A checkpoint from another peer was rejected, and nothing was changed."""


class Parcel:
    """The places in the folder of a parcel."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.checkpoint = folder / "checkpoint"
        self.best = folder / "best"
        self.notes = folder / "notes"

    def note(self, file: StoredFile) -> StoredFile:
        """The parcel's version of a file of the run."""
        return StoredFile(self.notes / file.path.name, Recovery.IGNORE)


@dataclass(frozen=True)
class Adopted:
    lost_tokens: int = 0
    """Tokens of the previous checkpoint that the new one lacks"""
    kept: Path | None = None
    """Where the previous checkpoint is kept for good, if it has such tokens"""


def pack(
    store: RunStore, run: RunConfig, newest: StoredCheckpoint, parcel: Parcel, *, with_scores: bool
) -> dict[str, Path]:
    """Fill an empty parcel, since checkpoints are deleted while a peer trains. Returns its files by their names on the
    wire. Raises OSError."""
    link_checkpoint(newest.path, parcel.checkpoint)
    parcel.notes.mkdir()
    notes = [store.names]
    if with_scores:
        notes.append(store.scorecard)
        best = next(intact_checkpoints(store.best, run.fragments), None)
        if best is not None or not numbered_folders(store.best):  # the record of a damaged checkpoint is of no use
            notes.append(store.validation)
        if best is not None and store.validation.exists():
            link_checkpoint(best.path, parcel.best)
    for file in notes:
        with contextlib.suppress(FileNotFoundError):
            shutil.copyfile(file.path, parcel.note(file).path)
    return {f"{path.parent.name}/{path.name}": path for path in parcel.folder.glob("*/[a-z]*")}


def adopt(
    store: RunStore, folder: Path, run: RunConfig, *, with_scores: bool = True, result: bytes | None = None
) -> Adopted:
    """Verify another peer's model in the parcel at `folder`, and make it the newest one together with its scores.
    After a crash, the store has all of it or none. The previous checkpoint is kept.

    `with_scores` is False if this peer validates on other rows than the sender. If the weights are those of a
    `result`, that is stored with them, and the parcel needs only what this peer lacks or holds.
    Raises DamagedCheckpoint, HomeError and OSError."""
    parcel = Parcel(folder)
    own = store.newest_checkpoint(run)
    theirs = _verified(parcel.checkpoint, run, own)
    best = _verified(parcel.best, run, own)
    if result is None and (theirs is None or not theirs.is_whole):
        raise DamagedCheckpoint("its checkpoint is incomplete")

    changes = Transaction(store.folder, parcel.folder / ".changes")
    _take_names(store, parcel, changes)
    has_record = with_scores and _take_note(store.validation, parcel, changes)
    if with_scores:
        _take_note(store.scorecard, parcel, changes)
    if best is not None and (has_record or result is not None):
        changes.replace_numbered(store.best, best.path)
    elif has_record and result is None:
        changes.delete(store.best)  # the new record does not describe it
    if result is None:
        changes.delete(store.result.path)  # this peer's proposal, for the weights that are replaced
    else:
        changes.write(store.result.path, result)
    adopted = _take_checkpoint(store, own, theirs, changes) if theirs else Adopted()
    changes.commit()
    return adopted


def continued_position(own: Any, theirs: Any) -> Any:
    """This peer's position in its text, with the shared or divided rows that the other peer has read (data/stream/
    shared_stream.py, data/shared/division.py). The rest of a position is about text that only its peer has."""
    with contextlib.suppress(*UNREADABLE):
        if "divided" in theirs:
            position = own or {}
            return {**position, "divided": _read_by_either(position.get("divided", {}), theirs["divided"])}
        if own or not theirs["unshared"] or "divided" in theirs["unshared"]:
            position = own or {"shared": {}, "own": {}, "unshared": {}, "tokens": {}, "own_rows": {}}
            unshared = continued_position(position["unshared"], theirs["unshared"])
            return {**position, "shared": _read_by_either(position["shared"], theirs["shared"]), "unshared": unshared}
    return own or {}


def _read_by_either(own: Any, theirs: Any) -> dict[str, list[tuple[int, int]]]:
    return {key: _ranges(own.get(key, ()), theirs.get(key, ())) for key in own.keys() | theirs.keys()}


def _ranges(*lists: Iterable[Collection[int]]) -> list[tuple[int, int]]:
    return sorted({(int(first), int(end)) for ranges in lists for first, end in ranges})


def _verified(path: Path, run: RunConfig, own: StoredCheckpoint | None) -> StoredCheckpoint | None:
    """None if the parcel has no such checkpoint. Raises DamagedCheckpoint."""
    if not path.exists():
        return None
    sizes = {state.fragment: list(map(len, state.spans)) for state in own.states} if own else {}
    try:
        found = StoredCheckpoint.read(path, run.fragments)
        for state in found.states:
            state.check_digest()  # the hash of the file misses damage from before it was written
            if state.fragment in sizes and list(map(len, state.spans)) != sizes[state.fragment]:
                raise ValueError(f"{state.path.name} belongs to another model")
    except UNREADABLE as error:
        raise DamagedCheckpoint("its checkpoint is damaged", why=one_line(error)) from None
    return found


def _take_note(file: StoredFile, parcel: Parcel, changes: Transaction) -> bool:
    """Returns whether the parcel has this note. A damaged one is left out, since the weights are good without it."""
    note = parcel.note(file)
    if note.read_dict() is None:
        return False
    changes.write(file.path, note.path.read_bytes())
    return True


def _take_names(store: RunStore, parcel: Parcel, changes: Transaction) -> None:
    if theirs := parcel.note(store.names).read_dict():
        merged = theirs | (store.names.read_dict() or {})
        names = [(peer_id, name) for peer_id, name in merged.items() if isinstance(name, str)]
        changes.write(store.names.path, json.dumps(dict(names[-MAX_KEPT_NAMES:]), indent=1).encode())


def _take_checkpoint(
    store: RunStore, own: StoredCheckpoint | None, theirs: StoredCheckpoint, changes: Transaction
) -> Adopted:
    position = continued_position(own.manifest["stream"] if own else None, theirs.manifest["stream"])
    atomic_write(theirs.path / MANIFEST, json.dumps({**theirs.manifest, "stream": position}, indent=1).encode())
    changes.append(store.checkpoints, theirs.path)
    lost_tokens = _lost_tokens(own, theirs) if own else 0
    if own is None or not lost_tokens:
        return Adopted()
    copy = theirs.path.with_name(".previous")
    link_checkpoint(own.path, copy)
    changes.append(store.left_histories, copy)
    return Adopted(lost_tokens, next_numbered(store.left_histories))


def _lost_tokens(own: StoredCheckpoint, theirs: StoredCheckpoint) -> int:
    old = own.states[0]
    try:
        credit = {state.fragment: state for state in theirs.states}[old.fragment].credit
        return sum(max(0, count - credit.get(peer_id, 0)) for peer_id, count in old.credit.items())
    except UNREADABLE:  # when in doubt, the old model is kept
        return old.tokens
