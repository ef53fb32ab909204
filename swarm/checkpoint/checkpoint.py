"""Checkpoints: global state on disk, so that a peer can resume, or a whole swarm that was switched off.

A checkpoint is a reference (store/references.py) to the fragments that a peer holds. A peer that starts again with
other fragments reads those that it still holds, and gets the rest from other peers.

It holds the global state, which all peers agree on, and this peer's position in its text. A peer that leaves skips and
repeats no text: what it has learned is in a round or saved with its drift (paused.py). After a crash, text that was
drawn before the checkpoint and is in no commit is skipped, because the drift of a running peer is only
in memory. Text that was drawn after the checkpoint is drawn again, even where a commit has it. The swarm still
counts every token once, because tokens are counted by commits, and a contribution is in exactly one.
"""

import contextlib
import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from swarm.averaging.commits.messages import Commit
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.state_io import StateReader, write_state
from swarm.config.migration import has_todays_rules
from swarm.errors import DiskFull, HomeError
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.home.transaction import numbered_folders
from swarm.host import operations
from swarm.network.wire import records
from swarm.store import garbage
from swarm.store.checkpoints import add_checkpoint
from swarm.store.models import Wanted, newest_model
from swarm.store.references import Reference, add_reference, describe


@dataclass(frozen=True)
class Checkpoint:
    states: list[GlobalState]
    """States of the held fragments, in their order in the run"""
    stream: dict[str, Any] = field(default_factory=dict)
    """This peer's position in its text"""
    commits: Mapping[int, list[Commit]] = field(default_factory=dict)
    """The newest commits that led to each fragment's state, oldest first"""
    notes: Mapping[str, Any] = field(default_factory=dict)
    """Further values that are written to the manifest"""


def write_checkpoint(store: RunStore, checkpoint: Checkpoint, *, num_fragments: int, into: Path | None = None) -> Path:
    """Write a new checkpoint, or with `into` a reference in that folder of the store, and return its path.
    `num_fragments`: of the run; a checkpoint may hold fewer.

    On a full disk, older checkpoints are deleted, but never the newest. Raises HomeError."""
    states = checkpoint.states
    commits = {
        fragment: json.dumps([commit.document for commit in found], separators=(",", ":")).encode()
        for fragment, found in checkpoint.commits.items()
        if found
    }
    files = describe(states, num_fragments, stream=checkpoint.stream, notes=checkpoint.notes, commits=commits)
    num_bytes = sum(state.num_bytes for state in states)
    folder = into or store.checkpoints
    add = partial(add_checkpoint, store) if folder == store.checkpoints else partial(add_reference, folder)
    try:
        objects = garbage.open_objects(store)
        with (
            operations.track("saving a checkpoint", num_bytes, operations.WRITTEN, topic=operations.CHECKPOINT),
            objects.writing([state.digest for state in states]),
        ):
            for state in states:
                _with_room(store, partial(write_state, objects.path(state.digest), state))
            return _with_room(store, partial(add, files))
    except OSError as error:
        what = f"cannot write a checkpoint to {folder}"
        raise HomeError(what, why=str(error), do="free some disk space; training continues") from None


def keep_best(store: RunStore, states: Sequence[GlobalState]) -> None:
    """Make these states of the whole model the best checkpoint. Raises HomeError."""
    write_checkpoint(store, Checkpoint(list(states)), num_fragments=len(states), into=store.best)
    garbage.drop(store, numbered_folders(store.best)[:-1])


def keep_left_history(store: RunStore, num_fragments: int, states: Sequence[GlobalState], tokens: int) -> Path:
    """Keep the model of a history that this peer leaves for another one, so that a split of the swarm loses nothing.
    `tokens`: how many of theirs the other history lacks. Returns its path. Raises HomeError."""
    left = Checkpoint(list(states), notes={"abandoned_tokens": tokens})
    path = write_checkpoint(store, left, num_fragments=num_fragments, into=store.left_histories)
    garbage.thin_out_histories(store)
    return path


def load_newest(
    store: RunStore, reader: StateReader, *, num_fragments: int, warn: Callable[[str], None] = lambda text: None
) -> Checkpoint | None:
    """The reader's fragments in the newest checkpoint that is undamaged and has any of them; None if there is none.
    `warn` gets a sentence for each damaged one."""
    model = newest_model(store, Wanted(num_fragments, reader.numels, verify=reader.read, warn=warn))
    if (found := model.checkpoint) is None:
        return None
    commits = {state.fragment: read_commits(found, state.fragment) for state in model.states}
    return Checkpoint(reader.states(model), found.manifest["stream"], commits)


def read_commits(checkpoint: Reference, fragment: int) -> list[Commit]:
    """The commits of a fragment in a checkpoint; empty if they are missing or damaged."""
    with contextlib.suppress(*UNREADABLE):
        return [records.parse(Commit, one) for one in json.loads(checkpoint.commits(fragment)) if has_todays_rules(one)]
    return []


def _with_room[T](store: RunStore, write: Callable[[], T]) -> T:
    """A quota shows only when a write fails."""
    while True:
        try:
            return write()
        except DiskFull:
            if not garbage.free_up(store, 1):
                raise
