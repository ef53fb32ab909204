"""Peers give newcomers what a run never changes: the frozen base of its adapters, and files from a model's folder.

    base        {fragment, name, start}  ->  some values of one tensor, from a peer's memory or disk
    tokenizer   {name, start}            ->  some bytes of one file
    extras      {start}                  ->  some bytes of the extras file (model/support/extras.py)

The run config has the digests of all three, so it does not matter who sends them. A file comes from one peer for as
long as that sends, so that a wrong digest identifies the sender.
"""

import asyncio
import contextlib
import random
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field
from safetensors import SafetensorError, safe_open

from swarm.codec.transfer import current_stream, new_stream, on_stream
from swarm.config import RunConfig
from swarm.data.text.tokenizer_files import TOKENIZER_FILES, files_digest, read_tokenizer_files, tokenizer_folder
from swarm.errors import BadMessage, ConfigError, HomeError, NetworkError, PeerGone, PeerRefused
from swarm.host import operations
from swarm.host.files import atomic_write, replace_path, sync_folder
from swarm.host.hardware.device import is_single_threaded
from swarm.host.partial_file import PartialFile, even_chunks
from swarm.host.saved_run import base_file
from swarm.host.store.run_store import RunStore
from swarm.model.base.nf4_kernel import in_stored_layout
from swarm.model.base.received_base import base_layouts, wire_bytes, wire_dtype
from swarm.model.lora import base_digest
from swarm.model.support.extras import EXTRAS_FILE, extras_digest, pack_extras
from swarm.network.chunk_transfer import LARGE_BYTES, FileDownload, Patience, require_room
from swarm.network.network import Network
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, parse
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.fragment_tensors import split_fragments
from swarm.train.holding.held_model import HeldModel
from swarm.train.holding.kept_model import has_base_digest, link_base
from swarm.train.storage.state_file import sha256, write_tensors
from swarm.units import format_bytes

SHARED_CHUNK_BYTES, CHUNKS_AT_ONCE, SHARED_CHUNK_S = 2**18, 4, 30.0
EXTRAS_CHUNK_BYTES = SHARED_CHUNK_BYTES
SHARED_CHUNKS = CallRate(400.0, burst=400)
"""enough to fill a line of 800 Mbit/s"""
MAX_TOKENIZER_BYTES = 200_000_000
"""Gemma's files, which are among the largest, have 40 MB"""
SENDERS_TRIED = 8
PARTIAL_FOLDER = ".partial"

HeldTensors = Callable[[int], Mapping[str, torch.Tensor]]
"""fragment -> its tensors in this peer's memory, by name; none if it is not held"""
StoredFiles = Callable[[Sequence[Path], str], Awaitable[None]]
"""Downloads those of these files that the run's mailbox has. The string describes them to the user"""


class ExtrasChunk(Strict):
    start: Annotated[int, Field(ge=0, lt=2**53)]


class SharedChunk(Strict):
    name: Annotated[str, Field(max_length=500)]
    start: Annotated[int, Field(ge=0, lt=2**53)]
    """values of a tensor, or bytes of a file"""
    fragment: Annotated[int, Field(ge=0)] = 0


def tensors_of(held: HeldModel) -> HeldTensors:
    tensors = {fragment.spec.index: fragment.tensors for fragment in split_fragments(held)}
    return lambda index: tensors.get(index, {})


class ModelSender:
    """Answers newcomers, on the network's event loop."""

    def __init__(
        self,
        run: RunConfig,
        endpoint: Endpoint,
        tensors: HeldTensors,
        *,
        base: str | None,
        store: RunStore,
        cache: BaseCache | None = None,
    ) -> None:
        """`base`: the folder where this machine has the run's model."""
        self._run = run
        self._endpoint = endpoint
        self._tensors = tensors
        self._base = base
        self._cache = cache
        self._reader = BaseReader(self._file_of)
        self._layouts = base_layouts(run) if run.shares_base else []
        folder = tokenizer_folder(run, base) if run.shares_tokenizer else None
        self._files = {} if folder is None else read_tokenizer_files(str(folder))
        self._extras_file = store.received / EXTRAS_FILE

    def serve(self) -> None:
        self._endpoint.register_handler("base", self._on_base, rate=SHARED_CHUNKS)
        self._endpoint.register_handler("tokenizer", self._on_tokenizer, rate=SHARED_CHUNKS)
        if self._run.extras_digest:
            self._endpoint.register_handler("extras", self._on_extras, rate=SHARED_CHUNKS)

    async def _on_base(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(SharedChunk, self._admit(link, header))
        like = self._layouts[asked.fragment].get(asked.name) if asked.fragment < len(self._layouts) else None
        if like is None or asked.start >= like.numel():
            raise PeerRefused("that part of the base is not here")
        tensor, dtype = self._tensors(asked.fragment).get(asked.name), wire_dtype(self._run, like)
        span = slice(asked.start, asked.start + SHARED_CHUNK_BYTES // dtype.itemsize)
        return {}, await self._reader.read(asked.fragment, asked.name, tensor, span, dtype)

    def _file_of(self, fragment: int) -> Path | None:
        if self._base is not None and (received := base_file(Path(self._base), fragment)).is_file():
            return received
        cached = None if self._cache is None else self._cache.find(digest=self._run.base_digests[fragment])
        return None if cached is None else cached[0]

    async def _on_tokenizer(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(SharedChunk, self._admit(link, header))
        if not self._files:
            raise PeerRefused("the tokenizer is not here")
        content = self._files.get(asked.name, b"")
        return {"exists": asked.name in self._files}, content[asked.start : asked.start + SHARED_CHUNK_BYTES]

    async def _on_extras(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        def read(start: int) -> bytes:
            with self._extras_file.open("rb") as file:
                file.seek(min(start, self._run.extras_bytes))
                return file.read(EXTRAS_CHUNK_BYTES)

        asked = parse(ExtrasChunk, self._admit(link, header))
        try:
            return {}, await asyncio.to_thread(read, asked.start)
        except OSError:
            raise PeerRefused("the extras are not here") from None

    def _admit(self, link: Link, header: dict[str, Any]) -> dict[str, Any]:
        if self._endpoint.waiting_bytes(link.peer_id) > 64 * SHARED_CHUNK_BYTES:
            raise PeerRefused("earlier responses have not been read")
        return header


class _SharedFile(FileDownload):
    window = CHUNKS_AT_ONCE

    def __init__(self, endpoint: Endpoint, method: str, file: PartialFile, requests: Sequence[dict[str, Any]]) -> None:
        """`requests` has the header for each chunk."""
        super().__init__([file])
        self.file = file
        self.senders: set[str] = set()
        """Of the chunks that have arrived. An empty id stands for those of an earlier process"""
        self._endpoint = endpoint
        self._method = method
        self._requests = requests

    async def resume(self) -> None:
        await super().resume()
        self.senders = {""} if len(self.missing) < self.num_chunks else set()

    async def request_part(self, source: str, file: PartialFile, part: int) -> bytes:
        _, body = await _ask(self._endpoint, source, self._method, self._requests[part])
        self.senders.add(source)
        return body


class ModelReceiver:
    """Downloads missing files into a folder, on the network's event loop. If no peer sends one, `say` gets the
    reasons, and the code that needs it later tries the run's own source."""

    def __init__(
        self,
        run: RunConfig,
        network: Network,
        folder: Path,
        *,
        say: Callable[[str], None],
        home: Path | None = None,
        stored: StoredFiles | None = None,
    ) -> None:
        """A base that the `home` folder has is not downloaded. `stored` is asked for what no peer sends."""
        self._home = home
        self._stored = stored
        self._run = run
        self._network = network
        self._folder = folder
        self._chunks = folder / PARTIAL_FOLDER
        self._say = say
        self._layouts = base_layouts(run) if run.shares_base else []
        self._liars: set[str] = set()
        self._patience = Patience()

    async def fetch(self, fragments: Iterable[int]) -> None:
        """Get the tokenizer, and the base of these fragments. Raises HomeError on a full disk."""
        try:
            await self._fetch(list(fragments) if self._layouts else [])
        except OSError as error:
            why = str(error.strerror or error)
            raise HomeError(f"cannot write to {self._folder}", why=why, do="check permissions and free space") from None
        with contextlib.suppress(OSError):  # it is not empty
            self._chunks.rmdir()

    async def _fetch(self, fragments: Sequence[int]) -> None:
        run = self._run
        folder = self._folder
        if run.shares_tokenizer and not await asyncio.to_thread(tokenizer_folder, run, str(folder)):
            await self._from_any([folder / name for name in TOKENIZER_FILES], "the tokenizer", self._fetch_tokenizer)
        if self._home is not None:
            for index in fragments:
                await asyncio.to_thread(link_base, run, index, folder, self._home)
        missing = [index for index in fragments if not base_file(folder, index).is_file()]
        sizes = {index: wire_bytes(run, self._layouts[index]) for index in missing}
        lacks_extras = bool(run.extras_digest) and not (folder / EXTRAS_FILE).is_file()
        total = sum(sizes.values()) + (run.extras_bytes if lacks_extras else 0)
        if not total:
            return
        require_room(folder, total - sum(path.stat().st_size for path in self._chunks.glob("*")))
        self._patience = Patience(is_large=total >= LARGE_BYTES and run.model.source is None)
        with operations.track("downloading the frozen model", total, operations.TRANSFERRED):
            if lacks_extras:
                what = f"the model's other files ({format_bytes(run.extras_bytes)})"
                await self._fetch_file(self._extras_download(), folder / EXTRAS_FILE, what, fragment=None)
            for index, size in sizes.items():
                what = f"part {index + 1} of {len(self._layouts)} of the frozen model ({format_bytes(size)})"
                await self._fetch_file(self._base_download(index), base_file(folder, index), what, fragment=index)

    def _senders(self, fragment: int) -> list[str]:
        """Holders of the fragment come first. Other peers may have it on disk, most likely the owner."""
        alive, owner = self._network.directory.alive(), self._run.access and self._run.access.owner
        peers = [one for one, status in alive.items() if status.role == "trainer" and one not in self._liars]
        return sorted(peers, key=lambda one: (0 if alive[one].tip(fragment) else 1 + (one != owner), random.random()))

    async def _from_any(
        self, files: Sequence[Path], what: str, fetch: Callable[[str], Awaitable[None]], *, fragment: int = 0
    ) -> None:
        said: set[str] = set()
        lost: dict[str, PeerGone] = {}  # a sender whose line is full seems gone for a while

        def say_once(text: str) -> None:
            if text not in said:
                said.add(text)
                self._say(text)

        async def attempt() -> None:
            problems: list[NetworkError] = []
            for peer_id in self._senders(fragment)[:SENDERS_TRIED]:
                say_once(f"getting {what} from a peer")
                lost.pop(peer_id, None)
                try:
                    return await fetch(peer_id)
                except NetworkError as error:
                    if isinstance(error, BadMessage):
                        self._liars.add(peer_id)
                    elif isinstance(error, PeerGone):
                        lost[peer_id] = error
                        self._patience.has_source = True
                    say_once(f"that peer did not send {what}: {error.summary}")
                    problems.append(error)
            problems += lost.values()
            if not problems and not self._liars:
                raise PeerGone("no peer is online")
            raise max(problems, key=lambda error: isinstance(error, PeerGone), default=PeerRefused("nobody is left"))

        with contextlib.suppress(NetworkError):
            return await self._patience.repeat(attempt)
        if self._stored is not None:
            await self._stored(files, what)
            if files[0].is_file() and not await asyncio.to_thread(self._has_digest, files[0], fragment):
                files[0].unlink()
                self._say(f"{what} in the mailbox does not match the run's digest")

    def _has_digest(self, file: Path, fragment: int) -> bool:
        """A tokenizer is verified each time that it is loaded."""
        if file.name == EXTRAS_FILE:
            return sha256(file) == self._run.extras_digest
        return file.name in TOKENIZER_FILES or has_base_digest(file, self._run.base_digests[fragment])

    async def _fetch_file(self, download: _SharedFile, target: Path, what: str, *, fragment: int | None) -> None:
        """`fragment` is None for the extras."""

        async def fetch(peer_id: str) -> None:
            while True:
                await download.attempt([peer_id], self._patience.on_progress)
                if await asyncio.to_thread(self._keep, download.file, target, fragment):
                    return
                is_only_sender = download.senders == {peer_id}
                download.file.remove()
                await download.resume()
                if is_only_sender:
                    raise BadMessage("what it sent does not match the run's digest")

        await download.resume()
        await self._from_any([target], what, fetch, fragment=fragment or 0)
        if target.is_file() or not download.senders:
            download.file.remove()

    def _extras_download(self) -> _SharedFile:
        run = self._run
        file = PartialFile(self._chunks, str(run.extras_digest), even_chunks(run.extras_bytes, EXTRAS_CHUNK_BYTES))
        return _SharedFile(self._network.endpoint, "extras", file, [{"start": span.start} for span in file.spans])

    def _base_download(self, index: int) -> _SharedFile:
        """Its file has the tensors one after the other."""
        requests = []
        sizes = []
        for name, like in self._layouts[index].items():
            value_bytes = wire_dtype(self._run, like).itemsize
            for number, size in enumerate(even_chunks(like.numel() * value_bytes, SHARED_CHUNK_BYTES)):
                requests.append({"fragment": index, "name": name, "start": number * SHARED_CHUNK_BYTES // value_bytes})
                sizes.append(size)
        file = PartialFile(self._chunks, self._run.base_digests[index], sizes)
        return _SharedFile(self._network.endpoint, "base", file, requests)

    def _keep(self, file: PartialFile, target: Path, fragment: int | None) -> bool:
        """Returns False if the content does not have the run's digest."""
        if fragment is None:
            if sha256(file.path) != self._run.extras_digest:
                return False
            sync_folder(file.path)
            replace_path(file.path, target)
            return True
        tensors = {}
        with file.path.open("rb") as stream:
            for name, like in self._layouts[fragment].items():
                tensors[name] = torch.empty(like.shape, dtype=wire_dtype(self._run, like))
                stream.readinto(tensors[name].view(-1).view(torch.uint8).numpy().data)
        if base_digest(tensors.items()) != self._run.base_digests[fragment]:
            return False
        write_tensors(target, tensors, {})
        return True

    async def _fetch_tokenizer(self, peer_id: str) -> None:
        files: dict[str, bytes] = {}
        room = MAX_TOKENIZER_BYTES
        for name in TOKENIZER_FILES:
            chunks: list[bytes] = []
            while not chunks or len(chunks[-1]) == SHARED_CHUNK_BYTES:
                request = {"name": name, "start": len(chunks) * SHARED_CHUNK_BYTES}
                answer, body = await _ask(self._network.endpoint, peer_id, "tokenizer", request)
                chunks.append(body)
                if (room := room - len(body)) < 0:
                    raise BadMessage(f"it sent more than {format_bytes(MAX_TOKENIZER_BYTES)}")
                self._patience.on_progress(MAX_TOKENIZER_BYTES - room, MAX_TOKENIZER_BYTES)
            if answer.get("exists"):
                files[name] = b"".join(chunks)
        if files_digest(files) != self._run.tokenizer_digest:
            raise BadMessage("what it sent does not match the run's digest")
        for name, content in files.items():
            await asyncio.to_thread(atomic_write, self._folder / name, content)


async def _ask(endpoint: Endpoint, peer_id: str, method: str, header: dict[str, Any]) -> Answer:
    await asyncio.sleep(CHUNKS_AT_ONCE / SHARED_CHUNKS.per_s)  # within the sender's rate, also on a fast line
    return await endpoint.call(peer_id, method, header, deadline_s=SHARED_CHUNK_S, max_answer=SHARED_CHUNK_BYTES)


class BaseReader:
    """Reads parts of a frozen base for other peers, without disturbing the device that trains with it.

    Used on the network's event loop."""

    def __init__(self, file_of: Callable[[int], Path | None]) -> None:
        """`file_of(fragment)`: the file in the home folder with that part of the base, if there is one."""
        self._file_of = file_of
        self._stream: torch.Stream | None = None
        self._computed: weakref.WeakValueDictionary[str, torch.Tensor] = weakref.WeakValueDictionary()

    async def read(
        self, fragment: int, name: str, tensor: torch.Tensor | None, span: slice, dtype: torch.dtype
    ) -> bytes:
        """A span of the flattened tensor with this name. `tensor` is None unless it is held. Raises PeerRefused."""
        if tensor is None or is_single_threaded(tensor.device):
            return await asyncio.to_thread(self._from_file, fragment, name, span, dtype)
        if tensor.is_cpu:
            return await asyncio.to_thread(_to_bytes, tensor, span, dtype)
        # on the training stream, each chunk would wait for all queued kernels. Frozen values are written only once
        stream = self._stream = self._stream or new_stream(tensor.device)
        if self._computed.get(name) is not tensor:
            stream.wait_stream(current_stream(tensor.device))
            self._computed[name] = tensor

        def copy() -> bytes:
            with on_stream(stream, tensor.device):
                return _to_bytes(tensor, span, dtype)

        return await asyncio.to_thread(copy)

    def _from_file(self, fragment: int, name: str, span: slice, dtype: torch.dtype) -> bytes:
        if (file := self._file_of(fragment)) is not None:
            with contextlib.suppress(OSError, SafetensorError), safe_open(file, framework="pt") as mapped:
                return _to_bytes(mapped.get_tensor(name), span, dtype)
        raise PeerRefused("that part of the base is not here, or only on an Apple GPU that is training")


def _to_bytes(tensor: torch.Tensor, span: slice, dtype: torch.dtype) -> bytes:
    return in_stored_layout(tensor.detach().reshape(-1)[span].cpu()).to(dtype).view(torch.uint8).numpy().tobytes()


def store_extras(run: RunConfig, source: str | None, store: RunStore) -> None:
    """At the peer that starts a run from the folder `source`. Raises ConfigError and HomeError."""
    file = store.received / EXTRAS_FILE
    if not run.extras_digest or source is None or file.is_file():
        return
    content = pack_extras(run, source)
    if extras_digest(content) != run.extras_digest:
        raise ConfigError(f"the files in {source} have changed while the run was starting", do="start it again")
    file.parent.mkdir(parents=True, exist_ok=True)
    atomic_write(file, content)
