"""The peers that have trained together with this one.

After a long split a peer follows only a side on which it knows somebody (long_forks.py). Its checkpoint can be hours
old, or the run's start, so the list is kept apart from it and saved as soon as it grows.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping

from swarm.averaging.decisions import standing
from swarm.config import RunConfig

MAX_COLLEAGUES = 256


class Colleagues:
    def __init__(self) -> None:
        self._peers: dict[str, None] = {}
        """The most recent contributor last"""
        self.has_grown = asyncio.Event()
        """This event is set when a peer is added, and cleared by the task that saves the list."""

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def add(self, peers: Iterable[str]) -> None:
        added = dict.fromkeys(peers)
        is_new = not added.keys() <= self._peers.keys()
        self._peers = dict.fromkeys([*(p for p in self._peers if p not in added), *added][-MAX_COLLEAGUES:])
        if is_new:
            self.has_grown.set()

    def add_contributors(self, run: RunConfig, tokens: Mapping[str, int]) -> None:
        """Add those peers whose `tokens` are substantial."""
        self.add(sorted(standing.substantial(run, tokens)))
