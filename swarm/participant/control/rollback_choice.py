"""Finds the weights to which a collapsed run returns, in the checkpoints of the owner and of invited peers.

The owner's own checkpoints do not suffice: they lack the other stages, and all that was trained while it was away.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.averager import Averager
from swarm.config import MAX_FRAGMENTS
from swarm.errors import NetworkError
from swarm.host.store.run_store import RunStore
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.records import Strict, Tip, TokenCount
from swarm.train.storage.amendment_file import kept_states

OFFER_CALLS = CallRate(0.5, burst=4)
OFFER_S = 30.0


class _Request(Strict):
    tokens: TokenCount


class _Offer(Strict):
    tips: Annotated[list[Tip | None], Field(max_length=MAX_FRAGMENTS)]

    @property
    def tokens(self) -> int:
        return min((tip.tokens for tip in self.tips if tip is not None), default=0)


class RollbackChoice:
    def __init__(self, averager: Averager, store: RunStore) -> None:
        self._averager = averager
        self._context = averager.context
        self._store = store
        self._context.endpoint.register_handler("good_checkpoint", self._on_request, rate=OFFER_CALLS)

    async def choose(self, tokens: int) -> list[Tip] | None:
        """The newest kept state of each fragment that has at most `tokens`; None if there is none for a fragment."""
        run = self._context.run
        holders = [peer_id for peer_id, status in self._context.directory.alive().items() if status.health]
        asked = [self._ask(peer_id, tokens) for peer_id in holders if run.trusts(peer_id)]
        offers = await asyncio.gather(self._own_offer(tokens), *asked)
        chosen: dict[int, Tip] = {}
        for offer in sorted(offers, key=lambda offer: -offer.tokens):
            for index, tip in enumerate(offer.tips[: run.fragments]):
                if tip is not None:
                    chosen.setdefault(index, tip)
        return [chosen[index] for index in range(run.fragments)] if len(chosen) == run.fragments else None

    async def _ask(self, peer_id: str, tokens: int) -> _Offer:
        with contextlib.suppress(NetworkError):
            answer = await self._context.ask(peer_id, "good_checkpoint", {"tokens": tokens}, deadline_s=OFFER_S)
            return records.parse(_Offer, answer)
        return _Offer(tips=[])

    async def _on_request(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        offer = await self._own_offer(records.parse(_Request, header).tokens)
        return offer.model_dump(), b""

    async def _own_offer(self, tokens: int) -> _Offer:
        """A peer offers only what it can serve: fragments whose rounds it follows."""
        held = [] if self._averager.standby.is_dormant() else self._averager.held()
        newest = self._context.amendments.newest
        restored = newest.rollback_digests if newest is not None else []
        number = self._averager.changes().rollback_number
        kept = await asyncio.to_thread(kept_states, self._store)
        # Tokens continue after a rollback, so they do not tell which states it has discarded.
        suspect = {
            one.path
            for one in kept
            if one.tip.digest not in restored and (one.tip.tokens > tokens or one.rollback_number != number)
        }
        good = [one for one in kept if one.path not in suspect and one.fragment in held]
        tips = {one.fragment: one.tip for one in sorted(good, key=lambda one: one.tip.tokens)}
        return _Offer(tips=[tips.get(index) for index in range(self._context.run.fragments)])
