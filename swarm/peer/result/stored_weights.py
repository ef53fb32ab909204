"""Finds the states of a run's result in its folder, and stores those that are downloaded."""

import contextlib
import dataclasses
from collections.abc import Callable, Sequence

from swarm.averaging.catch_up.download import StateShape
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.checkpoint.checkpoint import Checkpoint, read_commits
from swarm.checkpoint.scores.validation_record import read_validations
from swarm.checkpoint.state_io import SavedFiles, StateReader
from swarm.config import RunConfig
from swarm.errors import HomeError
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.hardware.disk_use import folder_bytes
from swarm.model.specs import FragmentSpec
from swarm.network.wire.records import Tip
from swarm.peer.result.result_file import RunResult
from swarm.store.checkpoints import references
from swarm.store.garbage import open_objects, require_room
from swarm.store.model_bundle import BEST, CHECKPOINT, adopt, in_group, note_name
from swarm.store.models import Wanted, best_model, newest_model
from swarm.store.pull import InFile
from swarm.store.references import Files, Reference, ReferenceEntry, describe, spare_states
from swarm.store.state_file import file_bytes
from swarm.store.transfer import LARGE_BYTES
lazy from swarm.model.fragments import fragments_of
lazy from swarm.model.skeleton import build_skeleton

RESULT = "result"
"""Holds the lease on what has arrived of any result, until one is adopted"""

Download = Callable[[StateShape, str, InFile], GlobalState]
"""Fetches the state with a digest into a file. Raises StateError and OSError"""


class StoredWeights:
    """The states that it returns are mapped from their files, or read by range if the model is large.

    A training script passes its `fragments`, which the run does not describe."""

    def __init__(self, run: RunConfig, store: RunStore, fragments: Sequence[FragmentSpec] = ()) -> None:
        self._run = run
        self._store = store
        self._num_buffers = outer_step.num_buffers(run)
        fragments = fragments or fragments_of(run, build_skeleton(run))
        self._numels = {one.index: fragment_layout(one).numel for one in fragments}

    @property
    def model_bytes(self) -> int:
        """Size of a checkpoint with all fragments."""
        return sum(file_bytes(numel, self._num_buffers) for numel in self._numels.values())

    @property
    def is_large(self) -> bool:
        return self.model_bytes >= LARGE_BYTES

    def find(self, tips: Sequence[Tip | None]) -> Checkpoint:
        """Find the states with these tips that are in any checkpoint, and undamaged."""
        reader = StateReader(self._numels, self._num_buffers)
        states = []
        commits = {}
        for entry, checkpoint in self._listed(tips).items():
            with contextlib.suppress(*UNREADABLE):
                states.append(reader.read(checkpoint.state(entry)))
                commits[entry.fragment] = read_commits(checkpoint, entry.fragment)
        return Checkpoint(states, commits=commits)

    def spares(self) -> list[GlobalState]:
        reader = StateReader(self._numels, self._num_buffers)
        states = []
        for spare in spare_states(self._store):
            with contextlib.suppress(*UNREADABLE):
                states.append(reader.read(spare))
        return states

    def store(self, result: RunResult, fragments: Sequence[int], download: Download, *, is_new: bool) -> None:
        """Adopt a result together with these fragments of its weights. Unless it `is_new`, nothing is written if they
        are there. Raises HomeError and StateError; what has arrived is kept for the next call."""
        store = self._store
        run = self._run
        best = result.best if len(fragments) == run.fragments else []
        bundle = self._scores(result)
        entries: set[ReferenceEntry] = set()
        try:
            objects = open_objects(store)
            for group, tips, stored in (CHECKPOINT, result.final, newest_model), (BEST, best, best_model):
                needed = {entry for entry in _entries(tips) if entry.fragment in fragments}
                if needed and needed - set(map(ReferenceEntry.of, stored(store, Wanted(run.fragments)).states)):
                    listed = self._listed(tips)
                    needed |= {entry for entry in listed if objects.has_intact(entry.digest)}
                    commits = {entry.fragment: found.commits(entry.fragment) for entry, found in listed.items()}
                    bundle |= in_group(group, describe(sorted(needed), run.fragments, commits=commits))
                    entries |= needed
            if entries or is_new:
                objects.lease(RESULT, {one.digest for one in objects.leases(RESULT)} | {one.digest for one in entries})
                missing = [entry for entry in sorted(entries) if not objects.has_intact(entry.digest)]
                self._fetch(SavedFiles(objects), missing, download)
                adopt(store, bundle, run, result=result.model_dump_json().encode())
                objects.release(RESULT)
        except OSError as error:
            raise HomeError(f"cannot write to {store.folder}", why=str(error), do="free some disk space") from None

    def _fetch(self, saved: SavedFiles, missing: Sequence[ReferenceEntry], download: Download) -> None:
        total = sum(file_bytes(self._numels[entry.fragment], self._num_buffers) for entry in missing)
        files = [saved.file_for(entry.digest) for entry in missing]
        require_room(self._store.folder, total - folder_bytes(self._store.objects / file.name for file in files))
        with operations.track("downloading the result" if missing else "", total, operations.TRANSFERRED):
            for entry, file in zip(missing, files, strict=True):
                shape = StateShape(entry.fragment, self._numels[entry.fragment], self._num_buffers)
                saved.complete(file, download(shape, entry.digest, file))

    def _listed(self, tips: Sequence[Tip | None]) -> dict[ReferenceEntry, Reference]:
        """Those of these states that a checkpoint lists, each with the newest one that does."""
        checkpoints = list(references(self._store, self._store.checkpoints, self._store.best))
        newest = {entry: checkpoint for checkpoint in reversed(checkpoints) for entry in checkpoint.entries}
        return {entry: newest[entry] for entry in _entries(tips) if entry in newest}

    def _scores(self, result: RunResult) -> Files:
        """Keeps the validation record in step with the best checkpoint, which may be replaced."""
        record = read_validations(self._store)
        best = result.best_score
        if record is None or best is None or best.held_out != record.held_out or best == record.best:
            return {}
        return {note_name(self._store.validation): dataclasses.replace(record, best=best).to_json().encode()}


def _entries(tips: Sequence[Tip | None]) -> list[ReferenceEntry]:
    return [ReferenceEntry(index, tip.version, tip.tokens, tip.digest) for index, tip in enumerate(tips) if tip]
