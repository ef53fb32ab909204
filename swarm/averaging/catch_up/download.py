"""Downloads a fragment's state, which is its weights and outer optimizer buffers, in hashed chunks from several peers
at once; and serves it to others.

A peer that serves a state (a donor) keeps that version while a peer downloads it, even if newer rounds end
meanwhile. A donor without the memory for this delays its next round instead (averaging/scheduler.py). If a donor dies
or sends wrong chunks, they are fetched from another one. The state is used only after its digest was compared with the
one that the swarm attests.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import Any

import torch

from swarm.averaging.catch_up.ask_credit import ask_credit
from swarm.averaging.commits.network import Messenger
from swarm.averaging.state import contributor_history
from swarm.averaging.state.control import NO_CONTROL, ControlState
from swarm.averaging.state.credit import Credit, agreed_credit
from swarm.averaging.state.global_state import (
    HASH_BYTES,
    GlobalState,
    Manifest,
    chunk_length,
    digest_of,
    hash_chunk,
    num_chunks,
)
from swarm.errors import BadMessage, NetworkError, PeerRefused, StateError
from swarm.network.wire import records
from swarm.network.wire.records import MAX_TOKENS

LEASE_S = 30.0
"""a donor keeps an old version this long after the last request for it"""
ASKED_S = 10.0
"""a download counts as under way for this long after its last request, since chunks are requested one by one"""
MAX_LEASES = 4
MAX_VERSION = 2**40
CHUNKS_IN_FLIGHT = 4
"""requests to one donor at a time"""
CHUNK_S = 30.0
CREDIT_S = (5.0, 25.0)
"""deadlines of two attempts: a state that arrives without its credit table loses the older entries for good"""

log = logging.getLogger(__name__)


class Donor:
    """Serves a fragment's newest states, and older ones that a peer is still downloading."""

    def __init__(
        self, states: Callable[[], Iterable[GlobalState]], clock: Callable[[], float], *, max_leases: int = MAX_LEASES
    ) -> None:
        self._states, self._clock, self._max_leases = states, clock, max_leases
        self._leases: dict[str, tuple[GlobalState, float]] = {}
        self._unleased_request_at = float("-inf")
        """time of the last request for a version that there was no room to keep"""

    def has_unleased_download(self) -> bool:
        """Whether a peer is downloading a version that is not kept for it, so that the next round would end its
        download."""
        return self._clock() - self._unleased_request_at < ASKED_S

    def find(self, digest: object) -> GlobalState:
        """The state with this digest, which is kept for `LEASE_S` from now on if there is room. Raises PeerRefused."""
        now = self._clock()
        self._leases = {key: lease for key, lease in self._leases.items() if lease[1] > now}
        has_room = str(digest) in self._leases or len(self._leases) < self._max_leases
        if not has_room:
            self._unleased_request_at = now
        for state in [*self._states(), *(lease[0] for lease in self._leases.values())]:
            if state.digest == digest:
                if has_room:
                    self._leases[state.digest] = (state, now + LEASE_S)
                return state
        raise PeerRefused("this peer no longer has that version")

    def manifest(self, digest: object) -> tuple[dict[str, Any], bytes]:
        """(version, tokens and contributor history; hash of each chunk) of the state with this digest; None: of the
        newest state."""
        state = self.find(next(iter(self._states())).digest if digest is None else digest)
        header: dict[str, Any] = {
            "version": state.version,
            "tokens": state.tokens,
            "roll": contributor_history.to_json(state.contributor_history),
        }
        if state.control != NO_CONTROL:
            header["course"] = state.control.model_dump()
        return header, state.chunk_hashes

    def credit(self, digest: object) -> Credit:
        """Who has trained how much of the state with this digest; None: of the newest state. It is not kept for that.
        Raises PeerRefused."""
        for state in [*self._states(), *(lease[0] for lease in self._leases.values())]:
            if digest in (None, state.digest):
                return state.credit
        raise PeerRefused("this peer no longer has that version")

    def chunk(self, digest: object, index: object) -> bytes:
        state = self.find(digest)
        if not isinstance(index, int) or not 0 <= index < state.num_chunks:
            raise BadMessage("there is no such chunk")
        return bytes(state.chunk(index))


@dataclass(frozen=True)
class StateShape:
    """Size of a fragment's state, which follows from the run config."""

    fragment: int
    numel: int
    num_buffers: int


@dataclass(frozen=True)
class DownloadTarget:
    """What to download: a state with this digest, which the swarm attests, and its size."""

    fragment: int
    digest: str
    numel: int
    num_buffers: int


@dataclass
class _Transfer:
    """A download under way. `todo`: indices of the chunks that have not been requested, the next one last."""

    wanted: DownloadTarget
    manifest: Manifest
    hashes: bytes
    tensors: list[torch.Tensor]
    todo: list[int]
    done: int = 0
    in_flight: int = 0


async def download(
    endpoint: Messenger,
    wanted: DownloadTarget,
    donors: list[str],
    *,
    on_progress: Callable[[int, int], None] = lambda done, total: None,
) -> GlobalState:
    """Fetch one state from those of `donors` that have it. Raises StateError if they cannot give all of it.
    `on_progress` is called with the number of chunks received and their total."""
    transfer, witnesses = await _manifest(endpoint, wanted, donors)
    credit, _ = await asyncio.gather(
        ask_credit(endpoint, wanted.fragment, witnesses, digest=wanted.digest, deadlines_s=CREDIT_S),
        asyncio.gather(
            *(_fetch_from(endpoint, transfer, donor, on_progress) for donor in donors for _ in range(CHUNKS_IN_FLIGHT))
        ),
    )
    total = num_chunks(wanted.numel, wanted.num_buffers)
    if transfer.done < total:
        raise StateError(
            f"fragment {wanted.fragment}: {total - transfer.done} of {total} chunks are missing",
            why="every peer that had this version has left or replaced it",
            do="retrying with a newer version",
        )
    weights, *buffers = transfer.tensors
    manifest = transfer.manifest
    history, tokens = manifest.contributor_history, manifest.tokens
    agreed = agreed_credit(credit, history, tokens)
    state = GlobalState(
        wanted.fragment, manifest.version, tokens, weights, tuple(buffers), history, agreed, manifest.control
    )
    if await asyncio.to_thread(lambda: state.digest) != wanted.digest:
        raise StateError(f"fragment {wanted.fragment}: the downloaded state does not match its digest")
    return state


async def newest_manifest(endpoint: Messenger, fragment: int, donor: str, *, numel: int, num_buffers: int) -> Manifest:
    """The state that a donor has now, and keeps for this peer. In a fast swarm, the tip in its last status may be
    replaced already."""
    return (await _ask_manifest(endpoint, donor, fragment, num_chunks(numel, num_buffers)))[0]


async def _manifest(endpoint: Messenger, wanted: DownloadTarget, donors: list[str]) -> tuple[_Transfer, list[str]]:
    """The transfer as it begins, with the manifest of the first donor that has the right one, and the donors from that
    one on. Raises StateError."""
    total = num_chunks(wanted.numel, wanted.num_buffers)
    problem: Exception | None = None
    for number, donor in enumerate(donors):
        try:
            manifest, hashes = await _ask_manifest(endpoint, donor, wanted.fragment, total, digest=wanted.digest)
            if manifest.digest != wanted.digest:
                raise BadMessage("a manifest that does not match the digest")
            tensors = [torch.empty(wanted.numel) for _ in range(1 + wanted.num_buffers)]
            return _Transfer(wanted, manifest, hashes, tensors, list(range(total))[::-1]), donors[number:]
        except NetworkError as error:
            log.info("no manifest from %s: %s", donor[-6:], error)
            problem = error
    raise StateError(f"fragment {wanted.fragment}: no peer sent the manifest of {wanted.digest[:12]}", why=str(problem))


async def _ask_manifest(
    endpoint: Messenger, donor: str, fragment: int, total: int, **which: str
) -> tuple[Manifest, bytes]:
    """The manifest of a donor's newest state, or of the one with a `digest`, and the hashes of its `total` chunks.
    Raises NetworkError."""
    asked = {"fragment": fragment, **which}
    header, hashes = await endpoint.call(donor, "state", asked, deadline_s=CHUNK_S, max_answer=total * HASH_BYTES)
    version, tokens = header.get("version"), header.get("tokens")
    if not (type(version) is int and type(tokens) is int and version >= 0 and tokens >= 0):  # True is an int too
        raise BadMessage("a manifest without version and tokens")
    if len(hashes) != total * HASH_BYTES or version > MAX_VERSION or tokens > MAX_TOKENS:
        raise BadMessage("a manifest that does not fit the run config")
    control = records.parse(ControlState, header.get("course", {}))
    contributors = contributor_history.from_json(header.get("roll", []))
    digest = digest_of(fragment, version, tokens, hashes, contributors, control)
    return Manifest(version, tokens, digest, contributors, control), hashes


async def _fetch_from(
    endpoint: Messenger, transfer: _Transfer, donor: str, on_progress: Callable[[int, int], None]
) -> None:
    """Fetch chunks from the list until it is empty or this donor fails. A chunk that failed goes back to the list."""
    wanted = transfer.wanted
    total = num_chunks(wanted.numel, wanted.num_buffers)
    while transfer.todo or transfer.in_flight:
        if not transfer.todo:
            await asyncio.sleep(0.02)  # other donors send the last chunks; if one fails, its chunk comes back
            continue
        index = transfer.todo.pop()
        transfer.in_flight += 1
        try:
            _, data = await endpoint.call(
                donor,
                "chunk",
                {"fragment": wanted.fragment, "digest": wanted.digest, "index": index},
                deadline_s=CHUNK_S,
                max_answer=chunk_length(wanted.numel, index),
            )
            _store(transfer, index, data)
            on_progress(transfer.done, total)
        except NetworkError as error:
            log.info("chunk %d from %s: %s", index, donor[-6:], error)
            transfer.todo.append(index)
            return
        finally:
            transfer.in_flight -= 1


def _store(transfer: _Transfer, index: int, data: bytes) -> None:
    expected = transfer.hashes[index * HASH_BYTES : (index + 1) * HASH_BYTES]
    if (
        len(data) != chunk_length(transfer.wanted.numel, index)
        or hash_chunk(data, transfer.manifest.control) != expected
    ):
        raise BadMessage(f"chunk {index} does not match its hash, or the run config's shape")
    state = GlobalState(0, 0, 0, transfer.tensors[0], tuple(transfer.tensors[1:]))
    state.chunk(index)[:] = data
    transfer.done += 1
