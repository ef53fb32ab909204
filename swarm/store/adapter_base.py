"""Keeps the only copy of a frozen base when its run is deleted, since an exported adapter is useless without it.

Exports can be anywhere, and earlier releases have not recorded them. So the base goes with its run only if that has
the marker `no-adapter-export`, which an export deletes.
"""

from pathlib import Path

from swarm.config import RunConfig
from swarm.home.run_store import RunStore
from swarm.host.files import remove_file, remove_folder, replace_path
from swarm.store.inputs import base_file, extras_file, tokenizer_object

KEPT_BASES = "models"
PLAIN_BASES = Path("cache", "plain-bases")
"""Both are in the home folder. The second has, by run id, the bases that adapters have been loaded onto"""


def kept_store(home: Path, run_id: str) -> RunStore:
    """What is left of a deleted run: its config and its base."""
    return RunStore(home / KEPT_BASES / f"base-of-{run_id}")


def has_whole_base(store: RunStore, run: RunConfig) -> bool:
    return run.shares_base and all(base_file(store.objects, run, index).is_file() for index in range(run.fragments))


def base_paths(store: RunStore, run: RunConfig) -> list[Path]:
    """All that is needed to load the base."""
    bases = [base_file(store.objects, run, index) for index in range(run.fragments)]
    return [store.config.path, *bases, extras_file(store.objects, run), tokenizer_object(store.objects, run)]


def keep_only_base(store: RunStore, run: RunConfig) -> None:
    """Delete the rest of the run, and move its folder to the `kept_store`. It deletes first, since the disk may be
    full. Raises OSError."""
    _delete_all_but(store.folder, base_paths(store, run))
    target = kept_store(store.home, run.run_id).folder
    target.parent.mkdir(mode=0o700, exist_ok=True)
    remove_folder(target)  # the run may have been joined and deleted before
    replace_path(store.folder, target)


def _delete_all_but(folder: Path, kept: list[Path]) -> None:
    for path in set(folder.iterdir()) - set(kept):
        if any(one.is_relative_to(path) for one in kept):
            _delete_all_but(path, kept)
        elif path.is_dir() and not path.is_symlink():
            remove_folder(path)
        else:
            remove_file(path)
