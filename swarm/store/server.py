"""The three requests by which a peer gives others its objects, whatever its role.

    refs      {kind, ...}             ->  what this peer has of that kind
    manifest  {kind, digest, ...}     ->  the size of an object, or the fields of a state; the hash of each chunk
    chunk     {kind, digest, index}   ->  one chunk

A digest gives no right to an object. Only peers that the run admits can ask, and a request reaches only the
`ObjectSource` of its kind, which knows what the run shares. Without a kind, it is for a state.
"""

import asyncio
from collections.abc import Callable
from typing import Any, Protocol

from swarm.errors import BadMessage, PeerRefused
from swarm.host.blobs import Blob
from swarm.network.wire.call_rates import CallRate
from swarm.store.chunks import CHUNK_BYTES, ChunkList
from swarm.store.transfer import STARTING
lazy from swarm.network.transport.incoming_requests import Answer, Handler
lazy from swarm.network.transport.link import Link

STATE = "state"
REFS = CallRate(2.0, burst=100)
MANIFESTS = CallRate(800.0, burst=1300)
"""A peer that catches up in a fast swarm asks for one in each round of each fragment"""
CHUNKS = CallRate(2000.0, burst=2000)
"""500 MB/s, which is more than a link carries"""
MAX_UNREAD_BYTES = 2**24
NOT_HERE = "this peer does not share that"

Header = dict[str, Any]


class Listener(Protocol):
    def register_handler(self, method: str, handler: Handler, *, rate: CallRate, max_body: int = 0) -> None: ...


class ObjectSource:
    """The objects of one kind that a peer shares. A subclass implements `find` for plain bytes, or answers the requests
    itself. Methods get the link to the peer that asks, and raise NetworkError."""

    def __init__(self) -> None:
        self._chunk_lists: dict[str, ChunkList] = {}
        self._hashing = asyncio.Lock()

    async def find(self, link: Link, header: Header) -> Blob:
        """The object with the request's digest, which need not be in a file, if that peer may have it."""
        raise PeerRefused(NOT_HERE)

    async def refs(self, link: Link, header: Header) -> Answer:
        raise PeerRefused(NOT_HERE)

    async def manifest(self, link: Link, header: Header) -> Answer:
        blob = await self.find(link, header)
        async with self._hashing:  # or requests would occupy the threads that rounds need
            chunks = await _read(lambda: self._chunk_list(header["digest"], blob))
        return {"size": chunks.size}, chunks.hashes

    async def chunk(self, link: Link, header: Header) -> Answer:
        refuse_if_unread(link)
        blob = await self.find(link, header)
        index = header.get("index")
        if type(index) is not int or not 0 <= index * CHUNK_BYTES < len(blob):
            raise BadMessage("there is no such chunk")
        return {}, await _read(lambda: blob[index * CHUNK_BYTES : (index + 1) * CHUNK_BYTES])

    def forget_hashes(self) -> None:
        """Drop the cached chunk lists. Call it when the bytes of an object may have changed, as by damage or its
        repair."""
        self._chunk_lists = {}

    def _chunk_list(self, digest: str, blob: Blob) -> ChunkList:
        if (chunks := self._chunk_lists.get(digest)) is None:
            chunks = self._chunk_lists[digest] = ChunkList.of(blob)
        return chunks


class Server:
    """Passes each request to the source of its kind. A peer has one server, since a second would replace its
    handlers."""

    def __init__(self, endpoint: Listener) -> None:
        self._object_sources: dict[str, ObjectSource] = {}
        endpoint.register_handler(
            "refs", lambda link, header, _: self._object_source(header).refs(link, header), rate=REFS
        )
        endpoint.register_handler(
            "manifest", lambda link, header, _: self._object_source(header).manifest(link, header), rate=MANIFESTS
        )
        endpoint.register_handler(
            "chunk", lambda link, header, _: self._object_source(header).chunk(link, header), rate=CHUNKS
        )

    def share(self, kind: str, object_source: ObjectSource) -> None:
        self._object_sources[kind] = object_source

    def _object_source(self, header: Header) -> ObjectSource:
        if (object_source := self._object_sources.get(str(header.get("kind", STATE)))) is None:
            raise PeerRefused(f"{STARTING} for that kind of object")
        return object_source


def refuse_if_unread(link: Link) -> None:
    if link.waiting_bytes > MAX_UNREAD_BYTES:
        raise PeerRefused("earlier responses have not been read")


async def _read[T](read: Callable[[], T]) -> T:
    try:
        return await asyncio.to_thread(read)
    except OSError:  # its message would reveal a path
        raise PeerRefused("this peer cannot read that") from None
