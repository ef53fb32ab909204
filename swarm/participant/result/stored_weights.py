"""Finds the states of a run's result in its folder, and stores those that are downloaded."""

import contextlib
import dataclasses
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from swarm.averaging.catch_up.download import DownloadTarget
from swarm.averaging.catch_up.partial_state import StateOnDisk
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.averaging.state.state_store import StateStore
from swarm.config import RunConfig
from swarm.errors import HomeError, StateError
from swarm.host import operations
from swarm.host.files import replace_path
from swarm.host.spool import DiskSpool, Spool
from swarm.host.store.adoption import Parcel, adopt
from swarm.host.store.checkpoints import intact_checkpoints
from swarm.host.store.run_store import RunStore, scratch_folder
from swarm.host.store.states import state_name
from swarm.model.specs import FragmentSpec
from swarm.network.chunk_transfer import LARGE_BYTES, require_room
from swarm.network.wire.records import Tip
from swarm.train.storage import checkpoint, state_file
from swarm.train.storage.checkpoint import Checkpoint
from swarm.train.storage.result_file import RunResult
from swarm.train.storage.spare_disk import with_spares
from swarm.train.storage.validation_record import read_validations
lazy from swarm.model.fragments import fragments_of
lazy from swarm.model.skeleton import build_skeleton

Download = Callable[[DownloadTarget, Spool | None], GlobalState]


class StoredWeights:
    """The states that it returns are mapped from their files, or read by range if the model is large."""

    def __init__(self, run: RunConfig, store: RunStore, fragments: Sequence[FragmentSpec] = ()) -> None:
        """A training script passes its `fragments`, which the run does not describe."""
        self._run = run
        self._store = store
        self._num_buffers = outer_step.num_buffers(run)
        self._numels = {one.index: fragment_layout(one).numel for one in fragments or _model_fragments(run)}
        self.states = StateStore.for_reading(self._numels)

    @property
    def model_bytes(self) -> int:
        """Size of a checkpoint with all fragments."""
        return sum(state_file.file_bytes(numel, self._num_buffers) for numel in self._numels.values())

    @property
    def is_large(self) -> bool:
        return self.model_bytes >= LARGE_BYTES

    def find(self, tips: Sequence[Tip | None]) -> Checkpoint:
        """Those states with these tips that are in any checkpoint."""
        states: dict[int, GlobalState] = {}
        commits: dict[int, list[Commit]] = {}
        for folder in (self._store.checkpoints, self._store.best):
            for path in reversed(checkpoint.all_checkpoints(folder)):
                found = self._load(path, [index for index in _matching(path, tips) if index not in states])
                states |= {state.fragment: state for state in found.states}
                commits |= found.commits
        return Checkpoint([states[index] for index in sorted(states)], commits=commits)

    def spares(self) -> list[GlobalState]:
        return with_spares([], self._store, numels=self._numels, num_buffers=self._num_buffers)

    def store(self, result: RunResult, fragments: Sequence[int], download: Download, *, is_new: bool) -> None:
        """Adopt a result together with these fragments of its weights. Unless it `is_new`, nothing is written if they
        are there. Raises HomeError and StateError; what has arrived is kept for the next call."""
        store = self._store
        try:
            final = self._gather(store.checkpoints, result.final, fragments, download)
            best = None
            if result.best and len(fragments) == self._run.fragments:
                best = self._gather(store.best, result.best, fragments, download)
            if final or best or is_new:
                self._adopt(result, final, best)
        except OSError as error:
            raise HomeError(f"cannot write to {store.folder}", why=str(error), do="free some disk space") from None

    def _gather(
        self, folder: Path, tips: Sequence[Tip | None], fragments: Sequence[int], download: Download
    ) -> Checkpoint | None:
        """These fragments at their `tips`, or None if the newest undamaged checkpoint in `folder` has them."""
        newest = next(intact_checkpoints(folder, self._run.fragments), None)
        if not fragments or (newest and set(fragments) <= set(_matching(newest.path, tips))):
            return None
        found = self.find(tips)
        states = {state.fragment: state for state in found.states}
        missing = {index: tip for index in fragments if index not in states and (tip := tips[index]) is not None}
        if missing:
            states |= self._fetch_all(missing, download, self._store.downloads / folder.name)
        return Checkpoint([states[index] for index in sorted(states)], commits=found.commits)

    def _fetch_all(self, tips: Mapping[int, Tip], download: Download, folder: Path) -> dict[int, GlobalState]:
        """States wait in `folder` until all have arrived, so that only one of them is in memory at a time."""
        total = sum(state_file.file_bytes(self._numels[index], self._num_buffers) for index in tips)
        folder.mkdir(parents=True, exist_ok=True)
        spares = [self._store.spares / state_name(index) for index in tips]
        stored = sum(path.stat().st_size for path in [*folder.iterdir(), *spares] if path.exists())
        require_room(folder, total - stored)
        with operations.track("downloading the result", total, operations.TRANSFERRED):
            operations.skip(sum(path.stat().st_size for path in folder.iterdir()), operations.TRANSFERRED)
            return {index: self._fetch(index, tip, download, folder) for index, tip in tips.items()}

    def _fetch(self, index: int, tip: Tip, download: Download, folder: Path) -> GlobalState:
        file = folder / state_name(index)
        shape = self._shape(index)
        for path in (file, self._store.spares / file.name):
            with contextlib.suppress(StateError, OSError):
                return state_file.read_state(path, fragment=index, tip=tip, store=self.states, **shape)
        wanted = DownloadTarget(index, tip.digest, **shape)
        if self.is_large:
            spool = DiskSpool(folder)
            partial = folder / StateOnDisk(spool, wanted.shape, tip).name
            state_file.complete_state(partial, download(wanted, spool))
            replace_path(partial, file)
        else:
            state_file.write_state(file, download(wanted, None))
        state = state_file.read_state(file, fragment=index, tip=tip, store=self.states, **shape)
        state_file.note_file(state, file, state_file.sha256(file))  # the checkpoint links to it
        return state

    def _adopt(self, result: RunResult, final: Checkpoint | None, best: Checkpoint | None) -> None:
        store = self._store
        store.downloads.mkdir(exist_ok=True)
        with scratch_folder(store.downloads / "parcel") as folder:
            parcel = Parcel(folder)
            for weights, place in ((final, parcel.checkpoint), (best, parcel.best)):
                if weights is not None:
                    written = checkpoint.write_checkpoint(
                        store.checkpoints, weights, num_fragments=self._run.fragments, keep=None, into=folder
                    )
                    replace_path(written, place)
            self._add_scores(parcel, result)
            adopt(store, folder, self._run, result=result.model_dump_json().encode())
        shutil.rmtree(store.downloads, ignore_errors=True)

    def _add_scores(self, parcel: Parcel, result: RunResult) -> None:
        """Keep the validation record in step with the best checkpoint, which may be replaced."""
        record = read_validations(self._store)
        best = result.best_score
        if record is not None and best is not None and best.held_out == record.held_out and best != record.best:
            parcel.notes.mkdir()
            parcel.note(self._store.validation).write(dataclasses.replace(record, best=best).to_json())

    def _shape(self, index: int) -> Mapping[str, int]:
        return {"numel": self._numels[index], "num_buffers": self._num_buffers}

    def _load(self, path: Path, fragments: Sequence[int]) -> Checkpoint:
        """Empty if the checkpoint is damaged."""
        numels = {index: self._numels[index] for index in fragments}
        with contextlib.suppress(StateError):
            return checkpoint.load(
                path,
                numels=numels,
                num_fragments=len(self._numels),
                num_buffers=self._num_buffers,
                store=self.states,
            )
        return Checkpoint([])


def _model_fragments(run: RunConfig) -> Sequence[FragmentSpec]:
    return fragments_of(run, build_skeleton(run))


def _matching(path: Path, tips: Sequence[Tip | None]) -> list[int]:
    """The fragments of which the checkpoint at `path` claims to have these tips."""
    found = []
    for index, tip in enumerate(tips):
        with contextlib.suppress(StateError, OSError):
            if state_file.read_tip(path / state_name(index)) == (index, tip):
                found.append(index)
    return found
