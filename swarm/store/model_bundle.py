"""A model on its way to another peer, without the objects that it lists. Its names are also used on the wire:

checkpoint/*    the reference to the newest checkpoint
best/*          the reference to the checkpoint that did best on held-out text
notes/*         the validation record, the scorecard, the contributors' names and the notes of training scripts

The receiver pulls the objects under a lease, and then adopts the bundle.
"""

import contextlib
import json
import secrets
import shlex
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from swarm.config import RunConfig
from swarm.errors import StateError, one_line
from swarm.home.entries import UNREADABLE, StoredFile
from swarm.home.run_store import RunStore
from swarm.home.transaction import Transaction, next_numbered, numbered_folders
from swarm.host.blobs import Blob, open_blob
from swarm.host.files import remove_folder
from swarm.store.checkpoints import as_newest, copy_newest
from swarm.store.garbage import open_objects
from swarm.store.models import NO_MODEL, StoredModel, Wanted, best_model, newest_model, stored_progress
from swarm.store.references import FILE_NAME, MANIFEST, Files, Reference, add_reference, fragment_name

CHECKPOINT, BEST, NOTES = BUNDLE_GROUPS = "checkpoint", RunStore.best.name, "notes"
MAX_KEPT_NAMES = 2000
MAX_BUNDLE_BYTES = 2**28


class DamagedCheckpoint(StateError):
    """A checkpoint from another peer was rejected, and nothing was changed."""


@dataclass(frozen=True)
class Adopted:
    lost_tokens: int = 0
    """Tokens of the previous checkpoint that the new one lacks"""
    kept: Path | None = None
    """Where the previous checkpoint is kept, if it has such tokens"""


def in_group(group: str, files: Files) -> Files:
    return {f"{group}/{name}": content for name, content in files.items()}


def note_name(file: StoredFile) -> str:
    return f"{NOTES}/{file.path.name}"


def pack(store: RunStore, run: RunConfig, newest: Reference, *, with_scores: bool) -> Files:
    """The bundle with a checkpoint of `store`. Raises OSError."""
    bundle = in_group(CHECKPOINT, newest.files())
    notes = [store.names, store.loop_notes]
    if with_scores:
        notes.append(store.scorecard)
        best = best_model(store, Wanted(run.fragments)).checkpoint
        if best is not None or not numbered_folders(store.best):  # the record of a damaged checkpoint is of no use
            notes.append(store.validation)
        if best is not None and store.validation.exists():
            bundle |= in_group(BEST, best.files())
    return bundle | {note_name(file): content for file in notes if (content := file.read(bytes)) is not None}


def listed_objects(store: RunStore, bundle: Files) -> dict[str, str]:
    """The digest of each object that a bundle lists, by the name of its file in a mailbox. Raises DamagedCheckpoint."""
    try:
        found = {group: _reference_in(store, bundle, group) for group in (CHECKPOINT, BEST)}
    except UNREADABLE as error:
        raise DamagedCheckpoint("its checkpoint is damaged", why=one_line(error)) from None
    entries = [(group, entry) for group, reference in found.items() if reference for entry in reference.entries]
    return {f"{group}/{fragment_name(entry.fragment)}": entry.digest for group, entry in entries}


def object_blobs(store: RunStore, bundle: Files) -> dict[str, Blob]:
    """The objects of a bundle from `pack`, which stay readable if they are deleted. Raises OSError and SwarmError."""
    objects = open_objects(store)
    return {name: open_blob(objects.path(digest)) for name, digest in listed_objects(store, bundle).items()}


def wants_model(store: RunStore, run: RunConfig, rank: tuple[int, int]) -> bool:
    """Whether another peer's checkpoint with this `StoredModel.rank` should replace the stored one."""
    own = newest_model(store, Wanted(run.fragments))
    return not own.states or (rank > own.rank and not stored_progress(store, run).is_final)


def adopt(
    store: RunStore, bundle: Files, run: RunConfig, *, with_scores: bool = True, result: bytes | None = None
) -> Adopted:
    """Verify another peer's model, whose objects are in `store`, and make it the newest one together with its scores.
    After a crash, the store has all of it or none. The previous checkpoint is kept.

    `with_scores` is False if this peer validates on other rows than the sender. If the weights are those of a
    `result`, that is stored with them, and the bundle needs only what this peer lacks or holds.
    Raises DamagedCheckpoint, HomeError and OSError."""
    with open_objects(store).writing(listed_objects(store, bundle).values()):
        own = newest_model(store, Wanted(run.fragments))
        theirs = _verified(store, bundle, CHECKPOINT, run, own)
        best = _verified(store, bundle, BEST, run, own)
        if result is None and len(theirs.states) < run.fragments:
            raise DamagedCheckpoint("its checkpoint is incomplete")

        scratch = store.checkpoints / f".adoption-{secrets.token_hex(4)}.tmp"
        changes = Transaction(store.folder, scratch)
        try:
            _take_names(store, bundle, changes)
            _take_note(store.loop_notes, bundle, changes)
            has_record = with_scores and _take_note(store.validation, bundle, changes)
            if with_scores:
                _take_note(store.scorecard, bundle, changes)
            if best.checkpoint is not None and (has_record or result is not None):
                changes.replace_numbered(store.best, _group(bundle, BEST))
            elif has_record and result is None:
                changes.delete(store.best)  # the new record does not describe it
            if result is None:
                changes.delete(store.result.path)  # this peer's proposal, for the weights that are replaced
            else:
                changes.write(store.result.path, result)
            adopted = _take_checkpoint(store, own, theirs, _group(bundle, CHECKPOINT), changes)
            changes.commit()
            copy_newest(store)
        finally:
            remove_folder(scratch)
    return adopted


def keep_checkpoint(store: RunStore, path: Path) -> Path:
    """Add the checkpoint at `path` to the left histories, and return its place there. Raises OSError and SwarmError."""
    objects = open_objects(store)
    checkpoint = Reference.read(store, path)
    with objects.holding(checkpoint.entries):
        return add_reference(store.left_histories, checkpoint.files())


def export_command(path: Path) -> str:
    """The command that recovers the model in the checkpoint at `path`."""
    return f"swarm export FOLDER --home {shlex.quote(str(path))}"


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


def _group(bundle: Files, group: str) -> Files:
    """Names from the network become paths only if a reference has such files."""
    files = {name.partition("/")[2]: content for name, content in bundle.items() if name.startswith(f"{group}/")}
    return {name: content for name, content in files.items() if FILE_NAME.fullmatch(name)}


def _reference_in(store: RunStore, bundle: Files, group: str) -> Reference | None:
    files = _group(bundle, group)
    return Reference.parse(store, store.pending, files[MANIFEST]) if files else None


def _verified(store: RunStore, bundle: Files, group: str, run: RunConfig, own: StoredModel) -> StoredModel:
    """Return the model in one group of the bundle, once it is verified. Raises DamagedCheckpoint."""
    sizes = {state.fragment: state.sizes for state in own.states}
    try:
        if (reference := _reference_in(store, bundle, group)) is None:
            return NO_MODEL
        reference.check_run(run.fragments)
        states = [reference.state(entry) for entry in reference.entries]
        for state in states:
            state.verify()
            if state.sizes != sizes.get(state.fragment, state.sizes):
                raise ValueError(f"{state.path.name} belongs to another model")
    except UNREADABLE as error:
        raise DamagedCheckpoint("its checkpoint is damaged", why=one_line(error)) from None
    return StoredModel(reference, states)


def _read_note(file: StoredFile, bundle: Files) -> Mapping[str, Any] | None:
    """A damaged note is left out, since the weights are good without it."""
    with contextlib.suppress(*UNREADABLE):
        if isinstance(found := json.loads(bundle[note_name(file)]), dict):
            return found
    return None


def _take_note(file: StoredFile, bundle: Files, changes: Transaction) -> bool:
    """Returns whether the bundle has this note."""
    if has_note := _read_note(file, bundle) is not None:
        changes.write(file.path, bundle[note_name(file)])
    return has_note


def _take_names(store: RunStore, bundle: Files, changes: Transaction) -> None:
    if theirs := _read_note(store.names, bundle):
        merged = {**theirs, **(store.names.read_dict() or {})}
        names = [(peer_id, name) for peer_id, name in merged.items() if isinstance(name, str)]
        changes.write(store.names.path, json.dumps(dict(names[-MAX_KEPT_NAMES:]), indent=1).encode())


def _take_checkpoint(
    store: RunStore, own: StoredModel, theirs: StoredModel, files: Files, changes: Transaction
) -> Adopted:
    if theirs.checkpoint is None:
        return Adopted()
    manifest = theirs.checkpoint.manifest
    position = continued_position(own.checkpoint.manifest["stream"] if own.checkpoint else None, manifest["stream"])
    changes.append(store.checkpoints, as_newest(store, files, stream=position))
    if own.checkpoint is None or not (lost_tokens := _lost_tokens(own, theirs)):
        return Adopted()
    changes.append(store.left_histories, own.checkpoint.files())
    return Adopted(lost_tokens, next_numbered(store.left_histories))


def _lost_tokens(own: StoredModel, theirs: StoredModel) -> int:
    old = own.states[0]
    try:
        credit = {state.fragment: state for state in theirs.states}[old.fragment].credit
        return sum(max(0, count - credit.get(peer_id, 0)) for peer_id, count in old.credit.items())
    except UNREADABLE:  # when in doubt, the old model is kept
        return old.tokens
