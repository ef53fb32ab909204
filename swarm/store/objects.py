"""A folder of objects, which are named by their digests, and the leases on them.

    fragment-DIGEST.safetensors   a state (state_file.py)
    base-DIGEST.safetensors, ...  what the run never changes (inputs.py)
    partial-NAME                  the chunks of a download that have arrived, each at its place
    lease-HOLDER.DIGEST           empty; HOLDER is writing, downloading or serving that object

A state stays while a reference lists it (references.py) or somebody has a lease on it, and unfinished files stay
only with a lease. All else is garbage. A lease is a file, so it holds for other processes and after a kill.
"""

import contextlib
import re
import secrets
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager
from typing import NamedTuple

from swarm.host.spool import Spool

STATE_PREFIX = "fragment-"
PARTIAL_PREFIX = "partial-"
_OBJECT_FILES = STATE_PREFIX, f".{STATE_PREFIX}", PARTIAL_PREFIX
LEASE_PREFIX = "lease-"
WRITING = "writing-"
"""Begins the holders whose leases are of no use after a restart"""
DELIVERY = "delivery"
"""Holds the lease on what a member has offered to its owner, which gives way on a full disk"""


class Lease(NamedTuple):
    holder: str
    digest: str

    @property
    def name(self) -> str:
        return f"{LEASE_PREFIX}{self.holder}.{self.digest}"


def state_name(digest: str) -> str:
    return f"{STATE_PREFIX}{digest}.safetensors"


def partial_name(name: str) -> str:
    """The file name of a download. `name` is the digest of a state whose vectors are downloaded, or the name of a file
    that arrives whole."""
    return PARTIAL_PREFIX + name


def digest_in(name: str) -> str:
    """The digest of the object to which a file belongs. Empty for a foreign file."""
    found = re.search("[0-9a-f]{32,}", name)
    return found[0] if found else ""


class Objects:
    """Objects that only leases keep; `garbage.open_objects` returns those of a run. Methods may wait for the disk."""

    def __init__(self, spool: Spool) -> None:
        self.spool = spool

    def leases(self, prefix: str = "") -> list[Lease]:
        """The leases whose holders begin with `prefix`."""
        names = (name.removeprefix(LEASE_PREFIX) for name in self.spool.sizes(LEASE_PREFIX + prefix))
        return [Lease(*name.rpartition(".")[::2]) for name in names]

    def lease(self, holder: str, digests: Collection[str]) -> None:
        """Keep exactly these objects for `holder` from now on, whether they exist yet or not. Raises OSError."""
        if digests:
            with self.locked():
                for digest in digests:
                    self._renew(Lease(holder, digest))
        self._end([lease for lease in self.leases(f"{holder}.") if lease.digest not in digests])

    def release(self, prefix: str) -> None:
        """End the leases of the holders that begin with `prefix`."""
        self._end(self.leases(prefix))

    @contextlib.contextmanager
    def writing(self, digests: Collection[str]) -> Iterator[None]:
        """Keep these objects until the block has written them, and a reference to them. Raises OSError."""
        holder = WRITING + secrets.token_hex(4)
        try:
            self.lease(holder, digests)
            yield
        finally:
            self.release(holder)

    def sweep(self) -> None:
        """Delete all garbage. If it is not known what is garbage, nothing is deleted."""
        with contextlib.suppress(OSError), self.locked():
            leased = {lease.digest for lease in self.leases()}  # first, since a lease ends after its reference began
            listed = {state_name(digest) for digest in self.referenced()}
            names = [name for prefix in _OBJECT_FILES for name in self.spool.sizes(prefix) if name not in listed]
            self.spool.remove(*(name for name in names if digest_in(name) not in leased))

    def referenced(self) -> set[str]:
        """The digests that references list. Raises OSError."""
        return set()

    def locked(self) -> AbstractContextManager[object]:
        """The lock that keeps a sweep from deleting an object between the lease on it and its use."""
        return contextlib.nullcontext()

    def _renew(self, lease: Lease) -> None:
        self.spool.write(lease.name, b"")

    def _end(self, leases: Collection[Lease]) -> None:
        if leases:
            self.spool.remove(*(lease.name for lease in leases))
            self.sweep()
