"""Compares the shared text on this machine with that in a mailbox. In a stored run, either may have the cleaned copy
of a chunk (data/shared/cleaned_chunks.py), which takes the place of the original."""

import re
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import NamedTuple

from swarm.data.shared.chunk_store import CHUNK_ENDING, ORIGINAL_ENDING, ChunkStore
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.host.blobs import Blob, LazyBytes
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.spool import DiskSpool
from swarm.mailbox.remote_store import SealedFile
from swarm.mailbox.snapshot import RunSnapshot
from swarm.store.model_offer import SNAPSHOT_FILE_NAME


class TextChanges(NamedTuple):
    """Files by their names in a snapshot."""

    uploads: dict[str, Blob]
    outdated: set[str]
    """The originals that the box must not keep"""
    has_all: bool
    """Whether this peer has every chunk of the box, and so has found all those"""


def text_changes(folder: Path, cleaner: ChunkCleaner, snapshot: RunSnapshot | None) -> TextChanges:
    """How the text in the box has to change. This reads the chunks of a stored run."""
    stored = snapshot.group("text") if snapshot is not None else {}
    paths = (path for path in folder.glob("*") if path.suffix != ORIGINAL_ENDING)
    found = {path.name: path for path in paths if re.fullmatch(SNAPSHOT_FILE_NAME, f"text/{path.name}")}
    uploads = {name: file_blob(path) for name, path in found.items() if name not in stored}
    resized = {name for name in found.keys() & stored.keys() if stored[name].size != folder_bytes([found[name]])}
    outdated = {name for name in resized if cleaner.is_signed_copy(found[name])}
    uploads |= {name: file_blob(found[name]) for name in outdated}
    for name, cleaned in cleaner.replacements(folder):
        if name in stored and name not in resized:
            outdated.add(name)
        if (uploads.pop(name, None) is not None or name in outdated) and cleaned is not None:
            uploads[name] = cleaned
    return TextChanges(
        {f"text/{name}": blob for name, blob in uploads.items()},
        {f"text/{name}" for name in outdated},
        has_all=found.keys() >= stored.keys(),
    )


def chunks_to_collect(
    store: ChunkStore, cleaner: ChunkCleaner, files: Mapping[str, SealedFile], max_bytes: float
) -> dict[Path, SealedFile]:
    """The chunks of a box that are missing here or are cleaned there, as far as training needs them or they fit.
    Held-out rows that they would replace are set aside. Raises DiskFull."""
    first = [*store.wanted(), *(one for source in store.manifest.sources.values() for one in source.train[:1])]
    needed = [chunk.digest + CHUNK_ENDING for chunk in first]
    room = max_bytes - store.disk_bytes
    chosen = {}
    for name in dict.fromkeys([*needed, *files]):
        path = store.folder / name
        if name not in files or not name.endswith(CHUNK_ENDING):
            continue
        growth = files[name].size - folder_bytes([path])
        if growth and (name in needed or growth <= max(0, room)) and not cleaner.is_signed_copy(path):
            chosen[path], room = files[name], room - growth
    for chunk in store.held_out_chunks:
        if store.folder / (chunk.digest + CHUNK_ENDING) in chosen:
            store.keep_original(chunk)
    return chosen


def file_blob(path: Path) -> Blob:
    """It is opened for each read, since a text has thousands of files."""
    return LazyBytes(path.stat().st_size, partial(DiskSpool(path.parent).read, path.name))
