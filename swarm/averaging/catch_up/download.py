"""Downloads a fragment's state, which is its weights and outer optimizer buffers, in hashed chunks from several peers
at once (donor.py).

If a donor dies or sends wrong chunks, they are fetched from another one, so a download fails only when all donors fail
at the same time. The state is used only after its digest was compared with the one that the swarm attests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from swarm.averaging.catch_up.ask_credit import ask_credit
from swarm.averaging.catch_up.partial_state import PartialState, StateShape, temporary_state
from swarm.averaging.commits.network import Messenger
from swarm.averaging.commits.request_windows import CHUNKS_IN_FLIGHT, RequestWindows
from swarm.averaging.state import contributor_history
from swarm.averaging.state.control import ControlState
from swarm.averaging.state.credit import Credit, agreed_credit
from swarm.averaging.state.global_state import HASH_BYTES, GlobalState, Manifest, chunk_length, digest_of, hash_chunk
from swarm.codec import byte_floats
from swarm.errors import BadMessage, NetworkError, PeerRefused, StateError
from swarm.host.spool import Spool
from swarm.network.wire import records
from swarm.network.wire.background_tasks import cancel_and_wait
from swarm.network.wire.records import MAX_TOKENS, Tip

MAX_VERSION = 2**40
CHUNK_S = 30.0
DONOR_RETRY_S, MAX_DONOR_RETRY_S = 2.0, 30.0
"""pause after a donor's failure, which doubles. It may be about to reach that version, or asleep"""
CREDIT_S = (5.0, 25.0)
"""deadlines of two attempts: a state that arrives without its credit table loses the older entries for good"""

OnProgress = Callable[[int, int], None]
"""Called with the number of chunks that have arrived, and their total"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class DownloadTarget:
    """What to download: a state with this digest, which the swarm attests, and its size."""

    fragment: int
    digest: str
    numel: int
    num_buffers: int


class Offer(NamedTuple):
    """A donor's description of one state."""

    manifest: Manifest
    hashes: bytes
    snapshot: Tip | None
    """An earlier state that the donor keeps, if it has no room to keep this one"""


class StateGone(StateError):
    """No donor that answers has the state any more."""


class Download:
    def __init__(self, endpoint: Messenger, shape: StateShape, offer: Offer, witnesses: Sequence[str]) -> None:
        """`witnesses` are asked for the credit table."""
        self.offer = offer
        self.manifest = offer.manifest
        self._endpoint = endpoint
        self._shape = shape
        self._witnesses = witnesses
        self._credit: list[Credit] = []
        self._todo: asyncio.Queue[int] = asyncio.Queue()
        self._num_missing = shape.num_chunks
        self._num_working = 0
        """calls of `_fetch_from` whose last request has not failed"""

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
        for index in await partial.missing(self._is_right):
            self._todo.put_nowait(index)
        self._num_missing = self._todo.qsize()
        credit = asyncio.ensure_future(
            ask_credit(self._endpoint, fragment, self._witnesses, digest=self.manifest.digest, deadlines_s=CREDIT_S)
        )
        workers = [
            asyncio.ensure_future(self._fetch_from(donor, partial, windows, on_progress))
            for donor in donors
            for _ in range(min(CHUNKS_IN_FLIGHT, self._num_missing))
        ]
        self._num_working = len(workers)
        try:
            pending = set(workers)
            while self._num_missing and self._num_working:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for worker in done:
                    worker.result()
            if self._num_missing:
                raise StateError(
                    f"fragment {fragment}: {self._num_missing} of {self._shape.num_chunks} chunks are missing",
                    why="every peer that had this version has stopped sending it",
                    do="start again when one of them is back",
                )
            self._credit = await credit
        finally:
            await cancel_and_wait([credit, *workers])

    async def load(self, partial: PartialState) -> GlobalState:
        """The state, after `fetch`. Raises StateError and OSError."""
        manifest = self.manifest
        state = replace(
            await partial.load(),
            version=manifest.version,
            tokens=manifest.tokens,
            contributor_history=manifest.contributor_history,
            credit=agreed_credit(self._credit, manifest.contributor_history, manifest.tokens),
            control=manifest.control,
        )
        if await asyncio.to_thread(lambda: state.digest) != manifest.digest:
            raise StateError(f"fragment {state.fragment}: the downloaded state does not match its digest")
        return state

    async def _fetch_from(
        self, donor: str, partial: PartialState, windows: RequestWindows, on_progress: OnProgress
    ) -> None:
        """Returns when the download is complete, this donor has lied, or all donors have failed."""
        total = self._shape.num_chunks
        pause_s = 0.0
        while self._num_missing:
            try:
                index, data = await self._next_chunk(donor, windows)
            except NetworkError as error:
                self._num_working -= not pause_s
                if isinstance(error, BadMessage) or not self._num_working:
                    return
                pause_s = min(max(DONOR_RETRY_S, 2 * pause_s), MAX_DONOR_RETRY_S)
                await asyncio.sleep(pause_s)
                continue
            self._num_working += bool(pause_s)
            pause_s = 0.0
            await partial.write(index, data)
            self._num_missing -= 1
            on_progress(total - self._num_missing, total)

    async def _next_chunk(self, donor: str, windows: RequestWindows) -> tuple[int, bytes]:
        """A chunk is assigned only once the donor has room, so that the last ones do not wait for a slow donor."""
        while True:
            async with windows.reserve([donor], chunk_length(self._shape.numel, 0)):
                if not self._todo.empty():
                    index = self._todo.get_nowait()
                    return index, await self._ask_chunk(donor, index)
            self._todo.put_nowait(await self._todo.get())  # waits until another donor fails

    async def _ask_chunk(self, donor: str, index: int) -> bytes:
        header = {"fragment": self._shape.fragment, "digest": self.manifest.digest, "index": index, "packed": True}
        size = chunk_length(self._shape.numel, index)
        try:
            _, data = await self._endpoint.call(donor, "chunk", header, deadline_s=CHUNK_S, max_answer=size)
            if 4 * len(data) == size:
                data = byte_floats.unpack(data)
            if not self._is_right(index, data):
                raise BadMessage(f"chunk {index} does not match its hash, or the run config's shape")
        except NetworkError as error:
            log.info("chunk %d from %s: %s", index, donor[-6:], error)
            self._todo.put_nowait(index)
            raise
        return data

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
) -> GlobalState:
    """For a peer outside the rounds: fetch one state, into memory or into a `spool`. Raises StateError and OSError."""
    shape = StateShape(wanted.fragment, wanted.numel, wanted.num_buffers)
    transfer = await Download.begin(endpoint, shape, wanted.digest, donors)
    partial = temporary_state(shape, spool)
    await transfer.fetch(partial, donors, RequestWindows(), on_progress)
    return await transfer.load(partial)


async def ask_offer(endpoint: Messenger, donor: str, shape: StateShape, **which: str) -> Offer:
    """Ask for a donor's newest state, or for the one with a `digest`. In a fast swarm, the tip in its last status may
    be replaced already. Raises NetworkError."""
    asked = {"fragment": shape.fragment, **which}
    size = shape.num_chunks * HASH_BYTES
    header, hashes = await endpoint.call(donor, "state", asked, deadline_s=CHUNK_S, max_answer=size)
    version, tokens = header.get("version"), header.get("tokens")
    if not (type(version) is int and type(tokens) is int and version >= 0 and tokens >= 0):  # True is an int too
        raise BadMessage("a manifest without version and tokens")
    if len(hashes) != size or version > MAX_VERSION or tokens > MAX_TOKENS:
        raise BadMessage("a manifest that does not fit the run config")
    control = records.parse(ControlState, header.get("course", {}))
    contributors = contributor_history.from_json(header.get("roll", []))
    digest = digest_of(shape.fragment, version, tokens, hashes, contributors, control)
    snapshot = records.parse(Tip, header["snapshot"]) if "snapshot" in header else None
    return Offer(Manifest(version, tokens, digest, contributors, control), hashes, snapshot)
