"""Measures the delay to peers that were late for a round, for as long as they stay slow.

A backup that fills an uplink makes every packet wait for seconds in the router. Deadlines that follow only from
successful rounds would never learn of that. So a late peer is probed with a request that needs no computation, whose
timeout doubles after each miss, as in TCP (RFC 6298). This also tells a busy line from a slow processor or from a peer
that ignores rounds, and shows at once when the line is free again. Healthy swarms send no probes.
"""

import asyncio
import contextlib
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from swarm.averaging.network import Directory, Messenger
from swarm.errors import NetworkError
from swarm.network.wire.background_tasks import TaskSet

PROMPT_S = 1.0
"""The shortest deadlines of a round have room for a round trip of this length"""
MAX_DELAY_S = 30.0


@dataclass
class _DelayProbe:
    began_at: float
    sent_at: float
    round_trip_s: float = 0.0
    """The round trip of the previous request, or its timeout if it got no answer"""


class LineDelays:
    """Shared by all fragments of a peer. Use it only on the network's event loop."""

    def __init__(self, endpoint: Messenger, directory: Directory, tasks: TaskSet) -> None:
        self._endpoint = endpoint
        self._directory = directory
        self._tasks = tasks
        self._probes: dict[str, _DelayProbe] = {}

    def measure(self, peers: Iterable[str]) -> None:
        """Probe those of `peers` that are alive, until they answer promptly."""
        for peer_id in peers:
            if peer_id not in self._probes and peer_id in self._directory.alive():
                self._probes[peer_id] = _DelayProbe(began_at=_now(), sent_at=_now())
                self._tasks.spawn(self._probe_while_slow(peer_id))

    def delay_s(self, peer_id: str) -> float:
        """The round-trip time to a peer, or 0 unless it is known to be slow."""
        probe = self._probes.get(peer_id)
        if probe is None:
            return 0.0
        seconds = max(probe.round_trip_s, _now() - probe.sent_at)
        return min(seconds, MAX_DELAY_S) if seconds > PROMPT_S else 0.0

    def slow_peers(self, *, for_s: float = 0.0) -> dict[str, float]:
        """The delays of the peers that have been slow for at least this long."""
        peers = [peer_id for peer_id, probe in self._probes.items() if _now() - probe.began_at >= for_s]
        return {peer_id: delay_s for peer_id in peers if (delay_s := self.delay_s(peer_id))}

    def is_own_line_busy(self, others: Collection[str]) -> bool:
        """Whether most of these peers are slow. With a single one, the queue may be at either end."""
        slow = self.slow_peers().keys() & others
        return len(others) > 1 and 2 * len(slow) > len(others)

    async def _probe_while_slow(self, peer_id: str) -> None:
        probe = self._probes[peer_id]
        try:
            while peer_id in self._directory.alive():
                probe.sent_at = _now()
                timeout_s = min(2 * max(probe.round_trip_s, 2 * PROMPT_S), MAX_DELAY_S)
                # This request is answered from memory, and a refusal takes a round trip too.
                request = {"fragment": 0, "version": 0, "digest": ""}
                with contextlib.suppress(NetworkError):
                    await self._endpoint.call(peer_id, "knows", request, deadline_s=timeout_s)
                probe.round_trip_s = _now() - probe.sent_at
                if probe.round_trip_s <= PROMPT_S:
                    return
        finally:
            del self._probes[peer_id]


def _now() -> float:
    return asyncio.get_running_loop().time()
