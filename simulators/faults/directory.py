"""A stand-in for the directory of peers, on the simulated network: heartbeats, gossip, and who is alive."""

import asyncio
import random
from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import Any

from simulators.faults.endpoint import Answer, Endpoint
from simulators.faults.loop import Process, StepLoop
from simulators.faults.network import Link, Network
from swarm.errors import NetworkError
from swarm.network.discovery.peer_directory import HEARTBEAT_S
from swarm.network.discovery.peer_table import ALIVE_S, UNSURE_S
from swarm.network.wire.records import Contact, Status

GOSSIP = 2


class Directory(Endpoint):
    """The endpoint and the directory of one process. A subclass supplies its status and the peers that it knows."""

    reach = ""

    def __init__(self, loop: StepLoop, network: Network, peer_id: str, process: Process, rng: random.Random) -> None:
        super().__init__(loop, network, peer_id, process)
        self._rng = rng
        self._status_listeners: list[Callable[[str, Status], None]] = []
        self._end_listeners: list[Callable[[str], None]] = []
        self.heard: dict[str, tuple[Status, float]] = {}
        self._heard_resting: dict[str, tuple[Status, float]] = {}
        self._gone: dict[str, Status] = {}
        """the last status of peers whose link has ended"""
        self._lost_at: dict[str, float] = {}
        self.register_handler("status", self._on_status)

    def status(self) -> Status:
        raise NotImplementedError

    def known(self) -> set[str]:
        """The peers that it has ever met, which the directory adds to."""
        raise NotImplementedError

    def kill(self) -> None:
        if not self.process.dead:
            self.process.kill()
            self.network.dies(self)

    def _spawn(self, work: Any) -> None:
        asyncio.get_running_loop().create_task(work)  # the process keeps it

    async def _beat_forever(self) -> None:
        network = self.network
        while True:
            for peer_id in sorted(self.heard.keys() - self.alive().keys()):
                self.mark_silent(peer_id)
            status, known = self.status(), sorted(self.known())
            told = self._rng.sample(known, min(GOSSIP, len(known)))
            for peer_id in known:
                link = network.try_link(self, peer_id)
                if link is not None:
                    network.send(link, self, partial(self._post_beat, link, status, told))
            await asyncio.sleep(HEARTBEAT_S * self._rng.uniform(0.8, 1.2))

    def _post_beat(self, link: Link, status: Status, told: list[str]) -> None:
        other: Any = link.other(self)  # another peer, or a liar
        other.process.post(other.hear, self.id, status, told)

    def hear(self, peer_id: str, status: Status, told: Iterable[str] = ()) -> None:
        self.known().update({peer_id, *told} - {self.id})
        if status.rest is not None:
            self._heard_resting[peer_id] = status, self._loop.time()
            if peer_id in self.heard:
                self._gone[peer_id], _ = self.heard.pop(peer_id)
            return
        self._heard_resting.pop(peer_id, None)
        self.heard[peer_id] = (status, self._loop.time())
        self._gone.pop(peer_id, None)
        self._lost_at.pop(peer_id, None)
        for on_status in self._status_listeners:
            on_status(peer_id, status)

    def subscribe(
        self, *, on_status: Callable[[str, Status], None] | None = None, on_ended: Callable[[str], None] | None = None
    ) -> None:
        self._status_listeners += [on_status] if on_status is not None else []
        self._end_listeners += [on_ended] if on_ended is not None else []

    def alive(self) -> dict[str, Status]:
        now = self._loop.time()
        return {peer_id: status for peer_id, (status, at) in self.heard.items() if now - at < ALIVE_S}

    def online(self) -> dict[str, Status]:
        now = self._loop.time()
        resting = {peer_id: status for peer_id, (status, at) in self._heard_resting.items() if now - at < ALIVE_S}
        return resting | self.alive()

    def silent(self) -> dict[str, Status]:
        alive = self.alive()
        return self._gone | {peer_id: status for peer_id, (status, _) in self.heard.items() if peer_id not in alive}

    def is_responsive(self, peer_id: str) -> bool:
        return self.is_linked(peer_id) and (peer_id in self.alive() or peer_id not in self.heard)

    def is_confirming_loss(self) -> bool:
        now = self._loop.time()
        return any(now - at < UNSURE_S for at in self._lost_at.values())

    async def exchange_status(self, peer_id: str) -> Status | None:
        try:
            answer, _ = await self.call(peer_id, "status", {"status": self.status()}, deadline_s=ALIVE_S)
        except NetworkError:
            self._lost_at.pop(peer_id, None)
            return None
        status: Status = answer["status"]
        self.hear(peer_id, status)
        return status

    async def _on_status(self, link: Any, header: dict[str, Any], body: bytes) -> Answer:
        self.hear(link.peer_id, header["status"])
        return {"status": self.status()}, b""

    def lost(self, peer_id: str) -> None:
        self._heard_resting.pop(peer_id, None)
        if peer_id in self.heard:
            was_alive = peer_id in self.alive()
            self._gone[peer_id], _ = self.heard.pop(peer_id)
            self._lost_at[peer_id] = self._loop.time()
            self._spawn(self._confirm_loss(peer_id, was_alive=was_alive))

    async def _confirm_loss(self, peer_id: str, *, was_alive: bool) -> None:
        await self.exchange_status(peer_id)
        if was_alive and not self.is_linked(peer_id):
            for on_ended in self._end_listeners:
                on_ended(peer_id)

    def maddrs(self, peer_id: str) -> list[str]:
        return ["/ip4/127.0.0.1/tcp/1"]

    def contacts(self, peer_ids: Iterable[str], *, max_maddrs: int = 8) -> list[Contact]:
        return [Contact(peer_id=peer_id, maddrs=self.maddrs(peer_id)) for peer_id in peer_ids]

    def add_contact(self, peer_id: str, maddrs: list[str], reach: str = "") -> None:
        self.known().update({peer_id} - {self.id})

    def observed_maddr(self, peer_id: str) -> str | None:
        return None

    def estimated_peers(self) -> int:
        return len(self.alive()) + 1

    def keep_linked(self, peer_ids: Collection[str] | None) -> None:
        """A small swarm keeps all links."""

    def heard_of_outbound(self) -> bool:
        return False

    def add_gossip(self, contacts: Iterable[Contact], *, source: str) -> None:
        for contact in contacts:
            self.add_contact(contact.peer_id, contact.maddrs)

    async def contact_by_id(self, peer_ids: Iterable[str], *, source: str) -> None:
        self.known().update(set(peer_ids) - {self.id})
