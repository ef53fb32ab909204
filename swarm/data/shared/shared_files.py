"""Stands for the files of a run with shared text, wherever a run's files are passed.

Code that measures a model reads held-out text through it, and so gets the same samples at every peer.
"""

from collections.abc import Iterator
from pathlib import Path

from swarm.config import RunConfig
from swarm.data.base.sample import Sample
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import file_sources
from swarm.errors import ConfigError


class SharedFiles(LocalFiles):
    """The files of a run that shares its text. No file of this machine is read through it.

    `folder`: of the chunks; `local`: the files that the user has named, if any; `own_folder`: of the chunks that
    this peer has made of those."""

    def __init__(
        self, run: RunConfig, folder: Path, *, local: LocalFiles | None = None, own_folder: Path | None = None
    ) -> None:
        super().__init__()
        self.folder = folder
        self.local = local
        self.own_folder = own_folder
        self.may_replace_hub = local is not None and local.may_replace_hub
        self._digest = run.text_digest
        self._names = set(file_sources(run))

    def is_shared(self, source: str) -> bool:
        return source in self._names

    def held_out(self, source: str) -> Iterator[Sample]:
        """The held-out samples of a shared source. Raises ConfigError if they are not on this machine."""
        store = ChunkStore.open(self.folder, self._digest)
        samples = None if store is None else store.held_out(source)
        if samples is None:
            raise ConfigError(
                "the held-out part of this run's shared text is not on this machine",
                why=f"looked in {self.folder}",
                do="start the peer while another one is online, and it fetches the text",
            )
        return iter(samples)

    @property
    def has_unsent_held_out(self) -> bool:
        """Whether this peer holds out rows that newcomers do not get (cleaned_chunks.py)."""
        store = ChunkStore.open(self.folder, self._digest)
        return store is not None and store.has_originals

    def may_read(self, path: Path) -> bool:
        return False

    def may_enter(self, folder: Path) -> bool:
        return False
