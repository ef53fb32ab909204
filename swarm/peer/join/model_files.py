"""Gives other peers the files of a run's model that are on this peer's disk. It imports no torch."""

import contextlib
from typing import Any

from swarm.config import RunConfig
from swarm.data.templates.owner_templates import OWNER_TEMPLATES, owner_templates_file
from swarm.data.text.tokenizer_files import covered_files, tokenizer_folder
from swarm.errors import PeerRefused
from swarm.home.run_store import RunStore
from swarm.host.blobs import Blob, open_blob
from swarm.network.transport.link import Link
from swarm.store import inputs
from swarm.store.pull import join_files
from swarm.store.server import NOT_HERE, ObjectSource

MODEL = "model"
"""The kind of its requests, and the holder of the lease on its downloads"""


class ModelFiles(ObjectSource):
    """Shares only what the run config names as shared. `base`: the folder where this machine has the run's model."""

    def __init__(self, run: RunConfig, store: RunStore, *, base: str | None) -> None:
        super().__init__()
        self._blobs: dict[str, Blob] = {}
        self._files = {OWNER_TEMPLATES: owner_templates_file(run, store)}
        if run.extras_digest:
            self._files[run.extras_digest] = inputs.extras_file(store.objects, run)
        for index, digest in enumerate(run.base_digests if run.shares_base else []):
            self._files[digest] = inputs.base_file(store.objects, run, index)
        if run.shares_tokenizer and (folder := tokenizer_folder(run, base)) is not None:
            self._blobs[run.tokenizer_digest] = join_files(covered_files(run, str(folder)) or {})

    async def find(self, link: Link, header: dict[str, Any]) -> Blob:
        digest = str(header.get("digest"))
        if digest in self._blobs:
            return self._blobs[digest]
        with contextlib.suppress(KeyError, OSError):
            return open_blob(self._files[digest])
        raise PeerRefused(NOT_HERE)
