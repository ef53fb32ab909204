"""Chooses the peers from which a state is taken, by what this peer knows of them.

The peer with most tokens is asked for its newest tip, because the one in its status may be replaced by now.
"""

import asyncio
import statistics
from collections import Counter

from swarm.averaging.catch_up.download import Offer, StateShape, ask_offer
from swarm.averaging.catch_up.tips import ATTEST_S, MAX_TIP_QUERIES, TIP_RETRY_S, AttestedTip, choose_tip
from swarm.averaging.commits.holdings import Holdings
from swarm.averaging.context import RoundContext
from swarm.averaging.state.global_state import GlobalState
from swarm.errors import NetworkError, StateError
from swarm.events import Warning
from swarm.network.wire.records import Tip


class Sources:
    def __init__(self, context: RoundContext, holdings: Holdings) -> None:
        self._context = context
        self._holdings = holdings
        self.has_strangers = not context.run.is_private
        """False if all peers were invited, and are therefore believed"""
        self.attested_by_one = False
        """Whether a state was taken that only one peer attests, because there was no other to ask"""
        self.failed: Counter[str] = Counter()
        """How often each peer has failed as a source since the last complete download"""
        self._listens_until: float | None = None
        """When strangers may be believed, or None if there was no need yet"""

    def lacks_trusted_holder(self, state: GlobalState) -> bool:
        """Whether others have trained the fragment, but all peers that could tell this newcomer so are gone."""
        trusted = set(self._context.trusted)
        if state.tokens or not self.has_strangers or not trusted or trusted & self._context.directory.alive().keys():
            return False
        tips = self.tips(state.fragment)
        return any(tip.tokens for tip in tips.values()) and self._depends_on_strangers(state.fragment, tips)

    def tips(self, index: int) -> dict[str, Tip]:
        """Peer -> tip of those that hold the fragment, and of those with a spare copy that is newer than all of them:
        its earlier holders have died."""
        statuses = self._context.directory.alive()
        held = {peer_id: tip for peer_id, status in statuses.items() if (tip := status.tip(index)) is not None}
        newest = max((tip.tokens for tip in held.values()), default=-1)
        spares = {peer_id: tip for peer_id, status in statuses.items() if (tip := status.spare(index)) is not None}
        return held | {peer_id: tip for peer_id, tip in spares.items() if tip.tokens > newest}

    def usual_tips(self, index: int) -> dict[str, Tip]:
        """The tips to choose from: those of peers in this one's join command, and of peers that have contributed to
        what it has held. A newcomer that knows no holder takes a tip that half of them have reached: the largest claim
        may be false. With a history of its own, or if it began the run, this peer believes no strangers."""
        tips = self.tips(index)
        if not self.has_strangers:
            return tips
        if not self._depends_on_strangers(index, tips):
            return self.known_tips(tips)
        alive = self._context.directory.alive()
        trusted = [alive[peer_id] for peer_id in self._context.trusted if peer_id in alive]
        if self._context.trusted and not any(one.tips or one.spares or one.role == "rendezvous" for one in trusted):
            return {}  # they are gone, or join at this moment as well: only strangers are left
        middle = statistics.median_high(tip.tokens for tip in tips.values())
        return {peer_id: tip for peer_id, tip in tips.items() if tip.tokens <= middle}

    def known_tips(self, tips: dict[str, Tip]) -> dict[str, Tip]:
        appliers = self._holdings.appliers()
        # A peer that has moved lacks the fragments that name its earlier colleagues.
        known = {*self._context.trusted, *self._context.colleagues}
        return {
            peer_id: tip
            for peer_id, tip in tips.items()
            if peer_id in known or any(peer_id in applier.known for applier in appliers)
        }

    def believed_tips(self, index: int) -> dict[str, Tip]:
        """The tips that may replace a damaged state. Their peers may be known from other fragments only."""
        tips = self.tips(index)
        return self.known_tips(tips) if self.has_strangers else tips

    def has_only_unknown_holders(self, index: int) -> bool:
        """Whether others have the fragment, but this peer would take it from none of them."""
        return self.has_strangers and bool(self.tips(index)) and not self.usual_tips(index)

    def _depends_on_strangers(self, index: int, tips: dict[str, Tip]) -> bool:
        """Whether only peers that this one does not know hold the fragment, and it has no history to hold them
        against."""
        has_history = any(
            applier.fragment == index and applier.ledger.state.version for applier in self._holdings.appliers()
        )
        began_run = self._context.keypair.peer_id in self._context.trusted
        return bool(tips) and not (has_history or began_run or self.known_tips(tips))

    async def listen(self, index: int) -> None:
        """Wait for more statuses if the fragment would come from strangers. Before this peer depends on strangers, it
        waits for more statuses, since the first one may be false."""
        clock = asyncio.get_running_loop().time
        if self._listens_until is None:
            self._listens_until = clock() + ATTEST_S
        while (
            self.has_strangers and clock() < self._listens_until and self._depends_on_strangers(index, self.tips(index))
        ):
            await asyncio.sleep(TIP_RETRY_S)

    async def choose(self, shape: StateShape, source_wanted: str | None) -> tuple[Offer, AttestedTip]:
        """The newest tip of one peer, attested by a second one if there is one, and the peers that know it, that peer
        first. Of peers with the same tip, the one that has failed least is asked. Raises StateError."""
        index = shape.fragment
        endpoint = self._context.endpoint
        problem = ""
        offers: dict[str, Offer] = {}

        async def ask_best_holder() -> dict[str, Tip | None]:
            nonlocal problem
            tips = self.tips(index)
            if not tips:
                raise StateError(
                    f"no peer holds fragment {index}, or a spare copy of it",
                    do="wait for another peer to come back",
                )
            usual = {source_wanted: tips[source_wanted]} if source_wanted in tips else self.usual_tips(index)
            if not usual:
                raise StateError(
                    f"fragment {index}: only unknown peers hold it, and their history differs from this peer's",
                    do="to adopt theirs, join again: --initial-peers and the address of one of them",
                )
            source = min(usual, key=lambda peer: (-usual[peer].tokens, usual[peer].digest, self.failed[peer]))
            try:
                offer = await ask_offer(endpoint, source, shape)
            except NetworkError as error:
                self.failed[source] += 1
                problem = str(error)
                return {}
            offers[offer.manifest.digest] = offer
            if not any(status.tip(index) for status in self._context.directory.alive().values()):
                # An older copy could get that version only from the source, so a wait for its word would prove nothing.
                tips = {peer_id: tip for peer_id, tip in tips.items() if tip.tokens >= tips[source].tokens}
            return {peer_id: offer.manifest.tip if peer_id == source else None for peer_id in tips}

        found = await choose_tip(endpoint, ask_best_holder, fragment=index, keep=True)
        if found is None:
            raise StateError(f"fragment {index}: no peer answers with its newest version", why=problem)
        if found.num_holders == 1:
            self.attested_by_one = True
        return offers[found.tip.digest], found

    async def choose_for_copy(self, shape: StateShape) -> tuple[Offer, AttestedTip]:
        """Choose a state as `choose` does, for a fragment that this peer does not hold. In a pipeline, its holders may
        stay strangers, since they are in no round with this peer. Others trust this peer's copy, so all holders must
        confirm it."""
        if not self.has_only_unknown_holders(shape.fragment):
            return await self.choose(shape, None)
        tips = self.tips(shape.fragment)
        offer, attested = await self.choose(shape, min(tips, key=lambda peer_id: tips[peer_id].tokens))
        if len(attested.peers) < attested.num_holders:
            raise StateError(f"fragment {shape.fragment}: only unknown peers hold it, and they disagree")
        return offer, attested

    def donors(self, index: int, attested: AttestedTip) -> list[str]:
        """The peers that know the tip, and those that may be about to reach it."""
        tips = self.usual_tips(index)
        near = [peer_id for peer_id, tip in tips.items() if 0 < attested.tip.version - tip.version <= 2]
        return list(dict.fromkeys([*attested.peers, *near]))[: 1 + MAX_TIP_QUERIES]

    def on_downloaded(self, index: int, attested: AttestedTip) -> None:
        """Finish a download, and warn if only one peer knows its version. The user is warned only now, since anybody
        can claim a version that this peer then refuses."""
        self.failed.clear()
        if len(attested.peers) == 1 and attested.num_holders > 1:
            text = f"fragment {index}: only one peer knows version {attested.tip.version}"
            self._context.emit(Warning(f"{text}; it is used, since no peer has more tokens"))
