"""Notices when the tensors of a state change in memory, as they do by a flipped bit.

A digest is computed once, and the next outer step would turn the damage into a state with a valid digest of its own.
A state in files is checked while it is read (state_source.py).
"""

from __future__ import annotations

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_source import checksum

KEPT_CHECKSUMS = 4
"""for the newest state, the one before it, and competing commits"""


class MemoryCheck:
    def __init__(self) -> None:
        self._checksums: dict[str, list[int]] = {}

    def record(self, state: GlobalState) -> None:
        """Call it when the digest of `state` has just been computed."""
        self._checksums.pop(state.digest, None)
        self._checksums[state.digest] = _checksum(state)
        if len(self._checksums) > KEPT_CHECKSUMS:
            del self._checksums[next(iter(self._checksums))]

    def has_changed(self, state: GlobalState) -> bool:
        if state.source is not None:
            return state.source.has_changed
        recorded = self._checksums.get(state.digest)
        return recorded is not None and recorded != _checksum(state)


def _checksum(state: GlobalState) -> list[int]:
    return [] if state.source else [checksum(vector[:]) for vector in state.vectors]
