"""A simulated network that loses, delays, duplicates and reorders messages, and can be partitioned.

As in the product (swarm/network/transport/link.py), two peers have one link, and a message arrives on the link that it
was sent on or not at all. A process that dies closes its links at once. A partition is noticed only after `STALL_S`.
Messages that are in flight when it heals may arrive much later, because TCP backs off. So a peer may hear from a
newcomer before it hears from the other side.
"""

import asyncio
import random
from collections.abc import Callable
from typing import Protocol

from simulators.faults.loop import OUTSIDE, Process, StepLoop
from simulators.faults.uplink import Uplink
from swarm.errors import PeerGone

STALL_S = 20.0
DIAL_S = 10.0
NOTICE_S = 0.2
"""The longest delay until other peers notice that a process has ended"""


class Party(Protocol):
    id: str
    process: Process

    def on_link_closed(self, link: Link) -> None: ...


class Link:
    def __init__(self, one: Party, other: Party) -> None:
        self.ends, self.closed = (one, other), False
        self.stuck_since: float | None = None
        self.goes_on_at = 0.0

    def other(self, party: Party) -> Party:
        return self.ends[1] if party is self.ends[0] else self.ends[0]


class Network:
    def __init__(self, loop: StepLoop, rng: random.Random, *, loss: float, twice: float, delay_s: float) -> None:
        self._loop, self._rng = loop, rng
        self.loss, self.twice, self.delay_s = loss, twice, delay_s
        self.storms: list[float] = []
        """the loss rate of each storm that is going on"""
        self.parties: dict[str, Party] = {}
        """by peer id: the process that has that identity now"""
        self._links: dict[frozenset[str], Link] = {}
        self.queues_s: dict[str, float] = {}
        """by peer id: how long everything that it sends waits in its busy uplink"""
        self.uplinks: dict[str, Uplink] = {}
        """by peer id; the bodies of a peer without one take no time"""
        self._sides: list[set[str]] = []
        self._under_way: list[tuple[Link, Party, Callable[[], None]]] = []
        """Messages that were sent across a partition"""

    def arrives(self, party: Party) -> None:
        """A process begins to listen under its peer's identity."""
        self.parties[party.id] = party

    def dies(self, party: Party) -> None:
        """Close its links, each after its own delay."""
        for link in list(self._links.values()):
            if party in link.ends:
                self._later(self._rng.uniform(0.0, NOTICE_S), self.close, link)

    def cut(self, side: set[str]) -> None:
        """Partition the network between these peers and all others."""
        self._sides.append(side)
        self._later(STALL_S, self._stall)

    def heal(self, side: set[str] | None = None) -> None:
        """End the partition of this side, or all partitions."""
        if side is None:
            self._sides.clear()
        else:
            self._sides.remove(side)
        under_way, self._under_way = self._under_way, []
        now = self._loop.time()
        for link, sender, deliver in under_way:
            if link.stuck_since is not None and self.can_talk(*(party.id for party in link.ends)):
                link.goes_on_at = now + self._rng.uniform(0.0, now - link.stuck_since)
                link.stuck_since = None
            self._travel(link, sender, deliver)

    def can_talk(self, one: str, other: str) -> bool:
        return not any((one in side) != (other in side) for side in self._sides)

    def link(self, one: Party, other_id: str) -> Link | None:
        """The open link between the two, or None."""
        link = self._links.get(frozenset((one.id, other_id)))
        return link if link is not None and not link.closed and one in link.ends else None

    def is_linked(self, one: Party, other_id: str) -> bool:
        return self.link(one, other_id) is not None

    def try_link(self, one: Party, other_id: str) -> Link | None:
        """The link between the two, which is opened if possible."""
        link, other = self.link(one, other_id), self.parties.get(other_id)
        if link is None and other is not None and other is not one and self.can_talk(one.id, other_id):
            if other.process.dead or one.process.dead:
                return None
            old = self._links.get(frozenset((one.id, other_id)))
            if old is not None and not old.closed:
                self.close(old)  # of a process that had this identity before
            link = self._links[frozenset((one.id, other_id))] = Link(one, other)
        return link

    async def dial(self, one: Party, other_id: str) -> Link:
        """Raises PeerGone: at once if the peer is not running, after a timeout across a partition."""
        link = self.try_link(one, other_id)
        if link is None:
            await asyncio.sleep(self._delay_s() if self.can_talk(one.id, other_id) else DIAL_S)
            link = self.try_link(one, other_id)
        if link is None:
            raise PeerGone("cannot reach it")
        return link

    def send(self, link: Link, sender: Party, deliver: Callable[[], None]) -> None:
        """`deliver` is called when the message is there, in no process's context."""
        if sender.process.dead or link.closed:
            return
        if self._rng.random() >= max([self.loss, *self.storms]):
            self._travel(link, sender, deliver)
        if self._rng.random() < self.twice:
            self._travel(link, sender, deliver)

    def _travel(self, link: Link, sender: Party, deliver: Callable[[], None]) -> None:
        self._later(self._delay_s() + self.queues_s.get(sender.id, 0.0), self._arrive, link, sender, deliver)

    def _arrive(self, link: Link, sender: Party, deliver: Callable[[], None]) -> None:
        if link.closed or link.other(sender).process.dead:
            return
        now = self._loop.time()
        if not self.can_talk(*(party.id for party in link.ends)):
            link.stuck_since = now if link.stuck_since is None else link.stuck_since
            self._under_way.append((link, sender, deliver))
        elif now < link.goes_on_at:
            self._later(link.goes_on_at - now, self._arrive, link, sender, deliver)
        else:
            deliver()

    def close(self, link: Link) -> None:
        if link.closed:
            return
        link.closed = True
        for party in link.ends:
            party.process.post(party.on_link_closed, link)

    def _stall(self) -> None:
        for link in list(self._links.values()):
            if not link.closed and not self.can_talk(link.ends[0].id, link.ends[1].id):
                self.close(link)
        self._under_way = [item for item in self._under_way if not item[0].closed]

    def _delay_s(self) -> float:
        return self.delay_s * self._rng.uniform(0.5, 1.5) * (6 if self._rng.random() < 0.05 else 1)

    def _later(self, delay_s: float, function: Callable[..., None], *arguments: object) -> None:
        self._loop.call_later(delay_s, function, *arguments, context=OUTSIDE.copy())
