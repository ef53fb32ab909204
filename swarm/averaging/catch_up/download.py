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

import torch

from swarm.averaging.catch_up.ask_credit import ask_credit
from swarm.averaging.commits.request_windows import CHUNKS_IN_FLIGHT, RequestWindows
from swarm.averaging.methods import method_of
from swarm.averaging.network import Messenger
from swarm.averaging.state import contributor_history, vectors
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.credit import Credit, agreed_credit
from swarm.averaging.state.global_state import GlobalState, Manifest, chunk_list, digest_of, num_chunks, stored_state
from swarm.codec import byte_floats
from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerRefused, StateError
from swarm.network.wire import records
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import MAX_TOKENS, Tip
from swarm.store.chunks import HASH_BYTES
from swarm.store.pull import InFile, InMemory, PeerPull, Target
from swarm.store.transfer import OnProgress

MAX_VERSION = 2**40
CHUNK_S = 30.0
CREDIT_S = (5.0, 25.0)
"""The deadlines of two attempts. A state that arrives without its credit table loses the older entries for good"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class StateShape:
    """Size of a fragment's state, which follows from the run config."""

    fragment: int
    numel: int
    num_buffers: int

    @classmethod
    def of(cls, state: GlobalState) -> StateShape:
        return cls(state.fragment, state.weights.numel(), len(state.buffers))

    @property
    def num_chunks(self) -> int:
        return num_chunks(self.numel, self.num_buffers)

    @property
    def num_bytes(self) -> int:
        return 4 * self.numel * (1 + self.num_buffers)

    def download_bytes(self, run: RunConfig) -> int:
        return self.numel * (4 + self.num_buffers * method_of(run).buffer_bytes)


class StateInMemory(InMemory):
    def __init__(self, shape: StateShape) -> None:
        self.vectors = [torch.empty(shape.numel) for _ in range(1 + shape.num_buffers)]
        super().__init__([vectors.bytes_of(vector) for vector in self.vectors])


class Offer(NamedTuple):
    """A donor's description of one state."""

    manifest: Manifest
    hashes: bytes
    snapshot: Tip | None
    """An earlier state that the donor keeps, if it has no room to keep this one"""
    header: dict[str, Any]
    """The header as the donor has sent it"""


class StateGone(StateError):
    """No donor that answers has the state any more."""


class StateDownload(PeerPull):
    """The download of one state from its donors.

    `witnesses` are asked for the credit table. A `shape` without buffers fetches only the weights."""

    def __init__(self, endpoint: Messenger, shape: StateShape, offer: Offer, witnesses: Sequence[str]) -> None:
        chunks = chunk_list(shape.numel, shape.num_buffers, offer.hashes, offer.manifest.control)
        super().__init__(endpoint, {"fragment": shape.fragment, "digest": offer.manifest.digest}, chunks)
        self.window = CHUNKS_IN_FLIGHT
        self.offer = offer
        self.manifest = offer.manifest
        self.witnesses = witnesses
        self._messenger = endpoint
        self._shape = shape
        self._credit: list[Credit] = []
        self._windows: RequestWindows

    @classmethod
    async def begin(cls, endpoint: Messenger, shape: StateShape, digest: str, donors: Sequence[str]) -> StateDownload:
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
        self, target: Target, donors: Sequence[str], windows: RequestWindows, on_progress: OnProgress
    ) -> None:
        """Add the chunks that `target` lacks. Raises StateError and OSError."""
        fragment = self._shape.fragment
        self._windows = windows
        await self.resume(target)
        credit = asyncio.ensure_future(
            ask_credit(self._messenger, fragment, self.witnesses, digest=self.manifest.digest, deadlines_s=CREDIT_S)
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

    async def load(self, target: StateInMemory | InFile) -> GlobalState:
        """The state, after `fetch`. One without its buffers still has the digest of the whole. Raises StateError and
        OSError."""
        manifest = self.manifest
        fragment = self._shape.fragment
        numel = self._shape.numel
        values: Sequence[vectors.Vector]
        if isinstance(target, StateInMemory):
            values = target.vectors
        else:
            file = await target.spool.run(lambda: target.spool.open(target.name))
            starts = range(target.start, target.start + self._shape.num_bytes, 4 * numel)
            values = stored_state(fragment, [vectors.stored(file, start, numel) for start in starts]).vectors
        history = manifest.contributor_history
        credit = agreed_credit(self._credit, history, manifest.tokens)
        state = GlobalState(
            fragment, manifest.version, manifest.tokens, values[0], tuple(values[1:]), history, credit, manifest.control
        )
        if not self.offer.hashes.startswith(await asyncio.to_thread(lambda: state.chunk_hashes)):
            raise StateError(f"fragment {fragment}: the downloaded state does not match its digest")
        vars(state)["chunk_hashes"] = self.offer.hashes
        return state

    def reserve(self, source: str) -> AbstractAsyncContextManager[object]:
        return self._windows.reserve([source], len(self.chunks.spans[0]))

    async def ask(self, source: str, index: int) -> bytes:
        """Fetch one chunk. Momentum may come with one byte for each value."""
        data = await self.call(source, index, CHUNK_S)
        return byte_floats.unpack(data) if 4 * len(data) == len(self.chunks.spans[index]) else data


async def download(
    endpoint: Messenger,
    shape: StateShape,
    digest: str,
    donors: list[str],
    *,
    on_progress: OnProgress = lambda done, total: None,
    file: InFile | None = None,
    with_buffers: bool = True,
    waits_for_space: bool = True,
) -> GlobalState:
    """Fetch one state for a peer outside the rounds: into memory, or into a `file`, where the next call continues.
    Raises StateError and OSError."""
    kept_shape = shape if with_buffers else replace(shape, num_buffers=0)
    offer = None if file is None else await _finished_offer(shape, kept_shape, digest, file)
    witnesses: Sequence[str] = donors
    if offer is None:
        begun = await StateDownload.begin(endpoint, shape, digest, donors)
        offer = begun.offer
        witnesses = begun.witnesses
        if file is not None:  # donors drop a state long before a large model's last fragment has arrived
            file.spool.remove(f"{file.name}.offer")
            file.spool.write(f"{file.name}.offer", json.dumps(offer.header).encode() + b"\n" + offer.hashes)
    transfer = StateDownload(endpoint, kept_shape, offer, witnesses)
    transfer.waits_for_space = file is not None and waits_for_space
    target = file or StateInMemory(kept_shape)
    await transfer.fetch(target, donors, RequestWindows(), on_progress)
    return await transfer.load(target)


async def _finished_offer(shape: StateShape, kept_shape: StateShape, digest: str, file: InFile) -> Offer | None:
    """The offer that an earlier call has stored, if all its chunks are there."""
    with contextlib.suppress(OSError, ValueError, BadMessage):
        header, _, hashes = file.spool.open(f"{file.name}.offer")[:].partition(b"\n")
        offer = parse_offer(shape, dict(json.loads(header)), hashes)
        chunks = chunk_list(shape.numel, kept_shape.num_buffers, hashes, offer.manifest.control)
        if offer.manifest.digest == digest and not await file.missing(chunks):
            return offer
    return None


async def ask_offer(endpoint: Messenger, donor: str, shape: StateShape, **which: str) -> Offer:
    """Ask for a donor's newest state, or for the one with a `digest`. In a fast swarm, the tip in its last status may
    be replaced already. Raises NetworkError."""
    asked = {"fragment": shape.fragment, **which}
    size = shape.num_chunks * HASH_BYTES
    header, hashes = await endpoint.call(donor, "manifest", asked, deadline_s=CHUNK_S, max_answer=size)
    return parse_offer(shape, header, hashes)


def parse_offer(shape: StateShape, header: dict[str, Any], hashes: bytes) -> Offer:
    """Read a donor's offer of a state. Raises BadMessage."""
    version = header.get("version")
    tokens = header.get("tokens")
    if not (type(version) is int and type(tokens) is int and version >= 0 and tokens >= 0):  # True is an int too
        raise BadMessage("a manifest without version and tokens")
    if len(hashes) != shape.num_chunks * HASH_BYTES or version > MAX_VERSION or tokens > MAX_TOKENS:
        raise BadMessage("a manifest that does not fit the run config")
    control = records.parse(ControlState, header.get("course", {}))
    contributors = contributor_history.from_json(header.get("roll", []))
    digest = digest_of(shape.fragment, version, tokens, hashes, contributors, control)
    snapshot = records.parse(Tip, header["snapshot"]) if "snapshot" in header else None
    return Offer(Manifest(version, tokens, digest, contributors, control), hashes, snapshot, header)
