"""At the peer that starts a run with `share_text`: makes the shared text, and says what leaves the machine.

The shared text is a snapshot. It stays as it is when the files change, since its digest is a part of the run's id.
The owner can add to it (text_addition.py).
"""

import contextlib
import dataclasses
import shutil
from collections.abc import Callable, Iterator, Sequence

from swarm.checkpoint.amendment_file import load_amendment
from swarm.config import RunConfig
from swarm.config.local_paths import published
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore, no_room_for_text
from swarm.data.shared.manifest import file_sources
from swarm.data.sources.chunk_writer import write_shared_text
from swarm.errors import SwarmError
from swarm.events import Check, Event, Warning
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.peer.data.text_watch import note_stamps, text_stamps
from swarm.peer.join.run_folder import is_text_origin
from swarm.store.inputs import text_folder
from swarm.units import format_bytes, printable

MAX_SHARED_SHOWN = 8
SLOW_TEXT_BYTES = 20_000_000
"""More than this takes seconds to prepare"""


def prepare_shared_text(run: RunConfig, home: Home, files: LocalFiles, emit: Callable[[Event], None]) -> RunConfig:
    """A new run with its `text_digest`, and its chunks in its folder. A run that this home folder has started before
    stays as it is, and chunks that it has lost are made again if the files are unchanged. Raises SwarmError."""
    if not run.share_text or not file_sources(run):
        return run
    if run.text_digest:
        store = ChunkStore.open(text_folder(home.run_store(run.run_id), run), run.text_digest)
        if store is not None and store.is_complete:
            return run
    draft = home.path / "cache" / RunStore.shared_text.name
    names: list[str] = []
    shutil.rmtree(draft, ignore_errors=True)  # left by a peer that was killed
    try:
        stamps = text_stamps(run, files)
        if sum(files.found().values()) > SLOW_TEXT_BYTES:
            emit(Check("text", f"preparing {files.summary()} for sharing", 0.0))
        digest = write_shared_text(run, draft, files=files, warn=lambda text: emit(Warning(text)), on_file=names.append)
        if run.text_digest not in ("", digest):
            return run  # the files have changed, so only other peers can give the missing chunks
        if not run.text_digest:  # a stored run keeps its bytes
            run = published(dataclasses.replace(run, text_digest=digest))
        run_store = home.run_store(run.run_id)
        run_store.shared_files.write(shared_files_with(run_store, names))
        note_stamps(run_store, stamps)
        run_store.text_cleaned.delete()
        run_store.objects.mkdir(mode=0o700, exist_ok=True)
        (folder := text_folder(run_store, run)).mkdir(mode=0o700, exist_ok=True)
        for file in list(draft.iterdir()):  # one by one, because the folder may hold added text
            shutil.move(file, folder / file.name)
    except OSError as error:
        raise no_room_for_text(draft, error) from None
    finally:
        shutil.rmtree(draft, ignore_errors=True)
    return run


def shared_files_with(store: RunStore, names: Sequence[str]) -> bytes:
    """The list of the files that have left this machine, with these further ones."""
    listed = (store.shared_files.read_text() or "").splitlines()
    return "".join(f"{name}\n" for name in dict.fromkeys([*listed, *map(printable, names)])).encode()


def sharing_checks(run: RunConfig, run_store: RunStore) -> Iterator[Check]:
    """Report which files leave this machine, and who can read them."""
    store = ChunkStore.open(text_folder(run_store, run), run.text_digest) if is_text_origin(run_store) else None
    if store is None:
        return
    with contextlib.suppress(SwarmError):  # the running peer warns of a damaged file
        if (amendment := load_amendment(run_store)) and amendment.changes.added_text:
            store.load_additions(amendment.changes.added_text.digest)
    names = (run_store.shared_files.read_text() or "").splitlines()
    listed = f", all listed in {run_store.shared_files.path}" if len(names) > MAX_SHARED_SHOWN else ""
    yield Check("shared", describe_shared_files(names) + listed, 0.0)
    yield Check("readers", describe_readers(run), 0.0)


def describe_shared_files(names: Sequence[str], num_bytes: int | None = None) -> str:
    shown = ", ".join(map(printable, names[:MAX_SHARED_SHOWN]))
    if len(names) > MAX_SHARED_SHOWN:
        shown += f" and {len(names) - MAX_SHARED_SHOWN:,} more"
    size = "" if num_bytes is None else f" ({format_bytes(num_bytes)})"
    return f"the text of {len(names):,} file{'' if len(names) == 1 else 's'}{size} leaves this machine: {shown}"


def describe_readers(run: RunConfig) -> str:
    who = "everyone that you invite" if run.is_private else "ANYONE who has the address of a peer"
    return f"{who} can read this text, and keeps a copy"
