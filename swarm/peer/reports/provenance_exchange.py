"""Passes on the provenance of a run's original model, so that the export of every peer credits the earlier training.

It is not in the run config, because editing a model card must not change the run's id.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Any

from swarm.config import RunConfig
from swarm.errors import NetworkError
from swarm.export.provenance import MAX_CARD_CHARS, Provenance, stored_provenance
from swarm.home.run_store import RunStore
from swarm.network.network import Network
from swarm.network.wire.call_rates import CallRate

CALL_S = 60.0
LONGEST_PAUSE_S = 600.0
MAX_ASKED = 3


def share_provenance(run: RunConfig, network: Network, store: RunStore) -> None:
    """Serve the provenance in the run's `store`, and fetch a missing one in the background."""

    async def answer(*_: object) -> tuple[dict[str, Any], bytes]:
        return {}, await asyncio.to_thread(store.provenance.read, bytes) or b""

    network.endpoint.register_handler("provenance", answer, rate=CallRate(0.1, burst=4))
    if stored_provenance(store) is None:
        network.submit(_fetch_when_available(run, network, store))


async def ask_provenance(run: RunConfig, network: Network, joined_through: Iterable[str]) -> Provenance | None:
    """Asks only peers that the run trusts, or that the user has named."""
    named = set(joined_through)
    owner = run.access.owner if run.access is not None else None
    believed = [one for one in network.directory.alive() if run.trusts(one) or one in named]
    for peer_id in sorted(believed, key=lambda one: one != owner)[:MAX_ASKED]:
        with contextlib.suppress(NetworkError, ValueError):  # it has none
            _, body = await network.endpoint.call(peer_id, "provenance", deadline_s=CALL_S, max_answer=MAX_CARD_CHARS)
            return Provenance.model_validate_json(body)
    return None


async def _fetch_when_available(run: RunConfig, network: Network, store: RunStore) -> None:
    joined_through = store.joined_through.read_words()
    if joined_through == [network.peer_id]:  # this peer has started the run
        return
    pause_s = 5.0
    while (found := await ask_provenance(run, network, joined_through)) is None:
        await asyncio.sleep(pause_s)
        pause_s = min(2 * pause_s, LONGEST_PAUSE_S)
    await asyncio.to_thread(store.provenance.write_soon, found.model_dump_json())
