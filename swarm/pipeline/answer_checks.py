"""Spot-checks the answers to microbatches by sending the same request to other peers.

A peer could claim to hold a stage and invent the gradients that it returns. So the peer that forwards a microbatch
occasionally sends it to a second holder as well. Both requests are ordinary ones: neither peer can know that it is
being checked, and each chooses the peers after it as always. The gradients of the second request are discarded.

Holders train independently between rounds, so their gradients for one microbatch are similar but not equal. If two
differ, a third holder decides. The one that is outvoted may have been misled by a peer after it. So it is asked again,
with another peer after it, before it is blamed. If no two agree, no peer is blamed.

Checks run in the background and never block training. If a peer refuses or is gone, the check ends without a result.
"""

import asyncio
import logging
import random
from collections.abc import Collection, Iterator, Sequence

import torch

from swarm.errors import BadMessage, NetworkError
from swarm.network.access.reputation import Reputation
from swarm.network.wire.background_tasks import TaskSet
from swarm.pipeline import microbatch_codec
from swarm.pipeline.downstream import PeerTransport
from swarm.pipeline.messages import Hop, MicrobatchAnswer, MicrobatchRequest, MicrobatchVerdict, Verdicts
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.origin import GIVE_UP_S
from swarm.pipeline.origin_tuning import CROWDED
from swarm.pipeline.routing import Router, StagePeer

USUAL_RATE = 0.03
"""The share of a peer's answers that is checked once the router trusts it; until then, all are checked"""
MOST = 0.05
"""A peer has others compute at most this much for its checks, as a share of what it computes itself"""
SAVINGS = 20.0
"""The most unused check requests that are saved for new or suspected peers"""
ALIKE, UNLIKE = 0.5, 0.25
"""Gradients with a cosine over the first agree, and with one below the second they do not. Those of holders that have
trained apart for a round have 0.91, and at least 0.85; an invented one has 0"""

Opinion = tuple[MicrobatchAnswer, bytes]
"""What a peer has answered, and the gradient"""

log = logging.getLogger(__name__)


class AnswerChecks:
    """Checks a sample of other stages' answers by computing them again. It runs on the network's event loop.

    `numbers` yields each number for this peer's own microbatches only once. The checks run among `tasks`."""

    def __init__(
        self,
        me: str,
        handler: MicrobatchHandler,
        transport: PeerTransport,
        router: Router,
        reputation: Reputation,
        *,
        numbers: Iterator[int],
        tasks: TaskSet,
        rng: random.Random,
    ) -> None:
        self._me = me
        self._handler = handler
        self._transport = transport
        self._router = router
        self._reputation = reputation
        self._numbers = numbers
        self._tasks = tasks
        self._rng = rng
        self._allowance = SAVINGS
        """The requests that may be sent for checks now"""
        self._under_check: set[str] = set()
        """The peers that are being checked, each with one answer at a time"""
        self._own: set[int] = set()
        """The numbers of the requests under way that this object has sent"""
        handler.downstream.subscribe(self._on_answer)

    def _on_answer(
        self, peer_id: str, request: MicrobatchRequest, body: bytes, answer: MicrobatchAnswer, gradient: bytes
    ) -> None:
        if not request.train or not gradient or (request.origin == self._me and request.number in self._own):
            return
        # a check costs all fragments from here on, so it is rarer where this peer does little of the whole
        done_here = request.start - self._handler.first
        share = min(1.0, done_here / (self._handler.shape.num_fragments - request.start))
        self._allowance = min(SAVINGS, self._allowance + MOST * share)
        is_known = self._router.is_trusted(peer_id)
        rate = self._reputation.check_rate(peer_id, USUAL_RATE * share) if is_known else 1.0
        if self._allowance >= 1 and peer_id not in self._under_check and self._rng.random() < rate:
            self._under_check.add(peer_id)
            self._tasks.spawn(self._check(request, body, (answer, gradient)))

    async def _check(self, request: MicrobatchRequest, body: bytes, first: Opinion) -> None:
        try:
            await self._compare(request, body, first)
        finally:
            self._under_check.discard(_peer_of(first))

    async def _compare(self, request: MicrobatchRequest, body: bytes, first: Opinion) -> None:
        async def cosine(one: Opinion, other: Opinion) -> float:
            return await asyncio.to_thread(self._cosine, request, one[1], other[1])

        second = await self._ask_another(request, body, [first])
        if second is None:
            return
        if await cosine(first, second) >= ALIKE:
            self._reputation.passed(_peer_of(first))
            return
        third = await self._ask_another(request, body, [first, second])
        if third is None:
            log.info(
                "%s and %s have different gradients for one microbatch, and there is no third peer to decide",
                _peer_of(first)[-6:],
                _peer_of(second)[-6:],
            )
            return
        if await cosine(first, third) >= ALIKE:
            self._reputation.passed(_peer_of(first))
            outvoted = second
        elif await cosine(second, third) >= ALIKE:
            outvoted = first
        else:
            log.info("three peers have different gradients for one microbatch")
            return
        again = await self._ask_again(request, body, outvoted) if len(outvoted[0].path) > 1 else outvoted
        if again is not None and await cosine(again, third) < UNLIKE:
            self._reputation.failed(_peer_of(outvoted), "gradients")

    def _cosine(self, request: MicrobatchRequest, *gradients: bytes) -> float:
        """The median over the tokens. A few of them can make up most of a gradient, and differ between honest peers."""
        hidden = self._handler.shape.hidden
        try:
            one, other = (microbatch_codec.decode_gradient(gradient, request, hidden=hidden) for gradient in gradients)
        except BadMessage:  # values that are not finite agree with no others
            return 0.0
        has_gradient = one.any(dim=-1) | other.any(dim=-1)  # padding has none, and may fill most of a row
        cosines = torch.cosine_similarity(one, other, dim=-1, eps=1e-30)[has_gradient]
        return float(cosines.median()) if len(cosines) else 1.0

    # -- requests ---------------------------------------------------------------------------------------------------

    async def _ask_another(
        self, request: MicrobatchRequest, body: bytes, opinions: Sequence[Opinion]
    ) -> Opinion | None:
        """The answer of a holder that has not been asked yet; None if none is free or it does not answer."""
        free = self._free(request, request.start, {_peer_of(opinion) for opinion in opinions})
        # not the fastest: a peer could pose as that one and then judge all the others
        return await self._ask(self._rng.choice(free), request, body, known=[]) if free else None

    async def _ask_again(self, request: MicrobatchRequest, body: bytes, opinion: Opinion) -> Opinion | None:
        """The answer of the same peer, with another one after it where there is one."""
        own, *later = opinion[0].path
        after = self._free(request, own.end, {hop.peer_id for hop in opinion[0].path})
        if after:
            following = self._rng.choice(after)
            later = [Hop(peer_id=following.peer_id, start=own.end, end=following.end)]
        return await self._ask(StagePeer(own.peer_id, own.start, own.end), request, body, known=[own, *later])

    def _free(self, request: MicrobatchRequest, fragment: int, excluded: Collection[str]) -> list[StagePeer]:
        """The other holders of a fragment that have time for one more microbatch."""
        return [
            holder
            for holder in self._handler.holders()
            if holder.first <= fragment < holder.end
            and holder.peer_id not in {self._me, *excluded}
            and request.may_reach(holder.peer_id)
            and not holder.leaving
            and not self._router.is_banned(holder.peer_id)
            and self._router.estimate_of(holder.peer_id).queue <= CROWDED
        ]

    async def _ask(
        self, peer: StagePeer, request: MicrobatchRequest, body: bytes, *, known: list[Hop]
    ) -> Opinion | None:
        number = next(self._numbers)
        changes = {"origin": self._me, "number": number, "known": known, "again": False, "step": 0}
        asked = request.model_copy(update=changes)
        path: list[Hop] = []
        self._own.add(number)
        self._allowance -= 1
        try:
            answer, gradient = await self._handler.downstream.call_peer(peer, asked, body, path)
            return (answer, gradient) if gradient else None
        except NetworkError as error:
            log.info("no check by %s: %s", peer.peer_id[-6:], error)
            return None
        finally:
            self._own.discard(number)
            await self._give_up(number, path)

    async def _give_up(self, number: int, path: Sequence[Hop]) -> None:
        """Notify all peers on the path that their gradients do not count."""
        verdicts = [MicrobatchVerdict(number=number, start=hop.start, end=hop.end) for hop in path]
        await self._handler.apply_verdicts(self._me, verdicts, count=False)  # the path may have come back here
        message = Verdicts(verdicts=verdicts, count=False).model_dump()
        await asyncio.gather(
            *(
                self._transport.call(peer_id, "verdicts", message, deadline_s=GIVE_UP_S)
                for peer_id in {hop.peer_id for hop in path} - {self._me}
            ),
            return_exceptions=True,
        )


def _peer_of(opinion: Opinion) -> str:
    return opinion[0].path[0].peer_id
