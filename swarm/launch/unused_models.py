"""Finds the model folders that `--model` has made in a home folder, and that only one run still needs."""

import contextlib
from collections.abc import Iterable
from pathlib import Path

from swarm.config.home_paths import RUN_FILES
from swarm.home.run_store import RunStore
from swarm.home.saved_run import DISPOSABLE_MARKER
from swarm.launch.from_adapter import MERGED_MODELS
from swarm.launch.run_files import RunFile, inputs_path, read_inputs


def freed_with_run(home: Path, run_id: str) -> tuple[list[Path], list[Path]]:
    """The folders, and the run files that name them. The command that has made both would make them again."""
    folders = []
    files = []
    naming = (file for store in RunStore.all_in(home) for file in (store.config, store.local_config, store.base))
    stored = [file.path for file in naming if file.exists()]
    for folder in (one for one in home.glob(f"{MERGED_MODELS}/*") if any(one.rglob(DISPOSABLE_MARKER))):
        with contextlib.suppress(OSError):  # in doubt, the model stays
            runs = {path.parent.name for path in _mentions(folder, stored)}
            found = [RunFile(path, read_inputs(path)) for path in _mentions(folder, home.glob(f"{RUN_FILES}/*.yaml"))]
            if runs == {run_id} and all(file.inputs and not file.is_edited for file in found):
                folders.append(folder)
                files += [path for file in found for path in (file.path, inputs_path(file.path))]
    return folders, files


def _mentions(folder: Path, files: Iterable[Path]) -> list[Path]:
    """The folder's name has a digest, so it is found however its path is written."""
    return [path for path in files if folder.name.encode() in path.read_bytes()]
