"""Peers give newcomers what a run never changes: the frozen base of its adapters, and a tokenizer from a folder.

    base        {fragment, name, start}  ->  some values of one tensor, from the memory of a peer that holds it
    tokenizer   {name, start}            ->  some bytes of one file

The run config has the digests of both, so it does not matter who sends them. All of a fragment comes from one peer,
so that a wrong digest identifies the sender. Runs of format 1 share neither.
"""

from __future__ import annotations

import asyncio
import functools
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field

from swarm.averaging.state.rules import rules_of
from swarm.config import RunConfig
from swarm.data.text.tokenizer_files import TOKENIZER_FILES, files_digest, read_tokenizer_files, tokenizer_folder
from swarm.errors import BadMessage, NetworkError, PeerRefused
from swarm.host.home import atomic_write
from swarm.model.lora import base_digest
from swarm.model.received_base import base_file, base_layouts, wire_dtype
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, parse
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.base_reader import BaseReader
from swarm.train.holding.extras_sharing import fetch_extras, lacks_extras
from swarm.train.holding.fragment_tensors import split_fragments
from swarm.train.holding.held_model import HeldModel
from swarm.train.storage.state_file import write_tensors
from swarm.units import format_bytes, is_path

SHARED_CHUNK_BYTES, CHUNKS_AT_ONCE, SHARED_CHUNK_S = 2**18, 4, 30.0
SHARED_CHUNKS = CallRate(400.0, burst=400)
"""enough to fill a line of 800 Mbit/s"""
MAX_TOKENIZER_BYTES = 200_000_000
"""Gemma's files, which are among the largest, have 40 MB"""
SENDERS_TRIED = 8

HeldTensors = Callable[[int], Mapping[str, torch.Tensor]]
"""fragment -> its tensors in this peer's memory, by name; none if it is not held"""


class SharedChunk(Strict):
    name: Annotated[str, Field(max_length=500)]
    start: Annotated[int, Field(ge=0, lt=2**53)]
    """values of a tensor, or bytes of a file"""
    fragment: Annotated[int, Field(ge=0)] = 0


def tensors_of(held: HeldModel) -> HeldTensors:
    tensors = {fragment.spec.index: fragment.tensors for fragment in split_fragments(held)}
    return lambda index: tensors.get(index, {})


def shares_base(run: RunConfig) -> bool:
    return rules_of(run).is_protected and bool(run.base_digests)


def shares_tokenizer(run: RunConfig) -> bool:
    return bool(run.tokenizer_digest) and is_path(run.tokenizer)


class ModelSender:
    """Answers newcomers, on the network's event loop."""

    def __init__(
        self, run: RunConfig, endpoint: Endpoint, tensors: HeldTensors, *, base: str | None,
        cache: BaseCache | None = None,
    ) -> None:
        """`base`: the folder where this machine has the run's model."""
        self._run, self._endpoint, self._tensors, self._base, self._cache = run, endpoint, tensors, base, cache
        self._reader = BaseReader(self._file_of)
        self._layouts = base_layouts(run) if shares_base(run) else []
        folder = tokenizer_folder(run, base) if shares_tokenizer(run) else None
        self._files = {} if folder is None else read_tokenizer_files(str(folder))
        endpoint.register_handler("base", self._on_base, rate=SHARED_CHUNKS)
        endpoint.register_handler("tokenizer", self._on_tokenizer, rate=SHARED_CHUNKS)

    async def _on_base(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = self._admit(link, header)
        is_frozen = asked.fragment < len(self._layouts) and asked.name in self._layouts[asked.fragment]
        tensor = self._tensors(asked.fragment).get(asked.name) if is_frozen else None
        if tensor is None or asked.start >= tensor.numel():
            raise PeerRefused("that part of the base is not here")
        dtype = wire_dtype(self._run, tensor)
        span = slice(asked.start, asked.start + SHARED_CHUNK_BYTES // dtype.itemsize)
        return {}, await self._reader.read(asked.fragment, asked.name, tensor, span, dtype)

    def _file_of(self, fragment: int) -> Path | None:
        if self._base is not None and (received := base_file(Path(self._base), fragment)).is_file():
            return received
        cached = None if self._cache is None else self._cache.find(digest=self._run.base_digests[fragment])
        return None if cached is None else cached[0]

    async def _on_tokenizer(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = self._admit(link, header)
        if not self._files:
            raise PeerRefused("the tokenizer is not here")
        content = self._files.get(asked.name, b"")
        return {"exists": asked.name in self._files}, content[asked.start:asked.start + SHARED_CHUNK_BYTES]

    def _admit(self, link: Link, header: dict[str, Any]) -> SharedChunk:
        if self._endpoint.waiting_bytes(link.peer_id) > 64 * SHARED_CHUNK_BYTES:
            raise PeerRefused("earlier answers have not been read")
        return parse(SharedChunk, header)


class ModelReceiver:
    """Downloads missing files into a folder, on the network's event loop. If no peer sends one, `say` gets the
    reasons, and the code that needs it later tries the run's own source."""

    def __init__(self, run: RunConfig, network: Network, folder: Path, *, say: Callable[[str], None]) -> None:
        self._run, self._network, self._folder, self._say = run, network, folder, say
        self._layouts = base_layouts(run) if shares_base(run) else []
        self._liars: set[str] = set()

    async def fetch(self, fragments: Iterable[int]) -> None:
        """Get the tokenizer, and the base of these fragments. Raises HomeError on a full disk."""
        alive = self._network.directory.alive
        if shares_tokenizer(self._run) and not await asyncio.to_thread(tokenizer_folder, self._run, str(self._folder)):
            holders = [peer_id for peer_id, status in alive().items() if status.held()]
            await self._from_any(holders, "the tokenizer", self._fetch_tokenizer)
        if lacks_extras(self._run, self._folder):
            holders = [peer_id for peer_id, status in alive().items() if status.held()]
            fetch = functools.partial(fetch_extras, self._run, self._network.endpoint, self._folder)
            await self._from_any(holders, f"the model's other files ({format_bytes(self._run.extras_bytes)})", fetch)
        for index in fragments:
            if index < len(self._layouts) and not base_file(self._folder, index).is_file():
                size = sum(one.numel() * wire_dtype(self._run, one).itemsize for one in self._layouts[index].values())
                holders = [peer_id for peer_id, status in alive().items() if index in status.held()]
                what = f"part {index + 1} of {len(self._layouts)} of the frozen model ({format_bytes(size)})"
                await self._from_any(holders, what, functools.partial(self._fetch_base, index))

    async def _from_any(self, holders: list[str], what: str, fetch: Callable[[str], Awaitable[None]]) -> None:
        holders = [peer_id for peer_id in holders if peer_id not in self._liars]
        for peer_id in random.sample(holders, min(len(holders), SENDERS_TRIED)):
            self._say(f"getting {what} from a peer")
            try:
                return await fetch(peer_id)
            except NetworkError as error:
                if isinstance(error, BadMessage):
                    self._liars.add(peer_id)
                self._say(f"that peer did not give {what}: {error.summary}")

    async def _fetch_base(self, index: int, peer_id: str) -> None:
        layout = self._layouts[index]
        tensors = {name: torch.empty(like.shape, dtype=wire_dtype(self._run, like)) for name, like in layout.items()}
        chunks = (
            (name, chunk) for name, tensor in tensors.items()
            for chunk in tensor.view(-1).split(SHARED_CHUNK_BYTES // tensor.itemsize)  # type: ignore[no-untyped-call]
        )

        async def fill() -> None:
            for name, chunk in chunks:
                _, body = await self._ask(peer_id, "base", fragment=index, name=name, start=chunk.storage_offset())
                if len(body) != chunk.nbytes:
                    raise BadMessage("it sent a chunk of another length")
                chunk.view(torch.uint8).numpy().data[:] = body

        def keep() -> None:
            if base_digest(tensors.items()) != self._run.base_digests[index]:
                raise BadMessage("what it sent does not match the run's digest")
            write_tensors(base_file(self._folder, index), tensors, {})

        try:
            await asyncio.gather(*(fill() for _ in range(CHUNKS_AT_ONCE)))
        finally:
            chunks.close()  # after a failure, the other requests are the last ones
        await asyncio.to_thread(keep)

    async def _fetch_tokenizer(self, peer_id: str) -> None:
        files: dict[str, bytes] = {}
        room = MAX_TOKENIZER_BYTES
        for name in TOKENIZER_FILES:
            chunks: list[bytes] = []
            while not chunks or len(chunks[-1]) == SHARED_CHUNK_BYTES:
                answer, body = await self._ask(peer_id, "tokenizer", name=name, start=len(chunks) * SHARED_CHUNK_BYTES)
                chunks.append(body)
                if (room := room - len(body)) < 0:
                    raise BadMessage(f"it sent more than {format_bytes(MAX_TOKENIZER_BYTES)}")
            if answer.get("exists"):
                files[name] = b"".join(chunks)
        if files_digest(files) != self._run.tokenizer_digest:
            raise BadMessage("what it sent does not match the run's digest")
        for name, content in files.items():
            await asyncio.to_thread(atomic_write, self._folder / name, content)

    async def _ask(self, peer_id: str, method: str, **header: Any) -> Answer:
        await asyncio.sleep(CHUNKS_AT_ONCE / SHARED_CHUNKS.per_s)  # within the sender's rate, also on a fast line
        return await self._network.endpoint.call(
            peer_id, method, header, deadline_s=SHARED_CHUNK_S, max_answer=SHARED_CHUNK_BYTES
        )
