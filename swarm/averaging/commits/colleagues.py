"""The peers that have trained together with this one.

After a long split a peer follows only a side on which it knows somebody (long_forks.py). Its checkpoint can be hours
old, or the run's start, so the list is kept apart from it and saved as soon as it grows.

During its first rounds, the starter of a run also saves the peers that have been there from the start. They count only
if it is interrupted in these rounds, because it then has no other way to recognize those that have continued the run.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

from swarm.averaging.state import standing
from swarm.averaging.state.contributor_history import PRESENT_VERSIONS
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig

MAX_COLLEAGUES = 256


class Colleagues:
    def __init__(self) -> None:
        self._peers: dict[str, None] = {}
        """the most recent contributor last"""
        self._expected: dict[str, None] = {}
        self.on_new: Callable[[], None] = lambda: None

    def __iter__(self) -> Iterator[str]:
        return iter(self._peers)

    def to_save(self) -> list[str]:
        """The colleagues of the next process."""
        return list(self._expected | self._peers)

    def add(self, peers: Iterable[str]) -> None:
        added = dict.fromkeys(peers)
        is_new = not added.keys() <= self._peers.keys()
        self._peers = dict.fromkeys([*(p for p in self._peers if p not in added), *added][-MAX_COLLEAGUES:])
        if is_new:
            self.on_new()

    def expect(self, peers: Iterable[str]) -> None:
        """Note peers that are present before the run's first round."""
        expected = dict.fromkeys([*self._expected, *peers])
        if not self._peers and len(self._expected) < len(expected) <= MAX_COLLEAGUES:
            self._expected = expected
            self.on_new()

    def on_commit(self, run: RunConfig, state: GlobalState) -> None:
        """`state` is the result of the commit."""
        if self._expected and state.version > PRESENT_VERSIONS:
            self._expected = {}
            self.on_new()
        self.add(sorted(standing.substantial(run, {one.peer_id: one.tokens for one in state.contributor_history})))
