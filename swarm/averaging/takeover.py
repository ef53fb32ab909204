"""Decides how a peer takes over from those that rest, which are online outside their hours and train nothing.

Only a peer with an empty company may train alone (company.py). Two steps move that right between peers that are not
training. Both keep the rule that following the companies from any peer leads to whoever has trained last.

    follow   A peer that sees who is last makes that one its whole company. Its earlier company has become outdated.
    relieve  A peer that has the model of a resting one takes on that one's company, and becomes that one's company.

A relief has three writes: the taker adds the giver's company to its own, the giver stores the taker alone, and the
taker drops the giver. If it is cut short, the two wait for each other, and either can relieve the other later.
"""

import asyncio
import math
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from swarm.averaging.company import Names, is_trainer, needed_peers
from swarm.averaging.network import Messenger
from swarm.errors import HomeError, NetworkError, PeerRefused
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import MAX_COMPANY, Rest, Status

POLL_S = 0.2
GAP_S = 15.0
"""A peer whose hours have ended is offline for some seconds, while its process is replaced."""
WAKING_S = 60.0
"""A peer whose hours have begun is offline for at most this long, until it joins."""
RETRY_S = 600.0
"""A peer that could not take over tries the same again after this long."""
RELIEF_S = 30.0
RELIEF_TRIES = 3
RELIEFS = CallRate(5.0, burst=20)
STRANGER = "in an open run, only peers that have trained together take over from each other"
CHANGED = "another peer has come first"


class OnlinePeers(Protocol):
    def online(self) -> dict[str, Status]: ...
    async def exchange_status(self, peer_id: str) -> Status | None: ...


class StoredPeer(Protocol):
    """What a peer that is not training has on its disk. Methods raise SwarmError."""

    @property
    def company(self) -> Names: ...
    @property
    def model(self) -> Rest: ...

    def is_removed(self, peer_id: str) -> bool: ...

    def knows(self, peer_id: str) -> bool:
        """Return whether this peer would believe that one's model."""

    async def fetch_model(self, peer_id: str) -> None:
        """Download the model of a resting peer, and make it the newest checkpoint."""

    async def store_company(self, peers: Names) -> None:
        """Replace the company, or change nothing."""

    async def wait_for(self, peers: Names) -> None:
        """Replace the company by these peers. On a full disk, it is enough to add them."""


class Takeover:
    """The steps of one peer that is not training. It runs on the network's event loop, and raises SwarmError."""

    def __init__(self, me: str, fragments: int, stored: StoredPeer, peers: OnlinePeers, endpoint: Messenger) -> None:
        self._me = me
        self._fragments = fragments
        self._stored = stored
        self._peers = peers
        self._endpoint = endpoint
        self._changing = asyncio.Lock()
        """It is held from asking another peer to the last write that rests on its answer."""
        self._tried: dict[str, object] = {}
        self._tried_at = -math.inf
        self._waking: Status | None = None
        """The friend whose hours have just begun. It keeps its place, although it goes offline for a moment."""
        self._woke_at = -math.inf
        self._relieved_by = ""

    # -- At a resting peer --------------------------------------------------------------------------------------------

    def serve(self) -> None:
        """Let others relieve this peer."""
        self._endpoint.register_handler("relieve", self._on_relieve, rate=RELIEFS)

    async def prepare(self, own: Status, *, may_fetch: bool) -> None:
        """Keep the company up to date. If this peer trains next, take over now, so that the last may switch off."""
        online = self._peers.online()
        self._note_waking(online)
        await self._follow()
        is_next = not (_awake(online) or self._waking) and next_to_train({self._me: own, **online}) == self._me
        if may_fetch and is_next and self._givers():
            await self._fetch()
            await self._relieve_company()

    def successor(self) -> Status | None:
        """Return the friend who is about to take over from this peer, and would have to wait if it went offline."""
        online = self._peers.online()
        model = self._stored.model
        joining = [status for status in _awake(online) if not status.leaving]
        resting = online.get(next_to_train(online) or "")
        if model.is_complete:
            lacks_it = resting is not None and resting.rest is not None and resting.rest.rank < model.rank
            return resting if lacks_it and not _awake(online) else None
        if (taker := online.get(self._relieved_by)) is not None and self._stored.company:
            has_stored_it = self._me not in taker.company if taker.rest else bool(taker.held())
            return None if has_stored_it else taker  # The answer to its request may still be on its way.
        if self._stored.company or not model.is_whole:
            return None
        return joining[0] if joining else self._waking or resting

    def _note_waking(self, online: Mapping[str, Status]) -> None:
        now = asyncio.get_running_loop().time()
        for status in online.values():
            if status.rest is not None and status.rest.starts_at == 0:
                self._waking = status
                self._woke_at = now
        if now - self._woke_at > WAKING_S or any(not status.leaving for status in _awake(online)):
            self._waking = None

    # -- At a peer whose hours have begun -----------------------------------------------------------------------------

    async def await_friends(self, on_wait: Callable[[list[str]], None], *, waits_for_absent: bool = True) -> None:
        """Wait until the peers whose hours have just ended are resting. `on_wait` gets their names again and again."""
        clock = asyncio.get_running_loop().time
        deadline = clock() + GAP_S
        while True:
            await self._follow()
            trainers = self._trainers()
            if any(not status.will_rest for status in trainers):
                return
            if trainers:
                deadline = clock() + GAP_S
            elif not (waits_for_absent and self._absent()) or clock() > deadline:
                return
            on_wait([status.name for status in trainers] or list(self._absent().values()))
            await asyncio.sleep(POLL_S)

    async def fetch(self, now: float) -> None:
        """Get the newest model of the resting peers. `now` is on the clock of `new_givers`."""
        self._tried = _offers(self._givers())
        self._tried_at = now
        await self._fetch()

    async def relieve(self) -> None:
        """Record the handover. If a friend who wakes at the same time comes first, this peer waits for that one."""
        for tries_left in reversed(range(RELIEF_TRIES)):
            try:
                await self._follow()
                return await self._relieve_company()
            except NetworkError:
                if not tries_left:
                    raise
            await asyncio.sleep(POLL_S)

    def new_givers(self, now: float) -> list[str]:
        """Return the names of the resting peers that could end this peer's wait if it joined again. Any thread."""
        givers = self._givers()
        is_new = _offers(givers) != self._tried or now - self._tried_at > RETRY_S
        return [status.name for status in givers.values()] if is_new and not self._trainers() else []

    # -- What the statuses say ----------------------------------------------------------------------------------------

    def _trainers(self) -> list[Status]:
        """Return the peers that train the whole model now, or are finishing their last round."""
        return [status for status in self._known().values() if self._has_trained(status)]

    def _absent(self) -> Names:
        """Return the peers that may have a newer model, and are not online."""
        online = self._peers.online()
        needed = needed_peers(self._stored.company, online, me=self._me, is_removed=self._stored.is_removed)
        return {peer_id: name for peer_id, name in needed.items() if peer_id not in online}

    def _givers(self) -> dict[str, Status]:
        """Return the resting peers with whose help this one could end its wait."""
        company = {} if self._absent() else self._stored.company
        return {
            peer_id: status
            for peer_id, status in self._known().items()
            if status.rest is not None and status.rest.is_whole
            if peer_id in company or status.rest.is_complete or not status.company
        }

    def _known(self) -> dict[str, Status]:
        return {peer_id: status for peer_id, status in self._peers.online().items() if self._stored.knows(peer_id)}

    def _has_trained(self, status: Status) -> bool:
        """A peer that is still joining has tips before it knows whether it has to wait."""
        return status.tokens > 0 and len(status.held()) == self._fragments

    def _is_last(self, status: Status) -> bool:
        """Two peers can both have an empty company, as after `--alone`. The one that is behind then follows."""
        if status.rest is None:
            return self._has_trained(status)
        is_level = status.rest.rank >= self._stored.model.rank
        return status.rest.is_whole and not status.company and (is_level or bool(self._stored.company))

    # -- The steps ----------------------------------------------------------------------------------------------------

    async def _follow(self) -> None:
        """Make the peer that has trained last this one's company, if it is online."""
        last = [peer_id for peer_id, status in self._known().items() if self._is_last(status)]
        if not last or self._stored.model.is_complete or list(self._stored.company) in ([one] for one in last):
            return
        async with self._changing:
            status = await self._peers.exchange_status(last[0])  # An older status may be from before a relief.
            if status is not None and self._is_last(status):
                await self._stored.store_company({last[0]: status.name})

    async def _fetch(self) -> None:
        """Get the furthest model of the resting peers, unless this peer has it, or can catch up with a trainer."""
        rests = {peer_id: one.rest for peer_id, one in self._known().items() if one.rest and one.rest.is_whole}
        furthest = max(rests, key=lambda peer_id: rests[peer_id].rank, default=None)
        if furthest is not None and not self._trainers() and not self._has_model_of(rests[furthest]):
            await self._stored.fetch_model(furthest)

    async def _relieve_company(self) -> None:
        """Take the place of each resting peer in the company whose model this peer has."""
        relieved = {self._me}
        async with self._changing:
            while waiting := sorted(self._givers().keys() & self._stored.company.keys() - relieved):
                if not await self._relieve(waiting[0], relieved):
                    return
                relieved.add(waiting[0])

    def _has_model_of(self, rest: Rest) -> bool:
        own = self._stored.model
        return own.is_whole and own.rank >= rest.rank

    async def _relieve(self, giver: str, relieved: set[str]) -> bool:
        """Return False if that is not possible now. A full company may have had no room for further peers."""
        status = await self._peers.exchange_status(giver)
        if status is None or status.rest is None or not self._has_model_of(status.rest):
            return False
        theirs = {peer_id: name for peer_id, name in status.company.items() if peer_id not in relieved}
        company = self._stored.company | theirs
        if len(status.company) == MAX_COMPANY or len(company) > MAX_COMPANY or self._stored.model.is_complete:
            return False
        if company != self._stored.company:
            await self._stored.store_company(company)
        await self._endpoint.call(giver, "relieve", _seen(status.company, status.rest), deadline_s=RELIEF_S)
        del company[giver]
        await self._stored.store_company(company)
        return True

    async def _on_relieve(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        taker = self._peers.online().get(link.peer_id)
        if taker is None or not self._stored.knows(link.peer_id):
            raise PeerRefused(STRANGER)
        # Waiting for the lock would block two peers that ask each other.
        if self._changing.locked() or header != _seen(self._stored.company, self._stored.model):
            raise PeerRefused(CHANGED)
        self._relieved_by = link.peer_id
        async with self._changing:
            try:
                await self._stored.wait_for({link.peer_id: taker.name})
            except HomeError:  # Its message would reveal a path.
                raise PeerRefused("that peer's disk is full, so it cannot record the handover") from None
        return {}, b""


def next_to_train(statuses: Mapping[str, Status]) -> str | None:
    """Return the resting peer with a whole model whose hours begin first. All peers that see it agree on that."""
    starts = [
        (status.rest.starts_at, peer_id)
        for peer_id, status in statuses.items()
        if status.rest is not None and status.rest.is_whole and status.rest.starts_at is not None
    ]
    return min(starts)[1] if starts else None


def _awake(statuses: Mapping[str, Status]) -> list[Status]:
    return [status for status in statuses.values() if is_trainer(status) and status.rest is None]


def _offers(givers: Mapping[str, Status]) -> dict[str, object]:
    return {peer_id: (status.company, status.rest and status.rest.rank) for peer_id, status in givers.items()}


def _seen(company: Names, model: Rest) -> dict[str, Any]:
    """What the taker has seen of the giver, which must still be true."""
    return {"company": sorted(company), "model": list(model.rank)}
