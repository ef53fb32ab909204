"""A peer's own text: its files in a run that shares none, or those that it adds to a shared text."""

import json
from dataclasses import replace
from pathlib import Path

from swarm.config import RunConfig
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import file_sources
from swarm.data.shared.shared_files import SharedFiles
from swarm.home.run_store import RunStore

OWN_TEXT_NOTE = "made-from.json"
"""This file is beside the chunks of the text that this peer adds"""
NOT_READ = (
    "your text is not trained on or scored, since only peers with fragment 0 read text. To use it, start with more "
    "memory, or with --fragments 0:N --text-through-stages, which lets the peers with later fragments read it"
)


def has_own_text(run: RunConfig, files: LocalFiles) -> bool:
    if isinstance(files, SharedFiles):
        return files.local is not None and files.own_folder is not None and bool(_added_digest(files.own_folder))
    return bool(file_sources(run)) and files.problem() is None


def own_validation_files(run: RunConfig, files: LocalFiles) -> LocalFiles | None:
    """The files with this peer's own held-out rows. None if it validates on the same rows as all others."""
    if not has_own_text(run, files):
        return None
    if not isinstance(files, SharedFiles):
        return files
    assert files.own_folder is not None
    digest = _added_digest(files.own_folder, with_held_out=True)
    return SharedFiles(replace(run, text_digest=digest), files.own_folder, local=files.local) if digest else None


def has_private_scores(run: RunConfig, store: RunStore) -> bool:
    """Whether the scores and samples in a run's `store` may be of rows that other peers do not have."""
    return bool(_added_digest(store.own_text, with_held_out=True) if run.share_text else file_sources(run))


def shares_scores(run: RunConfig, store: RunStore) -> bool:
    """Whether other members may get them, since all validate on one shared text."""
    return bool(run.text_digest) and not has_private_scores(run, store)


def _added_digest(folder: Path, *, with_held_out: bool = False) -> str:
    """The digest of what this peer has added to a shared text; empty if nothing."""
    try:
        digest: str = json.loads((folder / OWN_TEXT_NOTE).read_bytes())["digest"]
    except OSError, ValueError, KeyError, TypeError:
        return ""
    store = ChunkStore.open(folder, digest)
    sources = store.manifest.sources.values() if store is not None else ()
    return digest if any(source.held_out or not with_held_out for source in sources) else ""
