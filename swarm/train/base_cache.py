"""Quantized bases in the home folder, so that a peer quantizes its model once and not at every start.

    cache/bases/DIGEST-SOURCE.safetensors      the frozen tensors of one fragment

DIGEST is the fragment's base digest, which a run config names and which is checked at each load. SOURCE is a hash of
what the tensors were made from, by which a new run finds them before it has digests. A file is written whole or not at
all. The collector may delete any of them (store/garbage.py).
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import torch
from huggingface_hub import hf_hub_download

from swarm.checkpoint.tensor_file import write_tensors
from swarm.config import RunConfig
from swarm.errors import HomeError
from swarm.model.architecture import is_folder
from swarm.store import garbage
from swarm.store.objects import digest_in
from swarm.units import format_bytes

DISK_RESERVE_BYTES = 5_000_000_000
"""The free space that the cache leaves, since checkpoints matter more"""


class BaseCache:
    """The cached bases of one home folder.

    `writable`: only for the peer that holds the home folder's lock. `say` gets messages for the user."""

    def __init__(self, home: Path, *, writable: bool = True, say: Callable[[str], None] = lambda text: None) -> None:
        self._home = home.expanduser()
        self.folder = self._home / garbage.CACHED_BASES
        self._writable = writable
        self.say = say
        self._in_use: set[str] = set()
        self._has_failed = False

    def find(self, *, digest: str = "*", source: str = "*") -> tuple[Path, str] | None:
        """(file, the digest that it should have) of the fragment with this digest or from this source."""
        file = next(self.folder.glob(f"{digest}-{source}.safetensors"), None)
        return None if file is None else (file, digest_in(file.name))

    def mark_used(self, file: Path) -> None:
        self._in_use.add(digest_in(file.name))
        if self._writable:
            with contextlib.suppress(OSError):
                os.utime(file)

    def discard(self, file: Path) -> None:
        self.say(f"{file} is damaged; that part of the frozen model is read from its source again")
        if self._writable:
            garbage.delete(file)

    def store(self, tensors: Mapping[str, torch.Tensor], *, digest: str, source: str, keep: Collection[str]) -> None:
        """Write a fragment's tensors, from any device. `keep`: the digests of the current run. A failure is reported
        once and is no error: the next start is slower."""
        if not self._writable or self._has_failed:
            return
        self._in_use |= {digest, *keep}
        file = self.folder / f"{digest}-{source}.safetensors"
        try:
            self.folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            if (same := self.find(digest=digest)) is not None:
                garbage.delete(same[0])
            num_bytes = sum(tensor.nbytes for tensor in tensors.values())
            if not garbage.make_room_for_base(self._home, self._in_use, num_bytes + DISK_RESERVE_BYTES):
                raise HomeError(f"less than {format_bytes(DISK_RESERVE_BYTES)} would stay free in {self.folder}")
            write_tensors(file, tensors, {"format": "pt"})
        except (OSError, HomeError) as error:
            self._has_failed = True
            reason = error.summary if isinstance(error, HomeError) else error.strerror
            self.say(f"the quantised model is not cached, so the next start quantises it again: {reason}")


def source_key(run: RunConfig, weights_from: str | None, layout: Mapping[str, torch.Tensor]) -> str | None:
    """A hash of everything that the frozen tensors in `layout` follow from. It changes with the files of a folder and
    with the commit of a hub model. None if these cannot be found."""
    source = weights_from or run.model.source
    try:
        origin = None if source is None else _version_of(source, run.model.revision)
    except OSError, ValueError:
        return None
    shapes = {name: [str(tensor.dtype), *tensor.shape] for name, tensor in layout.items()}
    described = json.dumps([origin, run.model.config, run.seed, shapes], sort_keys=True)
    return hashlib.sha256(described.encode()).hexdigest()[:32]


def _version_of(source: str, revision: str | None) -> object:
    if not is_folder(source):
        return source, Path(hf_hub_download(source, "config.json", revision=revision)).parent.name
    folder = Path(source).expanduser().resolve()
    files = {file: file.stat() for pattern in ("*.safetensors", "*.json") for file in folder.glob(pattern)}
    return {str(file): [stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns] for file, stat in files.items()}
