"""Downloads a model from a live swarm for a command. What is large goes to a folder in which the same command continues
after a kill, and which is deleted at the exit once the download is complete, unless the export has failed."""

import atexit
import contextlib
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path

from filelock import FileLock

from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.saved_states import SavedStates
from swarm.errors import DiskFull, HomeError
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.hardware.device import available_bytes
from swarm.host.hardware.disk_use import existing_folder, folder_bytes
from swarm.host.program import default_home
from swarm.host.spool import DiskSpool
from swarm.model.base.received_base import base_layouts, wire_bytes
from swarm.observer import Observer
from swarm.peer.join.model_sharing import ModelReceiver
from swarm.peer.join.run_folder import resolve_base_folder
from swarm.store import garbage
from swarm.store.garbage import free_bytes, require_room
from swarm.store.inputs import is_received
from swarm.store.migration import migrate_downloads
from swarm.store.objects import Objects
from swarm.store.transfer import LARGE_BYTES

BESIDE_EXPORT = ".swarm-download"

_complete: set[Path] = set()
"""The downloads that are deleted at the exit"""
_export: ContextVar[Path | None] = ContextVar("export", default=None)


@contextlib.contextmanager
def keeping_downloads(beside: Path | None = None) -> Iterator[None]:
    """If the body fails, keep what it has downloaded, so that the next attempt does not take hours again. A download
    for which the home folder's disk has no room goes `beside` this path, which is that of an export."""
    earlier = set(_complete)
    try:
        with _export.set(beside):
            yield
    except BaseException:
        _complete.intersection_update(earlier)
        raise


def fetch_weights(
    observer: Observer,
    numels: Mapping[int, int],
    home: Path | None,
    say: Callable[[str], None],
    digests: Sequence[str] = (),
) -> list[GlobalState]:
    """The states of these fragments without their momentum: by default the newest ones. Raises SwarmError."""
    num_bytes = 4 * sum(numels.values())
    num_buffers = outer_step.num_buffers(observer.run)
    states = []
    with (
        _download_folder(f"{observer.run.run_id}-weights", num_bytes, home) as folder,
        operations.track("downloading the model", num_bytes, operations.TRANSFERRED),
    ):
        saved = _states_in(folder, num_bytes)
        for index, numel in numels.items():
            say(f"fragment {index + 1} of {len(numels)}")
            digest = digests[index] if digests else ""
            states.append(
                observer.fetch(
                    index, numel=numel, num_buffers=num_buffers, saved=saved, with_buffers=False, digest=digest
                )
            )
    return states


def fetch_model(
    observer: Observer, base: str | None, *, with_base: bool, say: Callable[[str], None], home: Path | None = None
) -> str | None:
    """The folder with the run's tokenizer and frozen base, where it needs one: `base`, or a temporary one with what
    the peers send. Raises SwarmError."""
    run = observer.run
    num_bytes = run.extras_bytes
    if with_base and base is None and run.shares_base and run.model.source is None:
        num_bytes += sum(wire_bytes(run, layout) for layout in base_layouts(run))
    with _download_folder(f"{run.run_id}-base", num_bytes, home) as temporary:
        folder = resolve_base_folder(run, store := RunStore(temporary), base)
        receiver = ModelReceiver(run, observer.network, store, say=say, home=home and home.expanduser())
        fragments = range(run.fragments if with_base else 0)
        observer.network.run(receiver.fetch(fragments) if is_received(folder) else receiver.fetch_templates(folder))
    return folder


def _states_in(folder: Path, num_bytes: int) -> SavedStates | None:
    """None if the weights go to memory. Raises DiskFull if they fit nowhere."""
    if num_bytes < LARGE_BYTES:
        return None
    migrate_downloads(folder, folder)
    spool = DiskSpool(folder)
    stored = sum(spool.sizes("").values())
    try:
        require_room(folder, num_bytes - stored)
    except DiskFull:
        if num_bytes > available_bytes():
            raise
        return None
    return SavedStates(Objects(spool))


@contextlib.contextmanager
def _download_folder(name: str, num_bytes: int, home: Path | None) -> Iterator[Path]:
    folder = _lasting_folder(name, num_bytes, home) if num_bytes >= LARGE_BYTES else None
    if folder is None:
        folder = Path(tempfile.mkdtemp(prefix="swarm-"))
        atexit.register(garbage.delete, folder)
    try:
        yield folder
    except OSError as error:
        raise HomeError(f"cannot write the model to {folder}", why=str(error), do="free some disk space") from None
    _complete.add(folder)
    atexit.register(_remove_if_used, folder)


def _remove_if_used(folder: Path) -> None:
    if folder in _complete:
        garbage.delete(folder)
    if folder in _complete and folder.parent.name == BESIDE_EXPORT:
        with contextlib.suppress(OSError):  # it has another download
            Path(f"{folder}.lock").unlink()
            folder.parent.rmdir()


def _lasting_folder(name: str, num_bytes: int, home: Path | None) -> Path | None:
    """It is locked until the exit. None if it cannot be created, or if another command is using it."""
    home = (home or default_home()).expanduser()
    parent = home / garbage.DOWNLOADS if home.is_dir() else Path.home() / ".cache" / "swarm" / garbage.DOWNLOADS.name
    try:
        export = _export.get()
        if export is not None and free_bytes(existing_folder(parent)) + folder_bytes([parent / name]) < num_bytes:
            parent = existing_folder(export.expanduser().resolve().parent) / BESIDE_EXPORT
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        lock = FileLock(parent / f"{name}.lock", mode=0o600, thread_local=False)
        lock.acquire(blocking=False)
        atexit.register(lock.release)
        garbage.thin_out_downloads(parent)
        (parent / name).mkdir(mode=0o700, exist_ok=True)
    except OSError:  # the lock's timeout is one too
        return None
    return parent / name
