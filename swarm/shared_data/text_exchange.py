"""Peers give each other the chunks of a run's shared text.

    refs      {added}    ->  one bit for each chunk: whether it is here. Added chunks are included only if both peers
                             use the same list of additions. With `cleaned`: whether it is here as a cleaned copy
    manifest  {digest}   ->  begins the pull of a list: the first one of the chunks, or that of the additions
    chunk     {digest}   ->  a chunk of such a list, or one chunk of the text, compressed

These are the requests of store/server.py, of the kind `text`. Training decides which chunk comes next.
A peer's status says how many chunks it has. Everything is checked against a digest in the run config or in an
amendment, so any peer can serve it, and one that sends something else is not asked again. Like all requests, these are
refused for peers that the run does not admit, and their answers count towards the upload limit. They are refused for
all peers while the owner withholds the text (deleted_rows.py).
"""

import asyncio
import hashlib
import itertools
import math
import random
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from swarm.data.shared.chunk_store import MANIFEST_FILE, ChunkStore, max_compressed_bytes, write_private
from swarm.data.shared.cleaned_chunks import ChunkCleaner
from swarm.data.shared.manifest import MAX_MANIFEST_BYTES, TextChunk, TextManifest, parse_list
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.events import Bus
from swarm.host.blobs import Blob
from swarm.network.network import Network
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.records import Strict, parse
from swarm.store.pull import pull_bytes
from swarm.store.server import ObjectSource, refuse_if_unread

TEXT = "text"
MOST_CHUNKS_PER_S = 400
FEWEST_AT_ONCE, MOST_AT_ONCE, QUICK_FETCH_S = 2, 8, 0.5
"""Requests under way. The larger number fills a line of 100 Mbit/s and 80 ms. It is used only while answers are quick,
so that on a slow line a round's messages do not wait long behind chunks"""
MAX_HELD_BYTES = 2**16
"""More bits than two lists of `MAX_MANIFEST_BYTES` have chunks"""
TEXT_CALL_S, SLOWEST_BYTES_PER_S = 30.0, 10_000
"""The deadline of a request is the first, and the time that its answer takes at the second"""
OFFER_S, FETCH_POLL_S = 2.0, 0.2
"""Interval between asking a peer for its chunks, and between checks for chunks to fetch"""
WITHHELD = "the owner has deleted rows of the text, and has yet to choose between a new run and the original text"
HAS_TOKEN = "a part of the text has an access token, and only the owner's peer can send it without that"


class TextRequest(Strict):
    digest: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    added: Annotated[str, Field(pattern=r"^([0-9a-f]{64})?$")] = ""
    cleaned: bool = False


class TextObjectSource(ObjectSource):
    """Shares only the chunks that the run's lists name, so a peer's own text cannot be asked for."""

    def __init__(self, store: ChunkStore, cleaner: ChunkCleaner, is_withheld: Callable[[], Awaitable[bool]]) -> None:
        super().__init__()
        self._store = store
        self._cleaner = cleaner
        self._is_withheld = is_withheld
        manifest = (store.folder / MANIFEST_FILE).read_bytes()
        self._lists = {hashlib.sha256(manifest).hexdigest(): manifest}

    async def find(self, link: Link, header: dict[str, Any]) -> Blob:
        digest = (await self._admit(header)).digest
        is_new = digest == self._store.additions_digest and digest not in self._lists
        if is_new and (content := await asyncio.to_thread(self._store.read_additions, digest)):
            self._lists = dict([next(iter(self._lists.items())), (digest, content)])
        if digest not in self._lists:
            raise PeerRefused("that part of the text is not here")
        return self._lists[digest]

    async def refs(self, link: Link, header: dict[str, Any]) -> Answer:
        store = self._store
        asked = await self._admit(header)
        chunks = store.chunks.values() if asked.added == store.additions_digest else store.manifest.chunks
        bits = await asyncio.to_thread(list, map(store.has_cleaned if asked.cleaned else store.has, chunks))
        return {}, np.packbits(bits).tobytes()

    async def chunk(self, link: Link, header: dict[str, Any]) -> Answer:
        refuse_if_unread(link)
        if (chunk := self._store.chunks.get((await self._admit(header)).digest)) is None:
            return await super().chunk(link, header)
        if (content := await asyncio.to_thread(self._cleaner.sendable, self._store, chunk)) is None:
            raise PeerRefused(HAS_TOKEN if self._store.has(chunk) else "that chunk is not here")
        return {}, content

    async def _admit(self, header: dict[str, Any]) -> TextRequest:
        if await self._is_withheld():
            raise PeerRefused(WITHHELD)
        return parse(TextRequest, header)


@dataclass
class _ChunkOffer:
    """What one peer has of the chunks that are missing here."""

    count: int
    """Number of chunks that its status reported"""
    added: str
    """The digest of the additions that were asked about"""
    held: set[str]
    order: list[TextChunk]
    """The order is random, so that peers that are still fetching have different chunks to give each other"""


class TextFetcher:
    """Fetches a run's shared text from other peers, on the network's event loop."""

    def __init__(self, network: Network, cleaner: ChunkCleaner, *, bus: Bus) -> None:
        self.limit_bytes = 0.0
        """Chunks are fetched in advance until the store has this size. Those that training needs are fetched in any
        case, and then others are deleted"""
        self.fetched_at = time.monotonic()
        """When the last chunk arrived"""
        self.problem = ""
        """Why the last request has failed"""
        self._network = network
        self._bus = bus
        self._cleaner = cleaner
        self._offers: dict[str, _ChunkOffer] = {}
        self._ask_again_at: dict[str, float] = {}
        """When each peer is asked again. That is never for a peer that has sent something wrong"""
        self._under_way: set[TextChunk] = set()
        self._is_quick = False

    async def fetch_manifest(self, folder: Path, digest: str) -> ChunkStore | None:
        """An empty store with the run's manifest; None if no peer gives it now. Raises DiskFull and ConfigError."""
        content = await self._fetch_list(digest)
        if content is None:
            return None
        await asyncio.to_thread(write_private, folder / MANIFEST_FILE, content)
        return ChunkStore(folder, parse_list(TextManifest, content))

    async def fetch_additions(self, store: ChunkStore, digest: str) -> None:
        """Give the store this list of additions, if a peer sends it now. Raises DiskFull and ConfigError."""
        if (content := await self._fetch_list(digest)) is not None:
            await asyncio.to_thread(store.add_additions, content)

    async def _fetch_list(self, digest: str) -> bytes | None:
        which = {"kind": TEXT, "digest": digest}
        holders = [peer_id for peer_id in self._holders() if self._may_ask(peer_id)]
        for peer_id in random.sample(holders, len(holders)):
            try:
                return await pull_bytes(self._network.endpoint, peer_id, which, MAX_MANIFEST_BYTES)
            except NetworkError as error:
                self._failed(peer_id, error)
        return None

    async def run_forever(self, store: ChunkStore, *, max_bytes: Callable[[], float]) -> None:
        """Keep the store as full as `limit_bytes` allows, and within `max_bytes()`. Raises DiskFull."""

        async def work(number: int) -> None:
            while True:
                if store.is_complete or (number >= FEWEST_AT_ONCE and not self._is_quick):
                    await asyncio.sleep(FETCH_POLL_S if number == 0 else QUICK_FETCH_S)
                    continue
                needed = [chunk for chunk in store.wanted() if not store.has(chunk)]
                found = await self._choose(store, needed)
                if found is not None:
                    await self._fetch(store, *found)
                    if found[1] in needed:
                        await asyncio.to_thread(store.shrink, max_bytes())
                # the short pause keeps within the sender's rate on a fast line
                await asyncio.sleep(FETCH_POLL_S if found is None else MOST_AT_ONCE / MOST_CHUNKS_PER_S)

        workers = [asyncio.ensure_future(work(number)) for number in range(MOST_AT_ONCE)]
        if self._cleaner.may_have_hidden_text and not self._cleaner.is_owner:
            workers.append(asyncio.ensure_future(self._exchange_originals(store)))
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()

    async def _exchange_originals(self, store: ChunkStore) -> None:
        """Ask each peer once for the cleaned copies of the chunks that are here. Training reads these until then."""
        asked: set[tuple[str, str]] = set()
        while True:
            added = store.additions_digest
            for peer_id in self._holders():
                if (peer_id, added) not in asked and self._may_ask(peer_id) and await self._get_cleaned(store, peer_id):
                    asked.add((peer_id, added))
            await asyncio.sleep(OFFER_S)

    async def _get_cleaned(self, store: ChunkStore, peer_id: str) -> bool:
        """Returns whether this peer has no more to give."""
        try:
            offered = set(await self._held_by(store, peer_id, cleaned=True))
        except NetworkError:
            return False
        for chunk in store.chunks.values():
            if chunk in offered and store.has(chunk) and not store.has_cleaned(chunk):
                await self._fetch(store, peer_id, chunk)
                if not store.has_cleaned(chunk):
                    return False
                await asyncio.sleep(MOST_AT_ONCE / MOST_CHUNKS_PER_S)
        return True

    async def _held_by(self, store: ChunkStore, peer_id: str, *, cleaned: bool = False) -> list[TextChunk]:
        chunks = list(store.chunks.values())
        header = {"added": store.additions_digest, "cleaned": cleaned}
        bits = await self._ask(peer_id, "refs", header, max_answer=MAX_HELD_BYTES)
        return list(itertools.compress(chunks, np.unpackbits(np.frombuffer(bits, np.uint8))))

    async def _choose(self, store: ChunkStore, needed: list[TextChunk]) -> tuple[str, TextChunk] | None:
        """(peer id, chunk) to fetch next."""
        await self._update_offer(store)
        offers = random.sample(list(self._offers.items()), len(self._offers))

        def is_open(chunk: TextChunk) -> bool:
            return chunk not in self._under_way and not store.has(chunk)

        for chunk in filter(is_open, needed):
            for peer_id, offer in offers:
                if chunk.digest in offer.held:
                    return peer_id, chunk
        room = self.limit_bytes - store.disk_bytes - _most_bytes(self._under_way)
        for peer_id, offer in offers:
            while offer.order and not is_open(offer.order[-1]):
                offer.order.pop()
            if offer.order and _most_bytes(offer.order[-1:]) <= room:
                return peer_id, offer.order.pop()
        return None

    async def _update_offer(self, store: ChunkStore) -> None:
        """Ask one peer what it has, if that may be new. The other workers continue if it is slow to answer."""
        holders = self._holders()
        added = store.additions_digest
        self._offers = {peer_id: offer for peer_id, offer in self._offers.items() if peer_id in holders}
        for peer_id, count in holders.items():
            offer = self._offers.get(peer_id)
            is_current = offer is not None and (offer.count, offer.added) == (count, added) and offer.order
            if self._may_ask(peer_id) and not is_current:
                break
        else:
            return
        self._ask_again_at[peer_id] = time.monotonic() + TEXT_CALL_S
        try:
            held = await self._held_by(store, peer_id)
        except NetworkError as error:
            return self._failed(peer_id, error)
        if self._ask_again_at[peer_id] < math.inf:
            missing = [chunk for chunk in held if not store.has(chunk)]
            order = random.sample(missing, len(missing))
            self._offers[peer_id] = _ChunkOffer(count, added, {chunk.digest for chunk in held}, order)
            self._ask_again_at[peer_id] = time.monotonic() + OFFER_S

    async def _fetch(self, store: ChunkStore, peer_id: str, chunk: TextChunk) -> None:
        header = {"digest": chunk.digest}
        began = time.monotonic()
        self._under_way.add(chunk)
        try:
            body = await self._ask(peer_id, "chunk", header, max_answer=max_compressed_bytes(chunk))
            if self._cleaner.is_forged(chunk, body):
                raise BadMessage("a changed chunk of the shared text is not signed by the owner")
            await asyncio.to_thread(store.add, chunk, body)
            self.fetched_at = time.monotonic()
            self._is_quick = self.fetched_at - began < QUICK_FETCH_S
        except NetworkError as error:
            if HAS_TOKEN in error.summary and peer_id in self._offers:  # it can still send the others
                self._offers[peer_id].held.discard(chunk.digest)
                self.problem = HAS_TOKEN
            else:
                self._failed(peer_id, error)
        finally:
            self._under_way.discard(chunk)

    async def _ask(self, peer_id: str, method: str, header: dict[str, Any], *, max_answer: int) -> bytes:
        deadline_s = TEXT_CALL_S + max_answer / SLOWEST_BYTES_PER_S
        _, body = await self._network.endpoint.call(
            peer_id, method, {"kind": TEXT, **header}, deadline_s=deadline_s, max_answer=max_answer
        )
        return body

    def _holders(self) -> dict[str, int]:
        """Peer id -> number of its chunks, of the online peers that have any."""
        online = self._network.directory.online()
        return {peer_id: one.text.chunks for peer_id, one in online.items() if one.text is not None and one.text.chunks}

    def _may_ask(self, peer_id: str) -> bool:
        return time.monotonic() >= self._ask_again_at.get(peer_id, 0.0)

    def _failed(self, peer_id: str, error: NetworkError) -> None:
        self.problem = error.summary
        self._offers.pop(peer_id, None)
        if self._ask_again_at.get(peer_id) == math.inf:
            return
        self._ask_again_at[peer_id] = math.inf if isinstance(error, BadMessage) else time.monotonic() + OFFER_S
        if isinstance(error, BadMessage):
            self._bus.warn(f"refused text from peer {peer_id[-6:]}, which is not asked again: {error.summary}")


def _most_bytes(chunks: Iterable[TextChunk]) -> int:
    return sum(map(max_compressed_bytes, chunks))
