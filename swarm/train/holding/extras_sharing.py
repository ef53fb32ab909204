"""Peers hand each other the extras file of a run from a folder (`swarm/model/support/extras.py`).

    extras   {start}  ->  some bytes of the file

The run config has its size and digest, so it does not matter who sends it.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from swarm.config import RunConfig
from swarm.errors import BadMessage, ConfigError, HomeError, PeerRefused
from swarm.host.home import atomic_write
from swarm.model.received_base import RECEIVED_FOLDER
from swarm.model.support.extras import EXTRAS_FILE, extras_digest, pack_extras
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, parse

EXTRAS_CHUNK_BYTES, EXTRAS_CHUNKS_AT_ONCE, EXTRAS_CHUNK_S = 2**18, 4, 30.0
EXTRAS_RATE = CallRate(400.0, burst=400)


class ExtrasChunk(Strict):
    start: Annotated[int, Field(ge=0, lt=2**53)]


def store_extras(run: RunConfig, source: str | None, run_folder: Path) -> None:
    """At the peer that starts a run from the folder `source`. Raises ConfigError and HomeError."""
    file = run_folder / RECEIVED_FOLDER / EXTRAS_FILE
    if not run.extras_digest or source is None or file.is_file():
        return
    content = pack_extras(run, source)
    if extras_digest(content) != run.extras_digest:
        raise ConfigError(f"the files in {source} have changed while the run was starting", do="start it again")
    file.parent.mkdir(parents=True, exist_ok=True)
    atomic_write(file, content)


def serve_extras(run: RunConfig, endpoint: Endpoint, run_folder: Path) -> None:
    def read(start: int) -> bytes:
        try:
            with (run_folder / RECEIVED_FOLDER / EXTRAS_FILE).open("rb") as file:
                file.seek(min(start, run.extras_bytes))
                return file.read(EXTRAS_CHUNK_BYTES)
        except OSError:
            raise PeerRefused("the extras are not here") from None

    async def on_request(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        if endpoint.waiting_bytes(link.peer_id) > 64 * EXTRAS_CHUNK_BYTES:
            raise PeerRefused("earlier answers have not been read")
        return {}, await asyncio.to_thread(read, parse(ExtrasChunk, header).start)

    if run.extras_digest:
        endpoint.register_handler("extras", on_request, rate=EXTRAS_RATE)


def lacks_extras(run: RunConfig, folder: Path) -> bool:
    return bool(run.extras_digest) and not (folder / EXTRAS_FILE).is_file()


async def fetch_extras(run: RunConfig, endpoint: Endpoint, folder: Path, peer_id: str) -> None:
    """Write the file to `folder`. Raises NetworkError, and HomeError on a full disk."""

    async def ask(start: int) -> bytes:
        _, body = await endpoint.call(
            peer_id, "extras", {"start": start}, deadline_s=EXTRAS_CHUNK_S, max_answer=EXTRAS_CHUNK_BYTES
        )
        if len(body) != min(EXTRAS_CHUNK_BYTES, run.extras_bytes - start):
            raise BadMessage("it sent a chunk of another length")
        return body

    partial = folder / f"{EXTRAS_FILE}.partial"
    try:
        if await _download(partial, run.extras_bytes, ask) != run.extras_digest:
            raise BadMessage("what it sent does not match the run's digest")
        partial.replace(folder / EXTRAS_FILE)
    except OSError as error:
        raise HomeError(
            f"cannot write {partial}", why=str(error.strerror or error), do="check permissions and free space"
        ) from None
    finally:
        partial.unlink(missing_ok=True)


async def _download(path: Path, size: int, ask: Callable[[int], Awaitable[bytes]]) -> str:
    """Returns the digest. Only a few chunks are in memory at a time."""
    digest, starts = hashlib.sha256(), range(0, size, EXTRAS_CHUNK_BYTES)
    with path.open("wb") as file:
        for first in range(0, len(starts), EXTRAS_CHUNKS_AT_ONCE):
            content = b"".join(await asyncio.gather(*map(ask, starts[first:first + EXTRAS_CHUNKS_AT_ONCE])))
            digest.update(content)
            await asyncio.to_thread(file.write, content)
            await asyncio.sleep(EXTRAS_CHUNKS_AT_ONCE / EXTRAS_RATE.per_s)  # within the sender's rate on a fast line
    return digest.hexdigest()
