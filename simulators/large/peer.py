"""A simulated peer for swarms with seats: it trains only with a seat, has an uplink, and knows few other peers."""

import asyncio
import json
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, Protocol

from simulators.faults.endpoint import Answer
from simulators.faults.peer import Disk, Environment, Peer
from swarm.averaging.seats.notices import RosterWatch
from swarm.errors import NetworkError, PeerGone
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.network.discovery.peer_directory import HEARTBEAT_S, heartbeat_interval_s
from swarm.network.discovery.peer_table import ALIVE_S, MAX_SLOWNESS
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status

BEAT_S, SILENT_S = heartbeat_interval_s(MAX_SLOWNESS), ALIVE_S * MAX_SLOWNESS
"""as in a real swarm of 64 peers or more"""
HEARTBEAT_BYTES = 200
"""assumed, since statuses are not encoded here"""
STEP_TOKENS = 100


class Neighborhood(Protocol):
    """What a directory would find out through the DHT and by gossip."""

    size: int

    def address_of(self, peer_id: str) -> str: ...

    def neighbors(self, peer: SeatPeer) -> list[str]:
        """The peers with which this one exchanges heartbeats besides those that it needs."""

    def status_of_record(self, peer_id: str) -> Status | None:
        """None: that peer is a `SeatPeer`, or dead."""

    def ask_record(self, peer_id: str, method: str) -> Answer:
        """Raises NetworkError."""


class SeatPeer(Peer):
    def __init__(
        self,
        around: Environment,
        key: Keypair,
        disk: Disk,
        swarm: Neighborhood,
        *,
        name: str,
        holds: tuple[int, ...],
        uplink_bytes_per_s: float,
        every_s: float,
    ) -> None:
        """It begins with the states on its `disk`, like a peer that has been running all along."""
        self.sent_bytes = Counter[str]()
        """by its duty at the time"""
        self._swarm, self._uplink_bytes_per_s, self._busy_until = swarm, uplink_bytes_per_s, 0.0
        self._alive: dict[str, Status] = {}
        self._status: tuple[object, Status] | None = None
        """the last one, after what it was made from"""
        self._needed: Collection[str] | None = None
        super().__init__(
            around, key, disk, name=name, holds=holds, keep=FULL_RETENTION, tokens=STEP_TOKENS, every_s=every_s
        )
        self.averager.context.record_flops(1 / every_s)

    @property
    def duty(self) -> str:
        return self.averager.standby.duty

    @property
    def watch(self) -> RosterWatch:
        """Of the first fragment."""
        return self.averager._fragments[self.holds[0]].roster_watch

    async def _live(self) -> None:
        self.averager.start()
        self._spawn(self._beat_forever())
        while True:
            await asyncio.sleep(self._every_s * self.around.rng.uniform(0.5, 1.5))
            if self.training and self.averager.gate.may_serve():
                for fragment in self.holds:
                    self._train(fragment)

    def status(self) -> Status:
        standby = self.averager.standby
        speed = self._tokens / self._every_s if self.training and self.averager.gate.may_serve() else 0.0
        ledgers = [fragment.ledger for fragment in self.averager._fragments.values()]
        key = (
            [(ledger.state.digest, ledger.pending_tokens) for ledger in ledgers],
            standby.duty,
            standby.notices,
            speed,
            self.averager.leaving,
            self.around.loop.time() // BEAT_S,
        )
        if self._status is None or self._status[0] != key:
            seats = {
                "duty": standby.duty,
                "notices": standby.notices,
                "tokens_per_s": speed,
                "flops": self.averager.context.flops,
            }
            self._status = key, super().status().model_copy(update=seats)
        return self._status[1]

    # -- in place of the directory ----------------------------------------------------------------------------------

    def keep_linked(self, peer_ids: Collection[str] | None) -> None:
        self._needed = peer_ids

    def estimated_peers(self) -> int:
        return self._swarm.size

    def observed_maddr(self, peer_id: str) -> str:
        return self._swarm.address_of(peer_id)

    def alive(self) -> dict[str, Status]:
        return self._alive.copy()

    def hear(self, peer_id: str, status: Status, told: Iterable[str] = ()) -> None:
        self._alive[peer_id] = status
        super().hear(peer_id, status, told)

    def lost(self, peer_id: str) -> None:
        self._alive.pop(peer_id, None)
        super().lost(peer_id)

    async def _beat_forever(self) -> None:
        loop = self.around.loop
        while True:
            now = loop.time()
            for peer_id in [peer_id for peer_id, (_, at) in self.heard.items() if now - at > SILENT_S]:
                self.mark_silent(peer_id)
                self._gone[peer_id] = self._alive.pop(peer_id)
                del self.heard[peer_id]
            needed = self.disk.known if self._needed is None else self.disk.known.intersection(self._needed)
            status = self.status()
            for peer_id in sorted(needed.union(self._swarm.neighbors(self))):
                if peer_id not in self.heard or now - self.heard[peer_id][1] >= BEAT_S:
                    self._beat(peer_id, status, wants_answer=True)
            await asyncio.sleep(HEARTBEAT_S * self.around.rng.uniform(0.8, 1.2))

    def _beat(self, peer_id: str, status: Status, *, wants_answer: bool) -> None:
        network = self.around.network
        if (theirs := self._swarm.status_of_record(peer_id)) is not None:
            self._delay_s(HEARTBEAT_BYTES)
            self.hear(peer_id, theirs)
        elif (link := network.try_link(self, peer_id)) is not None and network.can_talk(self.id, peer_id):
            self._delay_s(HEARTBEAT_BYTES)
            other: Any = link.other(self)
            other.process.post(other.hear_beat, self.id, status, wants_answer)  # without a timer, which costs most

    def hear_beat(self, peer_id: str, status: Status, wants_answer: bool) -> None:
        self.hear(peer_id, status)
        if wants_answer:
            self._beat(peer_id, self.status(), wants_answer=False)

    # -- the uplink -------------------------------------------------------------------------------------------------

    def _delay_s(self, size: int) -> float:
        """Queue this many bytes, and return the time until they have left."""
        now = self.around.loop.time()
        self.sent_bytes[self.duty] += size
        self._busy_until = max(now, self._busy_until) + size / self._uplink_bytes_per_s
        return self._busy_until - now

    async def call(
        self,
        peer_id: str,
        method: str,
        header: Mapping[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
    ) -> Answer:
        delay_s = self._delay_s(_size(header or {}, body))
        await asyncio.sleep(min(delay_s, deadline_s))
        if delay_s >= deadline_s:
            raise PeerGone(f"{method}: no answer within {deadline_s:.1f} s")
        if self._swarm.status_of_record(peer_id) is not None:
            await asyncio.sleep(2 * self.around.network.delay_s)
            return self._swarm.ask_record(peer_id, method)
        return await super().call(peer_id, method, header, body, deadline_s=deadline_s - delay_s, max_answer=max_answer)

    async def notify(
        self,
        peer_id: str,
        method: str,
        header: Mapping[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
    ) -> None:
        await asyncio.sleep(self._delay_s(_size(header or {}, body)))
        await super().notify(peer_id, method, header, body, deadline_s=deadline_s)

    def serve(
        self,
        asker: str,
        call: object,
        method: str,
        header: dict[str, Any],
        body: bytes,
        answer: Callable[[Answer | NetworkError], None],
    ) -> None:
        def answer_through_uplink(content: Answer | NetworkError) -> None:
            size = 0 if isinstance(content, NetworkError) else _size(*content)
            self.around.loop.call_later(self._delay_s(size), answer, content)

        super().serve(asker, call, method, header, body, answer if call is None else answer_through_uplink)

    def serve_record(self) -> None:
        """A waiting neighbor fetches this peer's notice."""
        self._delay_s(len(self.watch.encoded_notice()))


def _size(header: Mapping[str, Any], body: bytes) -> int:
    return HEARTBEAT_BYTES if "status" in header else len(json.dumps(header, separators=(",", ":"))) + len(body)
