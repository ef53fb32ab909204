"""Keeps a peer findable while its network changes: its addresses, its join command, and the run config in the DHT."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable

from swarm.events import Check, Event
from swarm.network.discovery import join
from swarm.network.network import Network
from swarm.participant.access_file import save_changes
from swarm.participant.arrive import SwarmEntry
from swarm.participant.join_line import JoinLine

REACHABILITY_CHECK_S = 15.0


class Presence:
    def __init__(self, entry: SwarmEntry, network: Network, emit: Callable[[Event], None]) -> None:
        self._entry, self._network, self._emit = entry, network, emit
        self._checked_at = self._published_at = time.monotonic()

    async def refresh(self, join_line: JoinLine | None) -> None:
        """Call it about once a second. `join_line` is emitted again if it has changed."""
        network, connection, now = self._network, self._entry.connection, time.monotonic()
        if now - self._checked_at > REACHABILITY_CHECK_S:
            self._checked_at = now
            with contextlib.suppress(Exception):  # the next check comes soon
                if await connection.refresh_reachability():
                    self._emit(Check("reachable", connection.reachability.text, 0.0))
                if join_line is not None:
                    await asyncio.to_thread(join_line.tell)
        if now - self._published_at > join.CONFIG_TTL_S / 3:
            self._published_at = now
            with contextlib.suppress(Exception):  # other peers keep copies, and this one soon tries again
                await join.publish_run(network.dht, self._entry.run, list(network.directory.alive()), network.peer_id)
        await asyncio.to_thread(save_changes, self._entry.folder, network.membership)
