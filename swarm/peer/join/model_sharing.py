"""Peers give newcomers what a run never changes: the frozen base of its adapters, and files from a model's folder.

Each is an object of the kind `model` (store/server.py): a fragment of the base as a safetensors file, the tokenizer's
files together, and the extras file (model/support/extras.py). The run config has their digests, so it does not matter
who sends them.
"""

import asyncio
import contextlib
import math
import random
import time
import weakref
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from pathlib import Path

import torch
from safetensors import SafetensorError, safe_open

from swarm.checkpoint.tensor_file import lazy_file, sha256
from swarm.codec.transfer import current_stream, new_stream, on_stream
from swarm.config import RunConfig
from swarm.data.templates.owner_templates import OWNER_TEMPLATES, is_signed, owner_templates, owner_templates_file
from swarm.data.text.tokenizer_files import (
    TOKENIZER_FILES,
    files_digest,
    needs_owner_templates,
    tokenizer_folder,
)
from swarm.errors import BadMessage, HomeError, NetworkError, PeerGone, PeerRefused
from swarm.home.run_store import RunStore
from swarm.host import operations
from swarm.host.blobs import Blob
from swarm.host.hardware.device import is_single_threaded
from swarm.model.base.nf4_kernel import in_stored_layout
from swarm.model.base.received_base import base_layouts, wire_dtype
from swarm.network.network import Network
from swarm.peer.join.kept_model import has_base_digest, link_base, write_tokenizer
from swarm.peer.join.model_files import MODEL, ModelFiles
from swarm.peer.join.remote import NO_REMOTE, Remote
from swarm.store import inputs
from swarm.store.garbage import open_objects
from swarm.store.pull import WRONG_DIGEST, Incoming, prepare_downloads, pull_bytes, pull_file, split_files
from swarm.store.transfer import LARGE_BYTES, Patience
from swarm.train.base_cache import BaseCache
from swarm.train.fragment_tensors import split_fragments
from swarm.train.held_model import HeldModel
from swarm.units import format_bytes

MAX_TOKENIZER_BYTES = 200_000_000
"""Gemma's files, which are among the largest, have 40 MB"""
MAX_TEMPLATES_BYTES = 2_000_000
SENDERS_TRIED = 8

HeldTensors = Callable[[int], Mapping[str, torch.Tensor]]
"""Returns a fragment's tensors in this peer's memory by name, or none if it is not held"""


def tensors_by_fragment(held: HeldModel) -> dict[int, Mapping[str, torch.Tensor]]:
    return {fragment.spec.index: fragment.tensors for fragment in split_fragments(held)}


def base_blob(
    run: RunConfig, layout: Mapping[str, torch.Tensor], read: Callable[[str, slice, torch.dtype], bytes]
) -> Blob:
    """The file with a fragment of the base, which is the same at all peers."""
    tensors = {name: like.to("meta", wire_dtype(run, like)) for name, like in layout.items()}
    return lazy_file(tensors, {}, lambda name, span: read(name, span, tensors[name].dtype))


class ModelObjectSource(ModelFiles):
    """Also shares a base that is not among the run's files. It is read from memory, or else from the cache.

    `base`: the folder where this machine has the run's model."""

    def __init__(
        self, run: RunConfig, tensors: HeldTensors, *, base: str | None, store: RunStore, cache: BaseCache | None = None
    ) -> None:
        super().__init__(run, store, base=base)
        self._run = run
        self._tensors = tensors
        self._cache = cache
        self._objects = store.objects
        self._reader = BaseReader(self._file_of)
        self.base_read_at = -math.inf
        """When another peer has last asked for a part of the base, on the monotonic clock"""
        for index, layout in enumerate(base_layouts(run) if run.shares_base else []):
            self._blobs[run.base_digests[index]] = base_blob(run, layout, partial(self._read, index))

    def _read(self, fragment: int, name: str, span: slice, dtype: torch.dtype) -> bytes:
        content = self._reader.read(fragment, name, self._tensors(fragment).get(name), span, dtype)
        self.base_read_at = time.monotonic()
        return content

    def _file_of(self, fragment: int) -> Path | None:
        if (file := inputs.base_file(self._objects, self._run, fragment)).is_file():
            return file
        cached = None if self._cache is None else self._cache.find(digest=self._run.base_digests[fragment])
        return None if cached is None else cached[0]


class ModelReceiver:
    """Downloads the objects that a store lacks or has damaged, on the network's event loop. If no peer sends one, `say`
    gets the reasons, and the code that needs it later tries the run's own source.

    A base that the `home` folder has is not downloaded. The `remote` is asked for what no peer sends. `holder`
    has the lease on unfinished downloads."""

    def __init__(
        self,
        run: RunConfig,
        network: Network,
        store: RunStore,
        *,
        say: Callable[[str], None],
        home: Path | None = None,
        remote: Remote = NO_REMOTE,
        holder: str = MODEL,
    ) -> None:
        self._holder = holder
        self._home = home
        self._remote = remote
        self._run = run
        self._network = network
        self._store = store
        self._say = say
        self._layouts = base_layouts(run) if run.shares_base else []
        self._liars: set[str] = set()
        self._patience = Patience()
        self._has_asked_for_templates = False

    async def fetch(self, fragments: Iterable[int]) -> None:
        """Get the tokenizer, the extras, and the base of these fragments. Raises HomeError on a full disk."""
        run = self._run
        folder = self._store.objects
        try:
            objects = await asyncio.to_thread(open_objects, self._store)
            if run.shares_tokenizer and not await asyncio.to_thread(tokenizer_folder, run, str(folder)):
                await self._fetch_tokenizer(inputs.tokenizer_object(folder, run))
            await self.fetch_templates(str(folder))
            wanted = await asyncio.to_thread(self._wanted, fragments if self._layouts else ())
            if not (missing := await asyncio.to_thread(prepare_downloads, wanted)):
                return
            await asyncio.to_thread(objects.lease, self._holder, [file.digest for file in missing])
            total = sum(file.size for file in missing)
            self._patience = Patience(is_large=total >= LARGE_BYTES and run.model.source is None)
            with operations.track("downloading the frozen model", total, operations.TRANSFERRED):
                lacking = [file.digest for file in missing if not await self._fetch_file(file, wanted[file])]
            await asyncio.to_thread(objects.lease, self._holder, lacking)
        except OSError as error:
            why = str(error.strerror or error)
            raise HomeError(f"cannot write to {folder}", why=why, do="check permissions and free space") from None

    async def fetch_templates(self, base: str | None) -> None:
        """Get the owner's further chat templates, if a stored run needs them. `base`: where this machine has the run's
        model."""
        run = self._run
        file = owner_templates_file(self._run, self._store)
        if self._has_asked_for_templates or not run.shares_tokenizer or owner_templates(run) is not None:
            return
        self._has_asked_for_templates = True
        folder = await asyncio.to_thread(tokenizer_folder, run, base)
        if folder is None or not await asyncio.to_thread(needs_owner_templates, run, str(folder)):
            return

        async def fetch(peer_id: str) -> None:
            content = await pull_bytes(
                self._network.endpoint,
                peer_id,
                {"kind": MODEL, "digest": OWNER_TEMPLATES},
                MAX_TEMPLATES_BYTES,
                digest_of=lambda sent: OWNER_TEMPLATES if is_signed(run, sent) else "",
            )
            await asyncio.to_thread(write_tokenizer, file.parent, {file.name: content})

        with contextlib.suppress(OSError, HomeError):  # only chats with tools need them, and those report it
            file.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            if not await self._from_peers("the owner's chat templates", fetch):
                # They are verified when they are read.
                await self._remote.collect_base({file.name: file}, "the owner's chat templates")

    def _wanted(self, fragments: Iterable[int]) -> dict[Incoming, int | None]:
        """Each file with its fragment, which is None for the extras."""
        run = self._run
        folder = self._store.objects
        wanted: dict[Incoming, int | None] = {}
        if run.extras_digest:
            path = inputs.extras_file(folder, run)
            wanted[Incoming(inputs.EXTRAS_NAME, run.extras_digest, run.extras_bytes, path, _has_sha256)] = None
        for index in fragments:
            if self._home is not None:
                link_base(run, index, folder, self._home)
            size = len(base_blob(run, self._layouts[index], lambda *_: b""))
            path = inputs.base_file(folder, run, index)
            wanted[Incoming(inputs.base_name(index), run.base_digests[index], size, path, has_base_digest)] = index
        return wanted

    def _senders(self, fragment: int) -> list[str]:
        """Peers that say that they have the fragment come first. Of the others, the owner most likely has it."""
        online = self._network.directory.online()
        owner = self._run.access and self._run.access.owner
        peers = [one for one, status in online.items() if status.role == "trainer" and one not in self._liars]
        random.shuffle(peers)
        return sorted(peers, key=lambda one: 0 if online[one].has_base(fragment) else 1 + (one != owner))

    async def _from_peers(self, what: str, fetch: Callable[[str], Awaitable[None]], fragment: int = 0) -> bool:
        """Ask one peer after the other. Returns whether one has sent it."""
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
            await self._patience.repeat(attempt)
            return True
        return False

    async def _fetch_file(self, file: Incoming, fragment: int | None) -> bool:
        """Returns whether it is here now."""

        async def fetch(peer_id: str) -> None:
            await pull_file(self._network.endpoint, peer_id, {"kind": MODEL}, file, self._patience)
            if not await asyncio.to_thread(file.place):
                raise BadMessage(WRONG_DIGEST)

        part = "the model's other files"
        if fragment is not None:
            part = f"part {fragment + 1} of {len(self._layouts)} of the frozen model"
        what = f"{part} ({format_bytes(file.size)})"
        if await self._from_peers(what, fetch, fragment or 0):
            return True
        if not await self._remote.collect_base({file.name: file.partial}, what):
            return False
        if not (is_right := await asyncio.to_thread(file.place)):
            self._say(f"{what} in the mailbox does not match the run's digest")
        return is_right

    async def _fetch_tokenizer(self, folder: Path) -> None:
        """One from the mailbox is verified when it is loaded."""
        which = {"kind": MODEL, "digest": self._run.tokenizer_digest}

        def files_in(content: bytes) -> dict[str, bytes]:
            return {name: file for name, file in split_files(content).items() if name in TOKENIZER_FILES}

        async def fetch(peer_id: str) -> None:
            content = await pull_bytes(
                self._network.endpoint,
                peer_id,
                which,
                MAX_TOKENIZER_BYTES,
                digest_of=lambda sent: files_digest(files_in(sent)),
                on_progress=self._patience.on_progress,
            )
            await asyncio.to_thread(write_tokenizer, folder, files_in(content))

        if not await self._from_peers("the tokenizer", fetch):
            await self._remote.collect_base({name: folder / name for name in TOKENIZER_FILES}, "the tokenizer")


def _has_sha256(file: Path, digest: str) -> bool:
    return file.is_file() and sha256(file) == digest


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
