"""Peers give each other the chunks of a run's shared text.

    text_manifest   {start}  ->  some bytes of the list of chunks
    text_held       {}       ->  one bit for each chunk: whether it is here
    text_chunk      {index}  ->  one chunk, compressed

A peer's status says how many chunks it has. Everything is checked against the run config's digest, so any peer can
serve it, and one that sends something else is not asked again. Like all requests, these are refused for peers that the
run does not admit, and their answers count towards the upload limit.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
import random
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import numpy as np
from pydantic import Field

from swarm.data.shared.chunk_store import MANIFEST_FILE, ChunkStore, max_compressed_bytes, write_private
from swarm.data.shared.manifest import MAX_MANIFEST_BYTES, TextChunk, parse_manifest
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, parse

TEXT_CALLS, HELD_CALLS = CallRate(400.0, burst=400), CallRate(2.0, burst=10)
FEWEST_AT_ONCE, MOST_AT_ONCE, QUICK_FETCH_S = 2, 8, 0.5
"""Requests under way. The larger number fills a line of 100 Mbit/s and 80 ms. It is used only while answers are quick,
so that on a slow line a round's messages do not wait long behind chunks"""
MANIFEST_PART_BYTES, MAX_UNREAD_BYTES = 2**18, 2**24
TEXT_CALL_S, SLOWEST_BYTES_PER_S = 30.0, 10_000
"""the deadline of a request is the first, and the time that its answer takes at the second"""
OFFER_S, FETCH_POLL_S = 2.0, 0.2
"""before a peer is asked again what it has, and between two looks for something to fetch"""


class TextRequest(Strict):
    index: Annotated[int, Field(ge=0)] = 0
    start: Annotated[int, Field(ge=0, le=MAX_MANIFEST_BYTES)] = 0


class TextSender:
    """Answers other peers, on the network's event loop."""

    def __init__(self, store: ChunkStore, endpoint: Endpoint) -> None:
        self._store, self._endpoint = store, endpoint
        self._manifest = (store.folder / MANIFEST_FILE).read_bytes()
        endpoint.register_handler("text_manifest", self._on_manifest, rate=TEXT_CALLS)
        endpoint.register_handler("text_held", self._on_held, rate=HELD_CALLS)
        endpoint.register_handler("text_chunk", self._on_chunk, rate=TEXT_CALLS)

    async def _on_manifest(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        start = self._admit(link, header).start
        return {}, self._manifest[start : start + MANIFEST_PART_BYTES]

    async def _on_held(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        self._admit(link, header)
        return {}, np.packbits([self._store.has(chunk) for chunk in self._store.manifest.chunks]).tobytes()

    async def _on_chunk(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        index, chunks = self._admit(link, header).index, self._store.manifest.chunks
        content = await asyncio.to_thread(self._store.compressed, chunks[index]) if index < len(chunks) else None
        if content is None:
            raise PeerRefused("that chunk is not here")
        return {}, content

    def _admit(self, link: Link, header: dict[str, Any]) -> TextRequest:
        if self._endpoint.waiting_bytes(link.peer_id) > MAX_UNREAD_BYTES:
            raise PeerRefused("earlier answers have not been read")
        return parse(TextRequest, header)


@dataclass
class _Offer:
    """What one peer has of the chunks that are missing here."""

    count: int
    """of its chunks, as its status said"""
    held: set[int]
    order: list[int]
    """random, so that peers that are still fetching have different chunks to give each other"""


class TextFetcher:
    """Fetches a run's shared text from other peers, on the network's event loop."""

    def __init__(self, network: Network, *, warn: Callable[[str], None]) -> None:
        self.limit_bytes = 0.0
        """Chunks are fetched in advance until the store has this size. Those that training needs are fetched in any
        case, and then others are deleted"""
        self.fetched_at = time.monotonic()
        """when the last chunk arrived"""
        self.problem = ""
        """why the last request has failed"""
        self._network, self._warn = network, warn
        self._offers: dict[str, _Offer] = {}
        self._ask_again_at: dict[str, float] = {}
        """by peer id; infinite for a peer that has sent something wrong"""
        self._under_way: set[int] = set()
        self._is_quick = False

    async def fetch_manifest(self, folder: Path, digest: str) -> ChunkStore | None:
        """An empty store with the run's manifest; None if no peer gives it now. Raises DiskFull and ConfigError."""
        holders = [peer_id for peer_id in self._holders() if self._may_ask(peer_id)]
        for peer_id in random.sample(holders, len(holders)):
            try:
                content = await self._manifest_from(peer_id, digest)
            except NetworkError as error:
                self._failed(peer_id, error)
            else:
                await asyncio.to_thread(write_private, folder / MANIFEST_FILE, content)
                return ChunkStore(folder, parse_manifest(content))
        return None

    async def run_forever(self, store: ChunkStore, *, max_bytes: Callable[[], float]) -> None:
        """Keep the store as full as `limit_bytes` allows, and within `max_bytes()`. Raises DiskFull."""
        indices = {chunk.digest: index for index, chunk in enumerate(store.manifest.chunks)}

        async def work(number: int) -> None:
            while True:
                if store.is_complete or (number >= FEWEST_AT_ONCE and not self._is_quick):
                    await asyncio.sleep(FETCH_POLL_S if number == 0 else QUICK_FETCH_S)
                    continue
                needed = [indices[chunk.digest] for chunk in store.wanted() if not store.has(chunk)]
                found = await self._choose(store, needed)
                if found is not None:
                    await self._fetch(store, *found)
                    if found[1] in needed:
                        await asyncio.to_thread(store.shrink, max_bytes())
                # the short pause keeps within the sender's rate on a fast line
                await asyncio.sleep(FETCH_POLL_S if found is None else MOST_AT_ONCE / TEXT_CALLS.per_s)

        workers = [asyncio.ensure_future(work(number)) for number in range(MOST_AT_ONCE)]
        try:
            await asyncio.gather(*workers)
        finally:
            for worker in workers:
                worker.cancel()

    async def _choose(self, store: ChunkStore, needed: list[int]) -> tuple[str, int] | None:
        """(peer id, index of a chunk) to fetch next."""
        await self._update_offer(store)
        chunks, offers = store.manifest.chunks, random.sample(list(self._offers.items()), len(self._offers))

        def is_open(index: int) -> bool:
            return index not in self._under_way and not store.has(chunks[index])

        for index in filter(is_open, needed):
            for peer_id, offer in offers:
                if index in offer.held:
                    return peer_id, index
        room = self.limit_bytes - store.disk_bytes - _most_bytes(chunks[index] for index in self._under_way)
        for peer_id, offer in offers:
            while offer.order and not is_open(offer.order[-1]):
                offer.order.pop()
            if offer.order and _most_bytes([chunks[offer.order[-1]]]) <= room:
                return peer_id, offer.order.pop()
        return None

    async def _update_offer(self, store: ChunkStore) -> None:
        """Ask one peer what it has, if that may be new. The other workers go on if it is slow to answer."""
        holders, chunks = self._holders(), store.manifest.chunks
        self._offers = {peer_id: offer for peer_id, offer in self._offers.items() if peer_id in holders}
        for peer_id, count in holders.items():
            offer = self._offers.get(peer_id)
            if self._may_ask(peer_id) and (offer is None or offer.count != count or not offer.order):
                break
        else:
            return
        self._ask_again_at[peer_id] = time.monotonic() + TEXT_CALL_S
        try:
            bits = await self._ask(peer_id, "text_held", {}, max_answer=math.ceil(len(chunks) / 8))
        except NetworkError as error:
            return self._failed(peer_id, error)
        if self._ask_again_at[peer_id] < math.inf:
            held = np.flatnonzero(np.unpackbits(np.frombuffer(bits, np.uint8))[: len(chunks)]).tolist()
            missing = [index for index in held if not store.has(chunks[index])]
            self._offers[peer_id] = _Offer(count, set(held), random.sample(missing, len(missing)))
            self._ask_again_at[peer_id] = time.monotonic() + OFFER_S

    async def _fetch(self, store: ChunkStore, peer_id: str, index: int) -> None:
        chunk, began = store.manifest.chunks[index], time.monotonic()
        self._under_way.add(index)
        try:
            body = await self._ask(peer_id, "text_chunk", {"index": index}, max_answer=max_compressed_bytes(chunk))
            await asyncio.to_thread(store.add, chunk, body)
            self.fetched_at = time.monotonic()
            self._is_quick = self.fetched_at - began < QUICK_FETCH_S
        except NetworkError as error:
            self._failed(peer_id, error)
        finally:
            self._under_way.discard(index)

    async def _manifest_from(self, peer_id: str, digest: str) -> bytes:
        parts: list[bytes] = []
        while not parts or len(parts[-1]) == MANIFEST_PART_BYTES:
            start = len(parts) * MANIFEST_PART_BYTES
            if start > MAX_MANIFEST_BYTES:
                raise BadMessage("the list of the shared text's chunks is too long")
            parts.append(await self._ask(peer_id, "text_manifest", {"start": start}, max_answer=MANIFEST_PART_BYTES))
        content = b"".join(parts)
        if hashlib.sha256(content).hexdigest() != digest:
            raise BadMessage("the list of the shared text's chunks does not match the run's digest")
        return content

    async def _ask(self, peer_id: str, method: str, header: dict[str, Any], *, max_answer: int) -> bytes:
        deadline_s = TEXT_CALL_S + max_answer / SLOWEST_BYTES_PER_S
        _, body = await self._network.endpoint.call(
            peer_id, method, header, deadline_s=deadline_s, max_answer=max_answer
        )
        return body

    def _holders(self) -> dict[str, int]:
        """Peer id -> number of its chunks, of the living peers that have any."""
        alive = self._network.directory.alive()
        return {peer_id: one.text.chunks for peer_id, one in alive.items() if one.text is not None and one.text.chunks}

    def _may_ask(self, peer_id: str) -> bool:
        return time.monotonic() >= self._ask_again_at.get(peer_id, 0.0)

    def _failed(self, peer_id: str, error: NetworkError) -> None:
        self.problem = error.summary
        self._offers.pop(peer_id, None)
        if self._ask_again_at.get(peer_id) == math.inf:
            return
        self._ask_again_at[peer_id] = math.inf if isinstance(error, BadMessage) else time.monotonic() + OFFER_S
        if isinstance(error, BadMessage):
            self._warn(f"refused text from peer {peer_id[-6:]}, which is not asked again: {error.summary}")


def _most_bytes(chunks: Iterable[TextChunk]) -> int:
    return sum(map(max_compressed_bytes, chunks))
