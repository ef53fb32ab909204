"""Keeps the table of known peers (peer_table.py) up to date with heartbeats, gossip and the DHT.

Peers send each other their status directly every 1.5 s, or less often if there are many. The DHT only provides peers to
contact, at the start and every minute. With its heartbeats each peer passes on the addresses of a few others, so the
swarm holds together when the DHT or its first peer is gone.

By default a peer exchanges heartbeats with every peer that it learns of. After `keep_linked` it does so only with the
peers named there and a few others, so that its links do not grow with the swarm.
"""

import asyncio
import contextlib
import hashlib
import json
import logging
import math
import random
from collections.abc import Callable, Collection, Container, Iterable, Sequence
from itertools import count
from typing import Any

from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.network.discovery.dht import Dht
from swarm.network.discovery.heartbeats import MAX_GOSSIP, Heartbeat, Heartbeats
from swarm.network.discovery.peer_table import ALIVE_S, THIS_MACHINE, KnownPeer, PeerTable
from swarm.network.discovery.record_tree import RecordTree
from swarm.network.nat.reachability import OUTBOUND, PUBLIC, can_dial
from swarm.network.transport.dial_guard import allowed_maddrs, choose_maddrs, look_up, own_addresses
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import frames, records
from swarm.network.wire.background_tasks import BackgroundTasks, cancel_and_wait
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.maddr import forwarders_in, host_of
from swarm.network.wire.records import Contact, Status

HEARTBEAT_S = 1.5
STATUSES = CallRate(200.0, burst=200)
"""In `sync` runs, peers also report each step to the next opener, and small models take steps of milliseconds"""
SILENT_RETRY_S = 30.0
"""Peers that do not answer are tried at growing intervals, up to this one"""
DHT_TTL_S = 60.0
PUBLISHED_A_TTL = 2.2
"""How often this peer stores its status within `DHT_TTL_S`, so that one attempt may fail. More would be costly: each
store first looks for the peers that keep the record, and each of these answers with the whole record, which is nearly
all the traffic of an idle swarm"""
RECORD_FIELDS = {"run_id", "name", "role", "maddrs", "reach", "leaving"}
"""The part of a status that is stored in the DHT, which serves only to find and to count peers"""
READ_EVERY = 2
"""The others' statuses are read from the DHT after this many stores of the own one. More often, after each, while this
peer hears from none directly, or in a large swarm"""
MAX_DHT_PINGS = 3
"""The number of living peers that are added to the DHT's routing table before each store"""
MAX_HEARTBEATS = 32
"""Peers that are sent a heartbeat at once, drawn at random each time"""
MAX_CHOSEN, MAX_CHOSEN_HOLDERS = 16, 12
"""Peers that get heartbeats besides those of `keep_linked`, and how many of them are preferred for their fragments"""
UNUSED_LINK_S = 60.0
GOSSIP_DRAWS = 4
"""Peers that are examined for each address in a heartbeat"""

log = logging.getLogger(__name__)
TTL_S = 500.0
RENEWALS = 4
"""Each call of `publish`, about one a minute, renews one in this many of a peer's fragments"""


class FragmentHolders:
    """Finds holders of a fragment in a swarm that is too large for every peer to know all others.

    Holders leave their addresses in the DHT under a key of the fragment, on a tree of its own (record_tree.py). A peer
    that needs some of them reads a few entries there.

        RUN_ID/holders/F/01...     subkey = peer id -> Contact

    This begins only when the run's peers have more than one neighborhood. Until then all know each other, and each
    record would cost its 20 stores for nothing. Addresses seldom change, so entries last long, and a few are renewed at
    a time."""

    def __init__(self, dht: Dht, run_id: str, *, me: str) -> None:
        self._dht = dht
        self._run_id = run_id
        self._me = me
        self._trees: dict[int, RecordTree] = {}
        self._published = count()
        self._looked = count()

    async def publish(self, fragments: Sequence[int], *, maddrs: list[str], reach: str) -> None:
        """Leave this peer's addresses under some of the fragments that it holds, others each time."""
        offset = next(self._published) % RENEWALS
        payload = json.dumps(Contact(peer_id=self._me, maddrs=maddrs, reach=reach).model_dump(exclude_defaults=True))
        for fragment in list(fragments)[offset::RENEWALS]:
            await self._tree(fragment).read_neighbors()
            await self._tree(fragment).publish(payload, ttl_s=TTL_S)

    async def find(self, fragments: Sequence[int]) -> list[Contact]:
        """Some other holders of one of these fragments, of another fragment each time."""
        if not fragments:
            return []
        found = await self._tree(fragments[next(self._looked) % len(fragments)]).read_neighbors()
        contacts = []
        for peer_id, payload in found.items():
            try:
                contact = records.parse(Contact, frames.parse_json(payload.encode()))
            except BadMessage:
                continue
            if contact.peer_id == peer_id != self._me:
                contacts.append(contact)
        return contacts

    def _tree(self, fragment: int) -> RecordTree:
        if fragment not in self._trees:
            self._trees[fragment] = self._dht.record_tree(  # holders are a subset of the peers, so no deeper than they
                f"{self._run_id}/holders/{fragment}", depth_hint=lambda: self._dht.peer_records(self._run_id).depth
            )
        return self._trees[fragment]


def fragments_to_look_up(held: Collection[int], fragments: int) -> list[int]:
    """The fragments whose other holders a peer needs to know: its own, for their rounds, and those before and after, to
    send microbatches on."""
    around = {index + step for index in held for step in (-1, 0, 1)}
    return sorted(index for index in around if 0 <= index < fragments)


def heartbeat_interval_s(slowness: float) -> float:
    """The time between two heartbeats to one peer. What is left of the time limit is a margin for delays. That margin
    need not grow as fast as the limit, so a large swarm sends half as many heartbeats within it."""
    return ALIVE_S * slowness - (ALIVE_S - HEARTBEAT_S) * math.sqrt(slowness)


class PeerDirectory(PeerTable):
    """Lives on the network's event loop; `alive` and `silent` may be called from any thread."""

    def __init__(
        self,
        endpoint: Endpoint,
        dht: Dht,
        *,
        run_id: str,
        my_status: Callable[[], Status],
        rng: random.Random,
    ) -> None:
        self._loop = asyncio.get_running_loop()
        super().__init__(endpoint.peer_id, self._loop.time, endpoint.last_heard)
        self._endpoint = endpoint
        self._dht = dht
        self._run_id = run_id
        self._my_status = my_status
        self._rng = rng
        self.reach = ""
        """Whether others can dial this peer; see reachability.py"""
        self._holders = FragmentHolders(dht, run_id, me=endpoint.peer_id)
        self._beats = Heartbeats(self._loop.time)
        self._chosen = frozenset[str]()
        self._listed_holders: set[str] = set()
        """The holders that were found in the DHT at the last refresh"""
        self._tasks: list[asyncio.Task[None]] = []
        self._background = BackgroundTasks()
        self._on_new_status: list[Callable[[str, Status], None]] = []
        self._on_new_address: list[Callable[[list[str]], None]] = []
        self._on_ended: list[Callable[[str], None]] = []
        endpoint.register_handler("status", self._on_status, rate=STATUSES)
        endpoint.subscribe(on_link_closed=self._on_link_closed)

    def subscribe(
        self,
        *,
        on_status: Callable[[str, Status], None] | None = None,
        on_new_address: Callable[[list[str]], None] | None = None,
        on_ended: Callable[[str], None] | None = None,
    ) -> None:
        """Register callbacks. `on_status(peer_id, status)` is called with each status of a peer that is alive;
        `on_new_address(maddrs)` if its addresses are others than before; `on_ended(peer_id)` if the link of a live peer
        has closed and no new one opens, as after the end of its process."""
        self._on_ended += [on_ended] if on_ended is not None else []
        self._on_new_status += [on_status] if on_status is not None else []
        self._on_new_address += [on_new_address] if on_new_address is not None else []

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._send_heartbeats()), asyncio.create_task(self._refresh_forever())]

    def keep_linked(self, peer_ids: Collection[str] | None) -> None:
        """Exchange heartbeats with these peers and `MAX_CHOSEN` others, and close unused links to the rest. Peers that
        send heartbeats by themselves are still answered. None: with all known peers."""
        self._kept = None if peer_ids is None else frozenset(peer_ids)

    def estimated_peers(self) -> int:
        """Peers of the run including this one, without a network call. In a large swarm it is extrapolated from one
        neighborhood, and may be off by a third."""
        return max(len(self.alive()) + 1, self._dht.peer_records(self._run_id).estimated_peers)

    async def exchange_status(self, peer_id: str) -> Status | None:
        """Exchange statuses with one peer now, and return its answer. After a failure, the result is None, and the next
        heartbeat tries again."""
        known = self._known.get(peer_id)
        if known is None:
            return None
        known.tried_at = asyncio.get_running_loop().time()
        try:
            beat = self._my_heartbeat(peer_id)
            deadline_s = ALIVE_S * self._slowness()
            answer, _ = await self._endpoint.call(peer_id, "status", beat, deadline_s=deadline_s, maddrs=known.maddrs)
            return self._hear(peer_id, records.parse(Heartbeat, answer))
        except NetworkError as error:
            known.has_failed, known.lost_at = True, float("-inf")  # it was asked, so the loss is certain
            log.debug("no status from %s: %s", peer_id, error)
            return None

    async def exchange_all_statuses(self) -> None:
        """Exchange statuses with all peers now, and refresh the DHT's copy."""
        await asyncio.gather(*(self.exchange_status(peer_id) for peer_id in self.alive()), self._publish())

    async def addresses_to_dial(self, peer_id: str, maddrs: list[str]) -> list[str]:
        """Where to dial a peer now; `maddrs` for one that is not known here. Raises PeerGone if others have only
        named it, and it was dialed since."""
        known = self._known.get(peer_id)
        if known is None:
            return maddrs
        hearsay = self._take_hearsay(peer_id)
        own = own_addresses()
        chosen = list[str]()
        if hearsay is not None:
            chosen = choose_maddrs(await look_up(hearsay.maddrs), seen=hearsay.seen, own=own)
        elif known.status is None and not known.maddrs:
            raise PeerGone("others have named that peer, and it did not answer")
        if known.seen == THIS_MACHINE:
            return chosen + known.maddrs
        return chosen + allowed_maddrs(await look_up(known.maddrs), seen=known.seen, own=own)

    def forwarders_of(self, peer_id: str, *, rendezvous: Container[str]) -> list[str] | None:
        """The forwarders that a known peer names and that this one may contact: its own rendezvous peers, and peers of
        the run. None if that peer is not to be dialed now."""
        if not self.may_be_dialed(peer_id):
            return None
        forwarders = forwarders_in(self.forwarded_maddrs(peer_id))
        for forwarder, maddr in forwarders:
            if maddr is not None and forwarder not in rendezvous and forwarder not in self._known:
                self.add_hearsay(forwarder, [maddr], PUBLIC, source=peer_id, seen=None)
        return [forwarder for forwarder, _ in forwarders if forwarder in rendezvous or forwarder in self._known]

    def add_gossip(self, contacts: Iterable[Contact], *, source: str) -> None:
        """Take in the contacts that a linked peer has named."""
        seen = host_of(self._endpoint.observed_maddr(source))
        for contact in contacts:
            self.add_hearsay(contact.peer_id, contact.maddrs, contact.reach, source=source, seen=seen)

    def add_record(self, peer_id: str, maddrs: list[str], reach: str = "") -> None:
        """Take in a peer that the DHT names. Its records come from anybody, through the peers by which this one has
        joined it."""
        doors = [host_of(self._endpoint.observed_maddr(door)) for door in self._dht.initial_peers]
        seen = next((host for host in doors if host is not None), None)
        self.add_hearsay(peer_id, maddrs, reach, source="DHT", seen=seen)

    async def contact_by_id(self, peer_ids: Iterable[str], *, source: str) -> None:
        """Get to know peers that another one has named, perhaps without an address. Without this, a swarm whose first
        peer dies early would fall apart into peers that know only that one."""
        strangers = [p for p in peer_ids if p not in self._known and p != self._endpoint.peer_id]
        if strangers:
            for peer_id in strangers:
                self.add_hearsay(peer_id, [], "", source=source, seen=None)
            await self.refresh()  # their addresses
            await asyncio.gather(
                *(
                    self.exchange_status(peer_id)
                    for peer_id in strangers
                    if peer_id in self._known and self._should_dial(self._known[peer_id])
                )
            )

    async def refresh(self) -> None:
        """Read the DHT and add the peers that are found: all of a small swarm; of a large one the neighbors, and some
        holders of the fragments that this peer works with."""
        for peer_id, status in (await self._dht.statuses(self._run_id)).items():
            if status.role != "observer":
                self.add_record(peer_id, status.maddrs, status.reach)
        self._endpoint.hints["depth"] = self._dht.peer_records(self._run_id).depth
        if self.is_crowded() and not (mine := self._my_status()).stands_by:
            holders = await self._holders.find(fragments_to_look_up(mine.held(), len(mine.tips)))
            self._listed_holders = {contact.peer_id for contact in holders}
            for contact in holders:
                self.add_record(contact.peer_id, contact.maddrs, contact.reach)

    def is_crowded(self) -> bool:
        """Whether there are more peers than fit into one DHT record."""
        return self._dht.peer_records(self._run_id).depth > 0

    def is_out_of_reach(self, peer_id: str) -> bool:
        """Whether other peers report this peer, but neither side can dial the other directly."""
        known = self._known.get(peer_id)
        if known is None or known.status is not None:
            return False
        return not can_dial(self.reach, known.reach) and not can_dial(known.reach, self.reach)

    def _my_heartbeat(self, to: str) -> dict[str, Any]:
        return self._beats.encode(to, self._my_status(), self.contacts(self._gossip_for(to)))

    def _gossip_for(self, to: str) -> list[str]:
        """Living peers whose addresses are news to `to`. Only a sample is examined, so that the cost of a heartbeat
        does not grow with the swarm."""
        most = 2 if to in self._spoken else MAX_GOSSIP
        others = [peer_id for peer_id in self._known if peer_id in self._spoken and peer_id != to]
        drawn = filter(self._is_alive, self._rng.sample(others, min(len(others), GOSSIP_DRAWS * most)))
        named = {p: known.maddrs for p in drawn if (known := self._known[p]).maddrs or known.reach == OUTBOUND}
        return self._beats.news(to, named)[:most]

    async def _on_status(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        beat = records.parse(Heartbeat, header)
        if beat.status is not None and beat.status.get("run_id") != self._run_id:
            raise PeerRefused(f"this peer trains {self._run_id}")
        self._hear(link.peer_id, beat)
        return self._my_heartbeat(link.peer_id), b""

    def _hear(self, peer_id: str, beat: Heartbeat) -> Status | None:
        """Take in a peer's heartbeat, and return the status in it. Raises BadMessage if the heartbeat and what that
        peer has sent before make no valid status."""
        status = sent = self._beats.decode(peer_id, beat)
        if status is None:  # a sign of life only: it changes a status that this peer does not have
            status = self._known[peer_id].status if peer_id in self._known else None
        if status is None or status.run_id != self._run_id:
            return None
        is_new = peer_id not in self._spoken
        address, was_direct = ([], False) if is_new else (self.maddrs(peer_id), self._known[peer_id].is_direct)
        seen = host_of(self._endpoint.observed_maddr(peer_id))
        if status.role == "observer" or self._endpoint.is_guest(peer_id):
            self._drop(peer_id)
            return None
        if self._note(peer_id, status, seen=seen):
            if status.maddrs and status.maddrs != address:
                for on_new_address in self._on_new_address:
                    on_new_address(status.maddrs)
            for on_status in self._on_new_status if status.rest is None else ():
                on_status(peer_id, status)
            # peers that began alone have separate DHTs, which need a direct connection to merge
            if seen is not None and not was_direct and not self._dht.knows(peer_id):
                self._background.spawn(self._dht.add_to_routing_table(peer_id))
        self.add_gossip(beat.contacts, source=peer_id)
        return sent

    def _on_link_closed(self, peer_id: str) -> None:
        """Most likely the process has ended as well. Ask the peer."""
        if peer_id not in self._known:
            return
        was_alive = peer_id in self.alive()
        self._lost(peer_id)
        if self._is_watched(peer_id):
            self._background.spawn(self._confirm_loss(peer_id, was_alive=was_alive))
        else:
            self._known[peer_id].lost_at = float("-inf")  # nothing waits for the answer

    async def _confirm_loss(self, peer_id: str, *, was_alive: bool) -> None:
        """The link of a silent peer closes by a timeout, which says nothing about its process."""
        await self.exchange_status(peer_id)
        if was_alive and not self._endpoint.is_linked(peer_id):
            for on_ended in self._on_ended:
                on_ended(peer_id)

    def _is_watched(self, peer_id: str) -> bool:
        """Whether this peer sends heartbeats to that one."""
        return self._kept is None or peer_id in self._kept or peer_id in self._chosen

    def _choose_peers(self) -> None:
        """Choose the peers that get heartbeats besides the kept ones. Each peer has its own stable random order, so
        that none is chosen by many, not even the one through which all have joined. Forwarders in use are added,
        because their links end with the link to them."""
        if self._kept is None:
            return
        mine = self._my_status()
        me = self._endpoint.peer_id
        wanted = set(fragments_to_look_up(mine.held(), len(mine.tips)))
        online = self.online()
        candidates = self._known.keys() - self._kept

        def rank(peer_id: str) -> tuple[bool, bytes]:
            known = self._known[peer_id]
            is_usable = peer_id in online or (not known.has_failed and self._is_reachable(peer_id, known))
            return not is_usable, hashlib.sha256(f"{me}/{peer_id}".encode()).digest()

        def is_holder(peer_id: str) -> bool:
            known = self._known[peer_id]
            if known.status is None:
                return peer_id in self._listed_holders and not known.has_failed
            is_of_use = mine.stands_by or not known.status.stands_by  # for notices, or else for microbatches
            return is_of_use and not known.has_failed and not wanted.isdisjoint(known.status.held())

        order = sorted(candidates, key=rank)
        holders = list(filter(is_holder, order))[:MAX_CHOSEN_HOLDERS]
        in_use = {forwarder for forwarder, _ in forwarders_in([*mine.maddrs, *self._endpoint.link_maddrs()])}
        self._chosen = frozenset(list(dict.fromkeys([*holders, *order]))[:MAX_CHOSEN]) | in_use
        for peer_id in self._endpoint.linked_peers():
            if not self._is_watched(peer_id):
                self._endpoint.close_unused(peer_id, since=self._loop.time() - UNUSED_LINK_S)

    async def _send_heartbeats(self) -> None:
        while True:
            self._forget()
            self._beats.keep_only(self._known)
            self._choose_peers()
            self._notice_silence()
            due = self._due()
            for peer_id in self._rng.sample(due, min(len(due), MAX_HEARTBEATS)):
                self._known[peer_id].tried_at = asyncio.get_running_loop().time()
                self._background.spawn(self.exchange_status(peer_id))
            await asyncio.sleep(HEARTBEAT_S * self._rng.uniform(0.4, 0.6))

    def _notice_silence(self) -> None:
        since = self._alive_since()
        for peer_id in self._endpoint.linked_peers():
            if peer_id in self._spoken and self._is_watched(peer_id) and self._endpoint.last_heard(peer_id) < since:
                self._endpoint.mark_silent(peer_id)

    def _due(self) -> list[str]:
        """The peers that should be sent a heartbeat now."""
        now = asyncio.get_running_loop().time()
        online = self.online()
        heartbeat_s = heartbeat_interval_s(self._slowness())

        def pause_s(peer_id: str, known: KnownPeer) -> float:
            """Longer for a silent peer, or a swarm that is overloaded would send more heartbeats and never recover."""
            retry_s = min(max(3 * heartbeat_s, (now - known.last_news_at) / 4), SILENT_RETRY_S)
            return heartbeat_s if peer_id in online else retry_s

        return [
            peer_id
            for peer_id, known in self._known.items()
            if self._is_watched(peer_id)
            and self._is_reachable(peer_id, known)
            and now - max(known.tried_at, known.heard_at) >= pause_s(peer_id, known)
        ]

    def _is_reachable(self, peer_id: str, known: KnownPeer) -> bool:
        return (self.may_be_dialed(peer_id) and self._should_dial(known)) or self._endpoint.is_linked(peer_id)

    def _should_dial(self, known: KnownPeer) -> bool:
        """A public peer needs no forwarder as long as every peer dials all that it learns of: it will be dialed."""
        will_be_dialed = self.reach == PUBLIC and self._kept is None
        return can_dial(self.reach, known.reach) or (bool(known.forwarded) and not will_be_dialed)

    async def _refresh_forever(self) -> None:
        for number in count():
            pause_s = DHT_TTL_S / PUBLISHED_A_TTL * self._slowness()  # as for the record's TTL: the swarm may grow
            next_at = self._loop.time() + pause_s * self._rng.uniform(0.85, 1.05)  # slow look-ups must not delay it
            with contextlib.suppress(Exception):  # the DHT is only a hint, and the next attempt comes soon
                await self._repair_routing_table()
                await self._publish()
                if number % READ_EVERY == 0 or not self.alive() or self.is_crowded():
                    await self.refresh()
            await asyncio.sleep(max(next_at - self._loop.time(), pause_s / 4))

    async def _repair_routing_table(self) -> None:
        """Add living peers to the DHT's routing table. hivemind drops a node at its first timeout and never asks it
        again. After an overload or an outage this peer would otherwise stay alone in a DHT of its own, although its
        links still work."""
        lost = [peer_id for peer_id in self.alive() if self._known[peer_id].is_direct and not self._dht.knows(peer_id)]
        drawn = self._rng.sample(lost, min(len(lost), MAX_DHT_PINGS))
        await asyncio.gather(*(self._dht.add_to_routing_table(peer_id) for peer_id in drawn))

    async def _publish(self) -> None:
        status = self._my_status()
        if status.role == "observer":
            return
        text = status.model_dump_json(include=RECORD_FIELDS)
        await self._dht.peer_records(self._run_id).publish(text, ttl_s=DHT_TTL_S * self._slowness())
        if self.is_crowded() and not status.stands_by:
            await self._holders.publish(list(status.held()), maddrs=status.maddrs, reach=status.reach)

    async def stop(self) -> None:
        await cancel_and_wait(self._tasks)
        await self._background.stop()
