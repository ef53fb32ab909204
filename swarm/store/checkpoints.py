"""The order of a run's checkpoints. It follows from their manifests, since people copy, move and name the folders.

A manifest has the number of its *history*. A peer begins a new one with each checkpoint that is no further than its
newest, as after it has adopted a shorter history. So the newest checkpoint is

1. one with the states of the result that the owner has signed, or else
2. the one with the most tokens in the last history. A rollback keeps the count of tokens, so it needs no rule.

Earlier releases wrote no such number. `_with_histories` infers it, and the migration stores it.
"""

import contextlib
import json
import os
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from swarm.errors import HomeError
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import is_numbered, next_numbered, numbered_folders
from swarm.host.files import atomic_write, read_file, replace_path
from swarm.store.references import MANIFEST, Files, Reference, add_reference, encode_manifest, modified_at
from swarm.store.state_file import StoredState

RESTARTED = -1
"""The history of releases up to 0.9 in an upgraded folder. They find no weights there, and train from the start"""


@dataclass(frozen=True)
class Placed:
    """A checkpoint with its place in the order."""

    path: Path
    reference: Reference | None
    """None if its manifest is damaged. It then follows the checkpoint with the number before its own"""
    written_at: float
    history: int = 0
    tokens: int = 0

    @property
    def content(self) -> tuple[str, ...]:
        """Equal for all references to the same states."""
        return tuple(self.reference.digests) if self.reference else (str(self.path),)

    @property
    def is_recorded(self) -> bool:
        return self.reference is not None and self.reference.history is not None


def ordered_checkpoints(store: RunStore) -> list[Placed]:
    """All checkpoints, with or without a number, and the newest one last."""
    found = _by_history(store)
    result = _signed_digests(store, found[-1]) if found and not _has_restarted_result(store, found) else set()
    return sorted(found, key=lambda one: result.issuperset(one.content))


def paths_in(store: RunStore, folder: Path) -> list[Path]:
    """The references in a folder of `store`, and the newest one last."""
    return [one.path for one in ordered_checkpoints(store)] if folder == store.checkpoints else numbered_folders(folder)


def references(store: RunStore, *folders: Path) -> Iterator[Reference]:
    """The references in these folders whose manifests can be read. In each folder, the newest comes first."""
    for path in (path for folder in folders for path in reversed(paths_in(store, folder))):
        with contextlib.suppress(*UNREADABLE):
            yield Reference.read(store, path)


def listed_states(store: RunStore, *folders: Path) -> Iterator[tuple[Reference, Sequence[StoredState]]]:
    """Yield the `references` whose objects have the right headers, with these. The weights are not verified."""
    for reference in references(store, *folders):
        with contextlib.suppress(*UNREADABLE):
            yield reference, [reference.state(entry) for entry in reference.entries]


def as_newest(store: RunStore, files: Files, **changes: Any) -> Files:
    """The content of a reference as the next checkpoint, with these changes to its manifest."""
    new = Reference.parse(store, store.checkpoints, files[MANIFEST])
    history = max([0, *(one.history + (_tokens(new) <= one.tokens) for one in _by_history(store))])
    return files | {MANIFEST: encode_manifest(new.manifest | changes | {"history": history, "written_at": time.time()})}


def add_checkpoint(store: RunStore, files: Files) -> Path:
    """Write a reference as the newest checkpoint, and return its path. Raises OSError and HomeError."""
    path = add_reference(store.checkpoints, as_newest(store, files))
    copy_newest(store)
    return path


def copy_newest(store: RunStore) -> None:
    """Copy the newest manifest to where a `RESTARTED` release does not delete it. The checkpoint is whole without."""
    with contextlib.suppress(OSError, HomeError):
        for newest in [one for one in _by_history(store) if one.is_recorded][-1:]:
            store.newest.mkdir(exist_ok=True)
            atomic_write(store.newest / MANIFEST, read_file(newest.path / MANIFEST))


def record_places(store: RunStore) -> None:
    """Store the inferred history and the time in the manifests that lack them. A copy that stands in for a deleted
    checkpoint takes its place, and the result of a `RESTARTED` history goes. Raises OSError and HomeError."""
    found = _by_history(store)
    if _has_restarted_result(store, found):
        store.result.delete()
    if any(one.path == store.newest for one in found):
        replace_path(store.newest, next_numbered(store.checkpoints))
    unrecorded = [(one, one.reference) for one in found if one.reference and not one.is_recorded]
    for one, reference in reversed(unrecorded):  # the newest first, so that it stays the newest after a kill
        recorded = {"history": one.history, "written_at": one.written_at}
        atomic_write(one.path / MANIFEST, encode_manifest(reference.manifest | recorded))
        os.utime(one.path / MANIFEST, (one.written_at, one.written_at))  # see `modified_at`
    if unrecorded:
        copy_newest(store)


def _by_history(store: RunStore) -> list[Placed]:
    numbered = [_read(store, path) for path in numbered_folders(store.checkpoints)]
    named = [_read(store, path) for path in sorted(store.checkpoints.glob("[!.]*/")) if not is_numbered(path)]
    copy = _read(store, store.newest)
    is_upgraded = any(one.is_recorded for one in [copy, *named, *numbered])
    numbered = _with_histories(numbered, is_upgraded=is_upgraded)
    found = [*(_among(numbered, one) for one in named if one.reference), *numbered]
    has_restarted = any(one.history == RESTARTED for one in found)
    if has_restarted and copy.reference and all(one.content != copy.content for one in found):
        found.append(copy)
    return sorted(found, key=lambda one: (one.history, one.tokens))


def _read(store: RunStore, path: Path) -> Placed:
    with contextlib.suppress(*UNREADABLE):
        reference = Reference.read(store, path)
        return Placed(path, reference, reference.written_at, reference.history or 0, _tokens(reference))
    with contextlib.suppress(OSError):
        return Placed(path, None, modified_at(path))
    return Placed(path, None, 0.0)


def _with_histories(numbered: Sequence[Placed], *, is_upgraded: bool) -> list[Placed]:
    """Before an upgrade, only the numbers tell which history the peer has adopted. After it, a checkpoint without a
    history may be from a backup, and has to lead in tokens."""
    placed: list[Placed] = []
    for one in numbered:
        last = placed[-1] if placed else replace(one, history=0, tokens=-1)
        twin = next((other for other in placed if other.content == one.content), None)
        follows_objects = any(other.reference and not other.reference.has_own_states for other in placed)
        if one.reference is None:
            one = replace(one, history=last.history, tokens=last.tokens)
        elif one.is_recorded:
            pass
        elif one.reference.has_own_states and (is_upgraded or follows_objects):
            one = replace(one, history=RESTARTED)
        elif twin is not None:
            one = replace(one, history=twin.history)
        else:
            is_new = not is_upgraded and one.tokens <= last.tokens
            one = replace(one, history=max([0, *(other.history for other in placed)]) + is_new)
        placed.append(one)
    return placed


def _among(numbered: Sequence[Placed], named: Placed) -> Placed:
    """A named checkpoint without a history belongs to the one that was current at its time."""
    if named.is_recorded:
        return named
    earlier = [one.history for one in numbered if one.written_at <= named.written_at]
    return replace(named, history=max([0, *earlier]))


def _signed_digests(store: RunStore, last: Placed) -> set[str]:
    """The final states of the signed result. None once the `last` checkpoint has a later change of the owner."""
    with contextlib.suppress(*UNREADABLE):
        if store.result_signature() and _amendment_in(last) <= json.loads(read_file(store.result.path))["amendment"]:
            return _final_digests(store)
    return set()


def _has_restarted_result(store: RunStore, found: Sequence[Placed]) -> bool:
    """Whether the stored result is that of a release that has trained the run again from its start."""
    final = _final_digests(store)
    return {one.history for one in found if final.issuperset(one.content)} == {RESTARTED}


def _final_digests(store: RunStore) -> set[str]:
    with contextlib.suppress(*UNREADABLE):
        return {tip["digest"] for tip in json.loads(read_file(store.result.path))["final"] if tip}
    return set()


def _amendment_in(checkpoint: Placed) -> int:
    with contextlib.suppress(*UNREADABLE):
        if reference := checkpoint.reference:
            return max(reference.state(entry).schedule.number for entry in reference.entries)
    return 0


def _tokens(reference: Reference) -> int:
    return sum(entry.tokens for entry in reference.entries) // len(reference.entries)
