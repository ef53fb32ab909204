"""Ranks the two sides of a split by their whole models, so that all fragments continue from the same one.

Sides of similar speed alternately lead in different fragments. The rank is computed from statuses, so it is only for
invited peers, and for large fragments, whose rounds are much rarer than heartbeats.
"""

from collections.abc import Set
from typing import Protocol

from swarm.averaging.commits.fork_choice import ForkView
from swarm.averaging.context import RoundContext
from swarm.network.wire.records import Tip


class OwnModel(Protocol):
    def tips(self) -> list[Tip | None]:
        """Return the tips of all fragments, as in this peer's status."""


class ModelRank:
    """Ranks the histories of one fragment by the tokens of the whole model."""

    def __init__(self, context: RoundContext, own: OwnModel) -> None:
        self._context = context
        self._own = own
        self._lost: tuple[str, Set[str]] = "", frozenset()
        """This peer's digest and the other side. The verdict must hold while the fragments switch one by one"""

    def is_outranked(self, view: ForkView) -> bool | None:
        """Whether the other side has the model with the most tokens. None if only the fragment can decide."""
        context = self._context
        sides = view.sides
        if not context.run.is_private or context.run.averaging.method.is_exact or not sides.there:
            return None
        models = {peer_id: status.tips for peer_id, status in context.directory.alive().items()}
        models[context.keypair.peer_id] = self._own.tips()
        ranks = {}
        for peer_id in sides.here | sides.there:
            tokens = [tip.tokens for tip in models.get(peer_id, ()) if tip is not None]
            if len(tokens) < context.run.fragments:
                return None
            ranks[sum(tokens), peer_id] = peer_id in sides.there
        if ranks[max(ranks)]:
            self._lost = view.own.digest, sides.there
        return self._lost[0] == view.own.digest and not self._lost[1].isdisjoint(sides.there)
