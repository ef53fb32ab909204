"""Finds the states of a run's result in its folder, and stores those that are downloaded."""

from __future__ import annotations

import contextlib
import shutil
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from swarm.averaging.catch_up.download import DownloadTarget
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.config import RunConfig
from swarm.errors import HomeError, StateError
from swarm.model.fragments import fragments_of
from swarm.model.skeleton import build_skeleton
from swarm.network.wire.records import Tip
from swarm.train.storage import checkpoint, state_file
from swarm.train.storage.checkpoint import BEST_FOLDER, Checkpoint
from swarm.train.storage.spare_disk import with_spares

FINAL_FOLDER = "checkpoints"
DOWNLOAD_FOLDER = "downloads"
"""States wait here until all have arrived, so that only one of them is in memory at a time"""


class StoredWeights:
    """The states that it returns are mapped from their files."""

    def __init__(self, run: RunConfig, folder: Path) -> None:
        """`folder`: of the run."""
        self._folder, self._num_buffers = folder, outer_step.num_buffers(run)
        self._numels = {one.index: fragment_layout(one).numel for one in fragments_of(run, build_skeleton(run))}

    @property
    def model_bytes(self) -> int:
        """Size of a checkpoint with all fragments."""
        return sum(state_file.file_bytes(numel, self._num_buffers) for numel in self._numels.values())

    def find(self, tips: Sequence[Tip | None]) -> Checkpoint:
        """Those states with these tips that are in any checkpoint."""
        states: dict[int, GlobalState] = {}
        commits: dict[int, list[Commit]] = {}
        for name in (FINAL_FOLDER, BEST_FOLDER):
            for path in reversed(checkpoint.all_checkpoints(self._folder / name)):
                found = self._load(path, [index for index in _matching(path, tips) if index not in states])
                states |= {state.fragment: state for state in found.states}
                commits |= found.commits
        return Checkpoint([states[index] for index in sorted(states)], commits=commits)

    def spares(self) -> list[GlobalState]:
        return with_spares([], self._folder, numels=self._numels, num_buffers=self._num_buffers)

    def store(
        self,
        name: str,
        tips: Sequence[Tip | None],
        fragments: Sequence[int],
        download: Callable[[DownloadTarget], GlobalState],
    ) -> None:
        """Make these fragments, at their `tips`, the newest checkpoint in the folder `name`. Raises HomeError, and the
        StateError of `download`; fragments that have arrived are kept for the next call."""
        newest = checkpoint.all_checkpoints(self._folder / name)[-1:]
        if not fragments or (newest and set(fragments) <= set(_matching(newest[0], tips))):
            return
        found = self.find(tips)
        states = {state.fragment: state for state in found.states}
        for index in fragments:
            if index not in states and (tip := tips[index]) is not None:
                states[index] = self._fetch(index, tip, download)
        position = self._load(newest[0], []).stream if newest else {}
        checkpoint.write_checkpoint(
            self._folder / name,
            Checkpoint([states[index] for index in sorted(states)], position, found.commits),
            num_fragments=len(self._numels),
            keep=1 if name == BEST_FOLDER else None,
        )
        shutil.rmtree(self._folder / DOWNLOAD_FOLDER, ignore_errors=True)

    def _fetch(self, index: int, tip: Tip, download: Callable[[DownloadTarget], GlobalState]) -> GlobalState:
        file, shape = self._folder / DOWNLOAD_FOLDER / _file_name(index), self._shape(index)
        for path in (file, self._folder / "spares" / file.name):
            with contextlib.suppress(StateError, OSError):
                return state_file.read_state(path, fragment=index, tip=tip, **shape)
        try:
            file.parent.mkdir(exist_ok=True)
            state_file.write_state(file, download(DownloadTarget(index, tip.digest, **shape)))
            return state_file.read_state(file, fragment=index, tip=tip, **shape)
        except OSError as error:
            raise HomeError(f"cannot write {file}", why=str(error), do="free some disk space") from None

    def _shape(self, index: int) -> Mapping[str, int]:
        return {"numel": self._numels[index], "num_buffers": self._num_buffers}

    def _load(self, path: Path, fragments: Sequence[int]) -> Checkpoint:
        """Empty if the checkpoint is damaged."""
        numels = {index: self._numels[index] for index in fragments}
        with contextlib.suppress(StateError):
            return checkpoint.load(path, numels=numels, num_fragments=len(self._numels), num_buffers=self._num_buffers)
        return Checkpoint([])


def _matching(path: Path, tips: Sequence[Tip | None]) -> list[int]:
    """The fragments of which the checkpoint at `path` claims to have these tips."""
    found = []
    for index, tip in enumerate(tips):
        with contextlib.suppress(StateError, OSError):
            if state_file.read_tip(path / _file_name(index)) == (index, tip):
                found.append(index)
    return found


def _file_name(index: int) -> str:
    return f"fragment-{index:03d}.safetensors"
