"""Spreads the owner's newest amendment, and downloads the states to which it rolls back.

A peer tells each trainer once, as soon as it has a status of it. So the amendment reaches peers that were away, even if
the owner has left by then.
"""

import asyncio
import contextlib
import logging
import math
import random
from collections.abc import Sequence
from typing import Any

from swarm.averaging.catch_up.amendment_request import EXCHANGE_S, serve_amendments
from swarm.averaging.catch_up.state_sync import Synchronizer
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.state.control import Amendment
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import NetworkError, PeerRefused, StateError
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records

FETCH_AGAIN_S = 3.0
ASKED_AT_START = 3
MAX_STATE_DONORS = 8
SERVED_VERSIONS = 8
"""After a rollback, its state is served for this many versions, to peers that apply the commit late"""

log = logging.getLogger(__name__)


class AmendmentExchange:
    """Spreads the owner's amendments between peers. It runs on the network's event loop."""

    def __init__(self, context: RoundContext, synchronizer: Synchronizer, holdings: Holdings) -> None:
        self._synchronizer = synchronizer
        self._context = context
        self._known = context.amendments
        self._holdings = holdings
        self._is_amendable = context.run.access is not None
        self._told: dict[str, int] = {}
        """For each living peer, the number of the amendment that it has, or that is on its way there"""
        self._fetch_at: dict[int, float] = {}
        """When the earlier state of each fragment is asked for again"""
        self._known.download_with(self)
        if self._is_amendable:
            serve_amendments(context.endpoint, self._on_amendment)

    async def ask_some(self) -> None:
        """Ask a few peers. One that starts must hear that a complete run was extended before it decides to leave."""
        if self._is_amendable:
            await asyncio.gather(*map(self._exchange, self._trainers()[:ASKED_AT_START]))

    def take(self, amendment: Amendment) -> None:
        """Accept an amendment, and pass it on if it is new. Raises BadMessage."""
        if self._known.take(amendment):
            self.poll()

    def poll(self) -> None:
        """Tell the peers that have not heard of the newest amendment, and get or free the states of its rollback."""
        if self._known.newest is None:
            return
        number = self._known.newest.changes.number
        now = asyncio.get_running_loop().time()
        told = self._told
        self._told = dict.fromkeys(self._trainers(), number)
        for peer_id in self._told:
            if told.get(peer_id) != number:
                self._context.spawn(self._exchange(peer_id))
        states = [state for state in self._holdings.followed_states() if not _is_long_in_force(number, state)]
        self._known.forget_earlier_states(keep={state.fragment for state in states})
        # Peers begin with different fragments, so that they can pass them on to each other.
        random.Random(self._context.keypair.peer_id).shuffle(states)
        for state in states:
            if (digest := self._known.missing_digest(state)) and now >= self._fetch_at.get(state.fragment, -math.inf):
                self._fetch_at[state.fragment] = math.inf
                self._context.spawn(self._prefetch(state, digest))

    def _trainers(self) -> list[str]:
        """The owner first."""
        access = self._context.run.access
        alive = self._context.directory.alive()
        trainers = [peer_id for peer_id, status in alive.items() if status.role == "trainer"]
        return sorted(trainers, key=lambda peer_id: access is None or peer_id != access.owner)

    async def _exchange(self, peer_id: str) -> None:
        try:
            self._hear(await self._context.ask(peer_id, "amendment", self._header(), deadline_s=EXCHANGE_S))
        except NetworkError as error:
            log.debug("no exchange of amendments with %s: %s", peer_id[-6:], error)
            self._told.pop(peer_id, None)

    async def _on_amendment(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        last = self._context.directory.silent().get(link.peer_id)
        if last is not None and not last.leaving:
            # Without the sender's status, this peer would repeat a rollback instead of following that history.
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._context.directory.exchange_status(link.peer_id), EXCHANGE_S / 2)
        self._hear(header)
        return self._header(), b""

    def _header(self) -> dict[str, Any]:
        return {} if self._known.newest is None else {"amendment": self._known.newest.model_dump()}

    def _hear(self, header: dict[str, Any]) -> None:
        if "amendment" in header:
            self.take(records.parse(Amendment, header["amendment"]))

    async def _prefetch(self, state: GlobalState, digest: str) -> None:
        try:
            with contextlib.suppress(NetworkError):
                await self._known.earlier_state(state, digest, self._trainers())
        finally:
            self._fetch_at[state.fragment] = asyncio.get_running_loop().time() + FETCH_AGAIN_S

    async def download(self, like: GlobalState, digest: str, donors: Sequence[str]) -> GlobalState:
        """Download the state of a rollback, as `StateDownloader` describes."""
        others = [peer_id for peer_id in dict.fromkeys(donors) if peer_id not in ("", self._context.keypair.peer_id)]
        try:
            return await self._synchronizer.fetch_earlier(like, digest, others[:MAX_STATE_DONORS])
        except StateError as error:
            raise PeerRefused("no peer sent the state for the rollback", why=error.summary) from None


def _is_long_in_force(number: int, state: GlobalState) -> bool:
    listed = state.control.amendments
    return bool(listed) and listed[-1].changes.number >= number and state.version > listed[-1].version + SERVED_VERSIONS
