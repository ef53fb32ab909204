"""Tells holders that have ended from those that are only silent, and decides how long to wait for the latter.

A process that ends closes its links, so its layers can be taken over at once. Silence may be a machine without power,
but also a full line or a weak signal, and a needless move costs a download.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass

MOVE_BYTES_PER_S = 50e6
"""A silent holder is awaited for about as long as a move from a local disk takes, so that a wrong guess either way
costs at most twice the time"""
SILENCE_FACTOR = 2.0
"""It is also awaited for this many times the longest silence from which it has returned"""
MAX_SILENCE_S = 120.0


@dataclass
class _Holder:
    fragments: Collection[int]
    silent_since_s: float | None = None
    longest_silence_s: float = 0.0


class Absences:
    """What one peer knows of holders that it no longer hears."""

    def __init__(self) -> None:
        self._holders: dict[str, _Holder] = {}
        self.awaited: set[int] = set()
        """The fragments of silent holders that may still return"""
        self.lost: set[int] = set()
        """The fragments of holders that have ended, and that no other peer has held since"""

    def on_ended(self, peer_id: str) -> None:
        if holder := self._holders.pop(peer_id, None):
            self.lost.update(holder.fragments)

    def poll(self, held: Mapping[str, Collection[int]], *, now_s: float, stage_bytes: int) -> None:
        """Update which holders are awaited and which fragments are lost. `held` has the fragments of each live peer,
        and `stage_bytes` is about what a move would load.

        A silence counts from the first poll that finds it, since this peer may have been asleep itself."""
        self.lost.difference_update(*held.values())
        self.awaited = set()
        for peer_id, fragments in held.items():
            holder = self._holders.setdefault(peer_id, _Holder(fragments))
            if holder.silent_since_s is not None:
                holder.longest_silence_s = max(holder.longest_silence_s, now_s - holder.silent_since_s)
            holder.fragments = fragments
            holder.silent_since_s = None
        for peer_id in self._holders.keys() - held.keys():
            holder = self._holders[peer_id]
            if holder.silent_since_s is None:
                holder.silent_since_s = now_s
            silence_s = now_s - holder.silent_since_s
            if silence_s >= MAX_SILENCE_S:
                del self._holders[peer_id]
            elif silence_s < max(stage_bytes / MOVE_BYTES_PER_S, SILENCE_FACTOR * holder.longest_silence_s):
                self.awaited.update(holder.fragments)
