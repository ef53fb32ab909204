"""Peers give newcomers what a run never changes: the frozen base of its adapters, and files from a model's folder.

Each is an object of the kind `model` (store/server.py): a fragment of the base as a safetensors file, the tokenizer's
files together, and the extras file (model/support/extras.py). The run config has their digests, so it does not matter
who sends them.
"""

import asyncio
import contextlib
import json
import random
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open

from swarm.codec.transfer import current_stream, new_stream, on_stream
from swarm.config import RunConfig
from swarm.data.text.tokenizer_files import TOKENIZER_FILES, files_digest, read_tokenizer_files, tokenizer_folder
from swarm.errors import BadMessage, ConfigError, HomeError, NetworkError, PeerGone, PeerRefused
from swarm.host import operations
from swarm.host.blobs import Blob, LazyBytes, open_blob
from swarm.host.files import atomic_write, replace_path
from swarm.host.hardware.device import is_single_threaded
from swarm.host.safetensors_header import LENGTH_BYTES, Header
from swarm.host.saved_run import base_file
from swarm.host.store.run_store import RunStore
from swarm.model.base.nf4_kernel import in_stored_layout
from swarm.model.base.received_base import base_layouts, wire_bytes, wire_dtype
from swarm.model.support.extras import EXTRAS_FILE, extras_digest, pack_extras
from swarm.network.network import Network
from swarm.network.transport.link import Link
from swarm.store.caches import partial_beside
from swarm.store.garbage import require_room
from swarm.store.pull import InFile, join_files, place_file, pull_bytes, pull_file, split_files
from swarm.store.server import NOT_HERE, Shelf
from swarm.store.transfer import LARGE_BYTES, Patience
from swarm.train.holding.base_cache import BaseCache
from swarm.train.holding.fragment_tensors import split_fragments
from swarm.train.holding.held_model import HeldModel
from swarm.train.holding.kept_model import has_base_digest, link_base
from swarm.train.storage.tensor_file import file_pieces, sha256
from swarm.units import format_bytes

MODEL = "model"
MAX_TOKENIZER_BYTES = 200_000_000
"""Gemma's files, which are among the largest, have 40 MB"""
SENDERS_TRIED = 8
WRONG_DIGEST = "what it sent does not match the run's digest"

HeldTensors = Callable[[int], Mapping[str, torch.Tensor]]
"""fragment -> its tensors in this peer's memory, by name; none if it is not held"""
StoredFiles = Callable[[Sequence[Path], str], Awaitable[None]]
"""Downloads those of these files that the run's mailbox has. The string describes them to the user"""


def tensors_of(held: HeldModel) -> HeldTensors:
    tensors = {fragment.spec.index: fragment.tensors for fragment in split_fragments(held)}
    return lambda index: tensors.get(index, {})


def base_header(run: RunConfig, layout: Mapping[str, torch.Tensor]) -> tuple[bytes, dict[str, range]]:
    """The header of the file with a fragment of the base, and the bytes of each tensor. All peers get the same."""
    tensors = {name: like.to("meta", wire_dtype(run, like)) for name, like in layout.items()}
    header = bytes(next(file_pieces(tensors, {})))
    entries = Header.parse(json.loads(header[LENGTH_BYTES:]), len(header)).tensors
    return header, {name: entry.span for name, entry in entries.items()}


class ModelShelf(Shelf):
    """Shares only what the run config names as shared. A base is read from memory, or else from a file.

    `base`: the folder where this machine has the run's model."""

    def __init__(
        self, run: RunConfig, tensors: HeldTensors, *, base: str | None, store: RunStore, cache: BaseCache | None = None
    ) -> None:
        super().__init__()
        self._run = run
        self._tensors = tensors
        self._base = base
        self._cache = cache
        self._reader = BaseReader(self._file_of)
        self._extras_file = store.received / EXTRAS_FILE
        self._blobs: dict[str, Blob] = {}
        for index, layout in enumerate(base_layouts(run) if run.shares_base else []):
            self._blobs[run.base_digests[index]] = self._base_blob(index, layout)
        if run.shares_tokenizer and (folder := tokenizer_folder(run, base)) is not None:
            self._blobs[run.tokenizer_digest] = join_files(read_tokenizer_files(str(folder)))

    async def find(self, link: Link, header: dict[str, Any]) -> Blob:
        digest = str(header.get("digest"))
        if digest and digest == self._run.extras_digest:
            with contextlib.suppress(OSError):
                return open_blob(self._extras_file)
        if digest not in self._blobs:
            raise PeerRefused(NOT_HERE)
        return self._blobs[digest]

    def _base_blob(self, fragment: int, layout: Mapping[str, torch.Tensor]) -> Blob:
        header, spans = base_header(self._run, layout)

        def read(size: int, offset: int) -> bytes:
            parts = [header[offset : offset + size]]
            for name, span in spans.items():
                if part := span[max(0, offset - span.start) : max(0, offset + size - span.start)]:
                    dtype = wire_dtype(self._run, layout[name])
                    values = slice(*((at - span.start) // dtype.itemsize for at in (part.start, part.stop)))
                    parts.append(self._reader.read(fragment, name, self._tensors(fragment).get(name), values, dtype))
            return b"".join(parts)

        return LazyBytes(len(header) + wire_bytes(self._run, layout), read)

    def _file_of(self, fragment: int) -> Path | None:
        if self._base is not None and (received := base_file(Path(self._base), fragment)).is_file():
            return received
        cached = None if self._cache is None else self._cache.find(digest=self._run.base_digests[fragment])
        return None if cached is None else cached[0]


class ModelReceiver:
    """Downloads missing files into a folder, on the network's event loop. If no peer sends one, `say` gets the
    reasons, and the code that needs it later tries the run's own source.

    A base that the `home` folder has is not downloaded. `stored` is asked for what no peer sends."""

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
        self._home = home
        self._stored = stored
        self._run = run
        self._network = network
        self._folder = folder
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

    async def _fetch(self, fragments: Sequence[int]) -> None:
        run = self._run
        folder = self._folder
        if run.shares_tokenizer and not await asyncio.to_thread(tokenizer_folder, run, str(folder)):
            await self._from_any([folder / name for name in TOKENIZER_FILES], "the tokenizer", self._fetch_tokenizer)
        if self._home is not None:
            for index in fragments:
                await asyncio.to_thread(link_base, run, index, folder, self._home)
        files: dict[Path, tuple[int | None, int]] = {}
        if run.extras_digest:
            files[folder / EXTRAS_FILE] = None, run.extras_bytes
        for index in fragments:
            layout = self._layouts[index]
            files[base_file(folder, index)] = index, len(base_header(run, layout)[0]) + wire_bytes(run, layout)
        missing = {path: found for path, found in files.items() if not path.is_file()}
        if not (total := sum(size for _, size in missing.values())):
            return
        require_room(folder, total - sum(one.stat().st_size for one in map(partial_beside, missing) if one.exists()))
        self._patience = Patience(is_large=total >= LARGE_BYTES and run.model.source is None)
        with operations.track("downloading the frozen model", total, operations.TRANSFERRED):
            for path, (fragment, size) in missing.items():
                await self._fetch_file(path, fragment, size)

    def _senders(self, fragment: int) -> list[str]:
        """Holders of the fragment come first. Other peers may have it on disk, most likely the owner."""
        alive, owner = self._network.directory.alive(), self._run.access and self._run.access.owner
        peers = [one for one, status in alive.items() if status.role == "trainer" and one not in self._liars]
        return sorted(peers, key=lambda one: (0 if alive[one].tip(fragment) else 1 + (one != owner), random.random()))

    async def _from_any(
        self, files: Sequence[Path], what: str, fetch: Callable[[str], Awaitable[None]], *, fragment: int = 0
    ) -> bool:
        """Ask the peers, and then the mailbox. Returns whether a peer has sent it."""
        said: set[str] = set()

        def say_once(text: str) -> None:
            if text not in said:
                said.add(text)
                self._say(text)

        async def attempt() -> None:
            problems: list[NetworkError] = []
            for peer_id in self._senders(fragment)[:SENDERS_TRIED]:
                say_once(f"getting {what} from a peer")
                try:
                    return await fetch(peer_id)
                except NetworkError as error:
                    if isinstance(error, BadMessage):
                        self._liars.add(peer_id)
                    say_once(f"that peer did not send {what}: {error.summary}")
                    problems.append(error)
            if not problems and not self._liars:
                raise PeerGone("no peer is online")
            raise max(problems, key=lambda error: isinstance(error, PeerGone), default=PeerRefused("nobody is left"))

        with contextlib.suppress(NetworkError):
            await self._patience.repeat(attempt)
            return True
        if self._stored is not None:
            await self._stored(files, what)
        return False

    async def _fetch_file(self, path: Path, fragment: int | None, size: int) -> None:
        """`fragment` is None for the extras."""
        run = self._run
        digest = run.extras_digest if fragment is None else run.base_digests[fragment]
        target = InFile.at(partial_beside(path))

        def is_right(file: Path) -> bool:
            return sha256(file) == digest if fragment is None else has_base_digest(file, digest)

        async def fetch(peer_id: str) -> None:
            await pull_file(self._network.endpoint, peer_id, _named(digest), target, size, self._patience)
            if not await asyncio.to_thread(place_file, partial_beside(path), size, path, is_right):
                raise BadMessage(WRONG_DIGEST)

        part = "the model's other files"
        if fragment is not None:
            part = f"part {fragment + 1} of {len(self._layouts)} of the frozen model"
        what = f"{part} ({format_bytes(size)})"
        is_from_peer = await self._from_any([path], what, fetch, fragment=fragment or 0)
        if not is_from_peer and path.is_file() and not await asyncio.to_thread(is_right, path):
            replace_path(path, partial_beside(path))  # a peer then sends only the chunks that differ
            self._say(f"{what} in the mailbox does not match the run's digest")

    async def _fetch_tokenizer(self, peer_id: str) -> None:
        """One from the mailbox is verified when it is loaded."""
        digest = self._run.tokenizer_digest
        sent = split_files(await pull_bytes(self._network.endpoint, peer_id, _named(digest), MAX_TOKENIZER_BYTES))
        files = {name: sent[name] for name in TOKENIZER_FILES if name in sent}
        if files_digest(files) != digest:
            raise BadMessage(WRONG_DIGEST)
        for name, content in files.items():
            await asyncio.to_thread(atomic_write, self._folder / name, content)


def _named(digest: str) -> dict[str, str]:
    return {"kind": MODEL, "digest": digest}


class BaseReader:
    """Reads parts of a frozen base for other peers, without disturbing the device that trains with it.

    Any thread may use it.

    `file_of(fragment)`: the file in the home folder with that part of the base, if there is one."""

    def __init__(self, file_of: Callable[[int], Path | None]) -> None:
        self._file_of = file_of
        self._stream: torch.Stream | None = None
        self._computed: weakref.WeakValueDictionary[str, torch.Tensor] = weakref.WeakValueDictionary()

    def read(self, fragment: int, name: str, tensor: torch.Tensor | None, span: slice, dtype: torch.dtype) -> bytes:
        """A span of the flattened tensor with this name. `tensor` is None unless it is held. Raises PeerRefused."""
        if tensor is None or is_single_threaded(tensor.device):
            return self._from_file(fragment, name, span, dtype)
        if tensor.is_cpu:
            return _to_bytes(tensor, span, dtype)
        # on the training stream, each chunk would wait for all queued kernels. Frozen values are written only once
        stream = self._stream = self._stream or new_stream(tensor.device)
        if self._computed.get(name) is not tensor:
            stream.wait_stream(current_stream(tensor.device))
            self._computed[name] = tensor
        with on_stream(stream, tensor.device):
            return _to_bytes(tensor, span, dtype)

    def _from_file(self, fragment: int, name: str, span: slice, dtype: torch.dtype) -> bytes:
        if (file := self._file_of(fragment)) is not None:
            with contextlib.suppress(OSError, SafetensorError), safe_open(file, framework="pt") as mapped:
                return _to_bytes(mapped.get_tensor(name), span, dtype)
        raise PeerRefused("that part of the base is not here, or only on an Apple GPU that is training")


def _to_bytes(tensor: torch.Tensor, span: slice, dtype: torch.dtype) -> bytes:
    return in_stored_layout(tensor.detach().reshape(-1)[span].cpu()).to(dtype).view(torch.uint8).numpy().tobytes()


def store_extras(run: RunConfig, source: str | None, store: RunStore) -> None:
    """Store the model's extras, at the peer that starts a run from the folder `source`. Raises ConfigError and
    HomeError."""
    file = store.received / EXTRAS_FILE
    if not run.extras_digest or source is None or file.is_file():
        return
    content = pack_extras(run, source)
    if extras_digest(content) != run.extras_digest:
        raise ConfigError(f"the files in {source} have changed while the run was starting", do="start it again")
    file.parent.mkdir(parents=True, exist_ok=True)
    atomic_write(file, content)
