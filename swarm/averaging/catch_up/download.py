"""Downloads a fragment's state, which is its weights and outer optimizer buffers, in hashed chunks from several peers
at once (donor.py).

The digest that the swarm attests covers the hash of each chunk, so a donor that sends a wrong one is known at once.
"""

import asyncio
import contextlib
import json
import logging
from collections.abc import Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from swarm.averaging.catch_up.ask_credit import ask_credit
from swarm.averaging.catch_up.partial_state import PartialState, StateInMemory, StateOnDisk, StateShape
from swarm.averaging.commits.network import Messenger
from swarm.averaging.commits.request_windows import CHUNKS_IN_FLIGHT, RequestWindows
from swarm.averaging.state import contributor_history
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.credit import Credit, agreed_credit
from swarm.averaging.state.global_state import HASH_BYTES, GlobalState, Manifest, chunk_length, digest_of, hash_chunk
from swarm.codec import byte_floats
from swarm.errors import BadMessage, NetworkError, PeerRefused, StateError
from swarm.host.spool import Spool
from swarm.host.store.states import MAX_HEADER_BYTES
from swarm.network.chunk_transfer import ChunkTransfer, OnProgress
from swarm.network.wire import records
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import MAX_TOKENS, Tip

MAX_VERSION = 2**40
CHUNK_S = 30.0
OFFER_PREFIX = "offer-"
CREDIT_S = (5.0, 25.0)
"""deadlines of two attempts: a state that arrives without its credit table loses the older entries for good"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DownloadTarget:
    """What to download: a state with this digest, which the swarm attests, and its size."""

    fragment: int
    digest: str
    numel: int
    num_buffers: int

    @property
    def shape(self) -> StateShape:
        return StateShape(self.fragment, self.numel, self.num_buffers)


class Offer(NamedTuple):
    """A donor's description of one state."""

    manifest: Manifest
    hashes: bytes
    snapshot: Tip | None
    """An earlier state that the donor keeps, if it has no room to keep this one"""
    header: dict[str, Any]
    """As the donor has sent it"""


class StateGone(StateError):
    """No donor that answers has the state any more."""


class Download(ChunkTransfer):
    def __init__(self, endpoint: Messenger, shape: StateShape, offer: Offer, witnesses: Sequence[str]) -> None:
        """`witnesses` are asked for the credit table."""
        super().__init__(shape.num_chunks)
        self.window = CHUNKS_IN_FLIGHT
        self.offer = offer
        self.manifest = offer.manifest
        self._endpoint = endpoint
        self._shape = shape
        self._witnesses = witnesses
        self._credit: list[Credit] = []
        self._partial: PartialState
        self._windows: RequestWindows

    @classmethod
    async def begin(cls, endpoint: Messenger, shape: StateShape, digest: str, donors: Sequence[str]) -> Download:
        """Get the manifest from the first donor that has the right one. Raises StateError."""
        problems: list[NetworkError] = []
        for number, donor in enumerate(donors):
            try:
                offer = await ask_offer(endpoint, donor, shape, digest=digest)
                if offer.manifest.digest != digest:
                    raise BadMessage("a manifest that does not match the digest")
                return cls(endpoint, shape, offer, donors[number:])
            except NetworkError as error:
                log.info("no manifest from %s: %s", donor[-6:], error)
                problems.append(error)
        is_gone = any(isinstance(problem, (PeerRefused, BadMessage)) for problem in problems)
        raise (StateGone if is_gone else StateError)(
            f"fragment {shape.fragment}: no peer sent the manifest of {digest[:12]}",
            why=str(problems[-1]) if problems else "no peer holds it",
        )

    async def fetch(
        self, partial: PartialState, donors: Sequence[str], windows: RequestWindows, on_progress: OnProgress
    ) -> None:
        """Add the chunks that `partial` lacks. Raises StateError and OSError."""
        fragment = self._shape.fragment
        self._partial = partial
        self._windows = windows
        self.missing = set(await partial.missing(self._is_right))
        credit = asyncio.ensure_future(
            ask_credit(self._endpoint, fragment, self._witnesses, digest=self.manifest.digest, deadlines_s=CREDIT_S)
        )
        try:
            await self.attempt(donors, on_progress)
            self._credit = await credit
        except NetworkError:
            raise StateError(
                f"fragment {fragment}: {len(self.missing)} of {self.num_chunks} chunks are missing",
                why="every peer that had this version has stopped sending it",
                do="start again when one of them is back",
            ) from None
        finally:
            await cancel_and_wait([credit])

    async def load(self, partial: PartialState) -> GlobalState:
        """The state, after `fetch`. One without its buffers still has the digest of the whole. Raises StateError and
        OSError."""
        manifest = self.manifest
        state = replace(
            await partial.load(),
            version=manifest.version,
            tokens=manifest.tokens,
            contributor_history=manifest.contributor_history,
            credit=agreed_credit(self._credit, manifest.contributor_history, manifest.tokens),
            control=manifest.control,
        )
        if not self.offer.hashes.startswith(await asyncio.to_thread(lambda: state.chunk_hashes)):
            raise StateError(f"fragment {state.fragment}: the downloaded state does not match its digest")
        vars(state)["chunk_hashes"] = self.offer.hashes
        return state

    def reserve(self, source: str) -> AbstractAsyncContextManager[object]:
        return self._windows.reserve([source], chunk_length(self._shape.numel, 0))

    async def request(self, source: str, index: int) -> bytes:
        header = {"fragment": self._shape.fragment, "digest": self.manifest.digest, "index": index}
        size = chunk_length(self._shape.numel, index)
        _, data = await self._endpoint.call(source, "chunk", header, deadline_s=CHUNK_S, max_answer=size)
        if 4 * len(data) == size:
            data = byte_floats.unpack(data)
        if not self._is_right(index, data):
            raise BadMessage(f"chunk {index} does not match its hash, or the run config's shape")
        return data

    async def keep(self, index: int, data: bytes) -> None:
        await self._partial.write(index, data)

    async def is_complete(self, partial: PartialState) -> bool:
        """Raises OSError."""
        return not await partial.missing(self._is_right)

    def _is_right(self, index: int, data: bytes) -> bool:
        if len(data) != chunk_length(self._shape.numel, index):
            return False
        expected = self.offer.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]
        return hash_chunk(data, self.manifest.control) == expected


async def download(
    endpoint: Messenger,
    wanted: DownloadTarget,
    donors: list[str],
    *,
    on_progress: OnProgress = lambda done, total: None,
    spool: Spool | None = None,
    with_buffers: bool = True,
) -> GlobalState:
    """For a peer outside the rounds: fetch one state into memory, or into a `spool`, where the next call continues.
    The file has room for the header of a checkpoint's. Raises StateError and OSError."""
    shape = wanted.shape
    kept_shape = shape if with_buffers else replace(shape, num_buffers=0)
    partial: PartialState
    if spool is None:
        transfer = await Download.begin(endpoint, shape, wanted.digest, donors)
        partial = StateInMemory(kept_shape)
    else:
        transfer, partial = await _resume(endpoint, wanted, donors, spool, kept_shape)
        transfer.waits_for_space = True
    await transfer.fetch(partial, donors, RequestWindows(), on_progress)
    return await transfer.load(partial)


async def _resume(
    endpoint: Messenger, wanted: DownloadTarget, donors: list[str], spool: Spool, kept_shape: StateShape
) -> tuple[Download, StateOnDisk]:
    """The offer is stored too, since donors drop a state long before a large model's last fragment has arrived."""
    shape = wanted.shape
    name = f"{OFFER_PREFIX}{shape.fragment}"
    earlier = StateOnDisk.find(spool, kept_shape, start=MAX_HEADER_BYTES)
    if earlier is not None and earlier.tip.digest != wanted.digest:
        await earlier.remove()
    elif earlier is not None:
        with contextlib.suppress(OSError, ValueError, BadMessage):
            header, _, hashes = spool.open(name)[:].partition(b"\n")
            stored = Download(endpoint, shape, parse_offer(shape, dict(json.loads(header)), hashes), donors)
            if stored.manifest.digest == wanted.digest and await stored.is_complete(earlier):
                return stored, earlier
    transfer = await Download.begin(endpoint, shape, wanted.digest, donors)
    spool.remove(name)
    spool.write(name, json.dumps(transfer.offer.header).encode() + b"\n" + transfer.offer.hashes)
    return transfer, StateOnDisk(spool, kept_shape, transfer.manifest.tip, start=MAX_HEADER_BYTES)


async def ask_offer(endpoint: Messenger, donor: str, shape: StateShape, **which: str) -> Offer:
    """Ask for a donor's newest state, or for the one with a `digest`. In a fast swarm, the tip in its last status may
    be replaced already. Raises NetworkError."""
    asked = {"fragment": shape.fragment, **which}
    size = shape.num_chunks * HASH_BYTES
    header, hashes = await endpoint.call(donor, "state", asked, deadline_s=CHUNK_S, max_answer=size)
    return parse_offer(shape, header, hashes)


def parse_offer(shape: StateShape, header: dict[str, Any], hashes: bytes) -> Offer:
    """Raises BadMessage."""
    version, tokens = header.get("version"), header.get("tokens")
    if not (type(version) is int and type(tokens) is int and version >= 0 and tokens >= 0):  # True is an int too
        raise BadMessage("a manifest without version and tokens")
    if len(hashes) != shape.num_chunks * HASH_BYTES or version > MAX_VERSION or tokens > MAX_TOKENS:
        raise BadMessage("a manifest that does not fit the run config")
    control = records.parse(ControlState, header.get("course", {}))
    contributors = contributor_history.from_json(header.get("roll", []))
    digest = digest_of(shape.fragment, version, tokens, hashes, contributors, control)
    snapshot = records.parse(Tip, header["snapshot"]) if "snapshot" in header else None
    return Offer(Manifest(version, tokens, digest, contributors, control), hashes, snapshot, header)
