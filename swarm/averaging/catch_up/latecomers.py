"""What a donor knows of the peers that are catching up (backlog.py is their side)."""

import asyncio
from collections.abc import Collection
from typing import Annotated

from pydantic import Field

from swarm.averaging.state.global_state import in_chunks
from swarm.config import MAX_FRAGMENTS
from swarm.network.wire.records import Digest, Strict

NOTICE_S = 3.0
"""The interval between a latecomer's notices"""
NOTICE_VALID_S = 10.0
SLOWEST_CHUNK_S = 15.0
"""A transfer advances if it moves the bytes of a chunk in this time, which is 17 kB/s"""
MAX_SILENCE_S = 120.0
"""The longest pause after a large answer"""
SERVED_ROUNDS = 4
"""Between two rounds, a lone peer serves this many times their results"""


class CatchUpNotice(Strict):
    fragments: Annotated[list[Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]], Field(max_length=MAX_FRAGMENTS)]
    """The fragments in which the sender is behind"""
    digests: Annotated[list[Digest | None], Field(max_length=MAX_FRAGMENTS)]
    """The digest of the state that it downloads of each"""


class Latecomers:
    """One for each peer, on the network's event loop."""

    def __init__(self) -> None:
        self._notices: dict[str, tuple[Collection[int], float]] = {}
        self._served_bytes = 0
        self._served_at_commit: dict[int, int] = {}
        self._advances_until = 0.0

    def on_notice(self, peer_id: str, fragments: Collection[int]) -> None:
        self._notices = {key: notice for key, notice in self._notices.items() if _now() < notice[1]}
        self._notices[peer_id] = fragments, _now() + NOTICE_VALID_S

    def on_served(self, num_bytes: int) -> None:
        """Record an answer with a chunk or a result."""
        self._served_bytes += num_bytes
        seconds = SLOWEST_CHUNK_S * in_chunks(num_bytes)
        self._advances_until = min(max(_now(), self._advances_until) + seconds, _now() + MAX_SILENCE_S)

    def restart_served_count(self, fragment: int) -> None:
        self._served_at_commit[fragment] = self._served_bytes

    def is_behind(self, peer_id: str, fragment: int) -> bool:
        fragments, valid_until = self._notices.get(peer_id, ((), 0.0))
        return fragment in fragments and _now() < valid_until

    def is_advancing(self) -> bool:
        return _now() < self._advances_until

    def being_served(self, fragment: int) -> list[str]:
        """The peers that are catching up in that fragment, provided that this one's transfers advance."""
        if not self.is_advancing():
            return []
        return [peer_id for peer_id in self._notices if self.is_behind(peer_id, fragment)]

    def is_outrun_by_lone_round(self, fragment: int, round_bytes: int) -> bool:
        """Whether a lone peer should delay its round for a latecomer. No line limits the rounds of a peer that is
        alone, so their results could outrun any transfer. Fewer rounds cost it nothing, since it has nobody to average
        with. `round_bytes`: the results of all fragments."""
        served = self._served_bytes - self._served_at_commit.get(fragment, 0)
        return served < SERVED_ROUNDS * round_bytes


def _now() -> float:
    return asyncio.get_running_loop().time()
