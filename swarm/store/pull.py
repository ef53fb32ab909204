"""The pull that moves every object: get its chunk list, keep the chunks that are here already, and ask for the rest.

Nothing is synced until an object is complete. A chunk from an earlier attempt counts only if it has its hash, so a
torn write, a flipped bit or a lying sender costs the chunks that differ, and no others.

The digest of a state proves its chunk list (averaging/catch_up/download.py), so all its holders send at once. For other
objects the list is the sender's word until the whole matches its digest. They come from one peer at a time, so that
a wrong one identifies its sender.
"""

import asyncio
import bisect
import itertools
import os
import shutil
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

lazy import numpy as np
lazy import safetensors.numpy
lazy from safetensors import SafetensorError

from swarm.config import RunConfig
from swarm.errors import BadMessage
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.blobs import sha256_of
from swarm.host.files import replace_path, sync_folder
from swarm.host.hardware.disk_use import folder_bytes
from swarm.host.spool import DiskSpool, Spool
from swarm.store.chunks import CHUNK_BYTES, HASH_BYTES, ChunkList, cut
from swarm.store.garbage import open_objects, require_room
from swarm.store.model_bundle import Adopted, DamagedCheckpoint, adopt, listed_objects
from swarm.store.objects import partial_name
from swarm.store.references import Files
from swarm.store.server import CHUNKS, Header
from swarm.store.state_file import is_intact
from swarm.store.transfer import LARGE_BYTES, ChunkTransfer, OnProgress, Patience

CALL_S = 60.0
SLOWEST_HASHING = 10**7
"""Bytes per second, at which a sender reads an object for its chunk list"""
WRONG_DIGEST = "what it sent does not match its digest"


class Caller(Protocol):
    async def call(
        self, peer_id: str, method: str, header: Header, *, deadline_s: float, max_answer: int = 0
    ) -> tuple[Header, bytes]: ...


class ModelBundleSource(Protocol):
    holder: str
    """The holder of the lease on what has arrived from this source"""
    activity: str
    sizes: Mapping[str, int]
    """The bytes of each object, by its name in `listed_objects`"""

    async def pull(self, file: Incoming, patience: Patience) -> None: ...


class InMemory:
    """Chunks that go into the parts of an object in memory."""

    def __init__(self, parts: Sequence[memoryview]) -> None:
        self._parts = parts
        self._starts = list(itertools.accumulate(map(len, parts), initial=0))
        self._written: set[int] = set()

    async def missing(self, chunks: ChunkList) -> set[int]:
        return {index for index, span in enumerate(chunks.spans) if span.start not in self._written}

    async def write(self, span: range, data: bytes) -> None:
        part = bisect.bisect_right(self._starts, span.start) - 1
        start = span.start - self._starts[part]
        self._parts[part][start : start + len(data)] = data
        self._written.add(span.start)


class InFile:
    """Chunks that go into a file, where a later process finds them. Methods raise OSError.

    `start` bytes are left for a header."""

    def __init__(self, spool: Spool, name: str, start: int = 0) -> None:
        self.spool = spool
        self.name = name
        self.start = start
        self._counted_bytes = 0

    @classmethod
    def at(cls, path: Path) -> InFile:
        return cls(DiskSpool(path.parent), path.name)

    async def missing(self, chunks: ChunkList) -> set[int]:
        spans = dict(enumerate(chunks.spans))
        if self.name not in self.spool.sizes(self.name):
            return set(spans)
        kept = await self.spool.run(lambda: {i for i, span in spans.items() if chunks.fits(i, self.read(span))})
        kept_bytes = sum(len(spans[index]) for index in kept)
        operations.skip(kept_bytes - self._counted_bytes, operations.TRANSFERRED)
        self._counted_bytes = kept_bytes
        return spans.keys() - kept

    async def write(self, span: range, data: bytes) -> None:
        await self.spool.run(lambda: self.spool.write(self.name, data, self.start + span.start))
        self._counted_bytes += len(data)

    def read(self, span: range) -> bytes:
        operations.advance()
        return self.spool.read(self.name, len(span), self.start + span.start)


Target = InMemory | InFile


@dataclass(frozen=True)
class Incoming:
    """An object that arrives as a whole file."""

    name: str
    """The file's name in a mailbox"""
    digest: str
    size: int
    path: Path
    has_digest: Callable[[Path, str], bool]

    @property
    def partial(self) -> Path:
        return self.path.with_name(partial_name(self.path.name))

    def place(self) -> bool:
        """Move the download into place if it has the digest, and return that. A wrong one stays, since another sender's
        list shows which of its chunks are wrong. Raises OSError."""
        self.partial.touch(mode=0o600)
        os.truncate(self.partial, self.size)  # an earlier sender's file may have been longer
        if not self.has_digest(self.partial, self.digest):
            return False
        sync_folder(self.partial)
        replace_path(self.partial, self.path)
        sync_folder(self.path.parent)
        return True


class Pull(ChunkTransfer):
    """Fills a target. A subclass implements `request` for its kind of source."""

    def __init__(self, chunks: ChunkList) -> None:
        super().__init__(len(chunks.spans))
        self.chunks = chunks
        self._target: Target

    async def resume(self, target: Target) -> None:
        """Find what `target` lacks. Call it before `attempt`. Raises OSError."""
        self._target = target
        self.missing = await target.missing(self.chunks)

    async def keep(self, index: int, data: bytes) -> None:
        await self._target.write(self.chunks.spans[index], data)


class PeerPull(Pull):
    """Fills a target from other peers. `which` names the object in requests."""

    window = 4

    def __init__(self, endpoint: Caller, which: Header, chunks: ChunkList) -> None:
        super().__init__(chunks)
        self._endpoint = endpoint
        self._which = which

    async def request(self, source: str, index: int) -> bytes:
        data = await self.ask(source, index)
        if not self.chunks.fits(index, data):
            raise BadMessage(f"chunk {index} does not match its hash, or has the wrong length")
        return data

    async def ask(self, source: str, index: int) -> bytes:
        await asyncio.sleep(self.window / CHUNKS.per_s)  # within the sender's rate, also on a fast line
        return await self.call(source, index, CALL_S)

    async def call(self, source: str, index: int, deadline_s: float) -> bytes:
        header = {**self._which, "index": index}
        size = len(self.chunks.spans[index])
        return (await self._endpoint.call(source, "chunk", header, deadline_s=deadline_s, max_answer=size))[1]


async def pull_bytes(
    endpoint: Caller,
    peer_id: str,
    which: Header,
    max_bytes: int,
    *,
    digest_of: Callable[[bytes], str] = sha256_of,
    on_progress: OnProgress = lambda done, total: None,
) -> bytes:
    """Download a small object, which `which` names by its digest. Raises NetworkError."""
    pull = await _begin(endpoint, peer_id, which, max_bytes)
    content = bytearray(pull.chunks.size)
    await pull.resume(InMemory([memoryview(content)]))
    await pull.attempt([peer_id], on_progress)
    if digest_of(whole := bytes(content)) != which["digest"]:
        raise BadMessage(WRONG_DIGEST)
    return whole


async def pull_file(endpoint: Caller, peer_id: str, which: Header, file: Incoming, patience: Patience) -> None:
    """Make one attempt at a large object, which the caller then places. Raises NetworkError and OSError."""
    pull = await _begin(endpoint, peer_id, which | {"digest": file.digest}, file.size)
    if pull.chunks.size != file.size:
        raise BadMessage("an object of the wrong size")
    pull.waits_for_space = patience.is_long
    await pull.resume(InFile.at(file.partial))
    await pull.attempt([peer_id], patience.on_progress)


def prepare_downloads(wanted: Iterable[Incoming]) -> list[Incoming]:
    """Find the files that are missing or damaged, and check that they fit. The download of a damaged file begins with a
    copy, so that only the wrong chunks are fetched, and nothing is lost if no peer has them. Raises DiskFull and
    OSError."""
    missing = [one for one in wanted if not one.has_digest(one.path, one.digest)]
    if missing:
        arrived = folder_bytes(one.partial for one in missing)
        require_room(missing[0].path.parent, sum(one.size for one in missing) - arrived)
    for one in missing:
        if one.path.exists() and not one.partial.exists():
            shutil.copy(one.path, one.partial)
    return missing


async def pull_bundle(
    store: RunStore, run: RunConfig, bundle: Files, source: ModelBundleSource, *, with_scores: bool
) -> Adopted:
    """Download those objects of a bundle that `store` lacks, and adopt it. Until then, the source's lease keeps what
    has arrived. Raises DamagedCheckpoint, HomeError, NetworkError and OSError."""
    listed = listed_objects(store, bundle)
    if not listed.keys() <= source.sizes.keys():
        raise DamagedCheckpoint("its checkpoint is incomplete")
    objects = await asyncio.to_thread(open_objects, store)
    await asyncio.to_thread(objects.lease, source.holder, listed.values())
    files = {one: Incoming(name, one, source.sizes[name], objects.path(one), is_intact) for name, one in listed.items()}
    missing = await asyncio.to_thread(prepare_downloads, files.values())
    num_bytes = sum(file.size for file in missing)
    patience = Patience(is_large=num_bytes >= LARGE_BYTES)
    with operations.track(source.activity, num_bytes, operations.TRANSFERRED):
        for file in missing:
            await source.pull(file, patience)
            if not await asyncio.to_thread(file.place):
                raise DamagedCheckpoint("its checkpoint is damaged", why=f"{file.name} does not match its digest")
    try:
        with operations.track("verifying the model", unit=operations.READ):
            adopted = await asyncio.to_thread(adopt, store, bundle, run, with_scores=with_scores)
    except DamagedCheckpoint:
        await asyncio.to_thread(objects.release, source.holder)
        raise
    await asyncio.to_thread(objects.release, source.holder)
    return adopted


def join_files(files: Mapping[str, bytes]) -> bytes:
    """Pack several small files into one object."""
    return safetensors.numpy.save({name: np.frombuffer(content, np.uint8) for name, content in files.items()})


def split_files(content: bytes) -> dict[str, bytes]:
    """Unpack the files of `join_files`. Raises BadMessage."""
    try:
        return {name: array.tobytes() for name, array in safetensors.numpy.load(content).items()}
    except (SafetensorError, *UNREADABLE):
        raise BadMessage("it sent malformed files") from None


async def _begin(endpoint: Caller, peer_id: str, which: Header, max_bytes: int) -> PeerPull:
    deadline_s = CALL_S + max_bytes / SLOWEST_HASHING
    most_hashes = HASH_BYTES * (max_bytes // CHUNK_BYTES + 1)
    header, hashes = await endpoint.call(peer_id, "manifest", which, deadline_s=deadline_s, max_answer=most_hashes)
    size = header.get("size")
    if type(size) is not int or not 0 <= size <= max_bytes or len(hashes) != HASH_BYTES * -(-size // CHUNK_BYTES):
        raise BadMessage("an object that is too large, or a malformed list of its chunks")
    return PeerPull(endpoint, which, ChunkList(cut([size], CHUNK_BYTES), hashes))
