"""Keeps a peer findable while its network changes: its addresses, its join command, and its run's config in the DHT."""

import asyncio
import contextlib
import time

from swarm.events import Check
from swarm.network.discovery import join
from swarm.peer.invitations.join_command import JoinCommand
from swarm.peer.participant_views import ResultHolder
from swarm.peer.phase import PeerPhase

REACHABILITY_CHECK_S = 15.0


async def stay_findable(participant: ResultHolder, join_command: JoinCommand) -> None:
    """Run on the network's event loop until it ends."""
    network = participant.network
    connection = participant.entry.connection
    published_at = time.monotonic()
    while True:
        await asyncio.sleep(REACHABILITY_CHECK_S)
        with contextlib.suppress(Exception):  # The next check comes soon.
            _admit_contributors(participant)
            if await connection.refresh_reachability():
                participant.bus.emit(Check("reachable", connection.reachability.text, 0.0))
            if join_command.is_announced and participant.phase is PeerPhase.ACTIVE:
                await asyncio.to_thread(join_command.announce)
        if time.monotonic() - published_at > join.CONFIG_TTL_S / 3:
            published_at = time.monotonic()
            with contextlib.suppress(Exception):  # Other peers keep copies, and this one soon tries again.
                await join.publish_run(network.dht, participant.run, list(network.directory.alive()), network.peer_id)


def _admit_contributors(participant: ResultHolder) -> None:
    """Catching up can bring contributors that the stored run did not know, and who have no key yet."""
    keys = participant.network.membership.keys
    view = participant.run_view
    if view is not None and keys.is_required:
        keys.contributors = keys.contributors.union(*(state.credit for state in view.states()))
