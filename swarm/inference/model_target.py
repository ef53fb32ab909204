"""Resolves the TARGET of `swarm chat`, `serve` and `evaluate`. It imports no torch, so a typo is reported at once."""

import re
from pathlib import Path

from swarm.errors import ConfigError, HomeError, similar_path
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.home.saved_run import find_run_id, stored_run_ids
from swarm.host.program import default_home


def model_folder(path: Path) -> Path:
    """Return `path`, or the folder of the run whose id it abbreviates. A bare name may be a missing export, so it is no
    id."""
    folder = path.expanduser()
    home = default_home().expanduser()
    if not folder.exists() and any(len(str(path)) > one.rfind("-") for one in stored_run_ids(home, str(path))):
        return home / "runs" / find_run_id(home, str(path))
    return folder


def is_hub_id(path: Path) -> bool:
    """Whether it has the form OWNER/NAME. If OWNER is a folder here, it is a path, even one that is mistyped."""
    return re.fullmatch(r"\w[\w.-]*/\w[\w.-]*", path.as_posix(), re.ASCII) is not None and not path.parent.exists()


def check_target(path: Path | None) -> None:
    """Raise ConfigError if `path` names nothing. None stands for a live swarm."""
    if path is None or model_folder(path).is_dir() or is_hub_id(path):
        return
    raise ConfigError(
        f"there is no folder {path.expanduser()}",
        why="TARGET is an export, an adapter, a home folder, a checkpoint, a run's id, or OWNER/NAME on the hub",
        do=similar_path(path) or "check the path, start a peer first, or use a live swarm: --initial-peers MADDR",
    )


def enclosing_run_folder(path: Path) -> Path | None:
    """The run's folder, if `path` is that folder, its `checkpoints`, or one of them. None for a home folder."""
    folder = path.expanduser().resolve()
    if (folder / "runs").is_dir():
        return None
    return next(
        (one for one in (folder, folder.parent, folder.parent.parent) if RunStore(one).config.path.is_file()), None
    )


def home_with_run(path: Path, run_id: str | None) -> Home:
    """Open a home folder for reading. Raises HomeError if no run is named and it has none."""
    home = Home.open(path, exclusive=False)
    if run_id is None and home.last_run_id is None:
        raise HomeError(
            f"there is no run in {home.path}",
            why="no peer with this home folder has started or joined one",
            do="start one with swarm start MODEL DATA, or give another --home, or --initial-peers of a live swarm",
        )
    return home
