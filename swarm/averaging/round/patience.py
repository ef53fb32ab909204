"""Limits how long an opener can keep a peer in its rounds, since rounds that never end would block all others.

An opener has a time budget for each version, including retries. After that its proposals are refused, with exponential
backoff, until one of its commits is applied.
"""

from __future__ import annotations

PAUSE_S, MAX_PAUSE_S = 30.0, 1800.0
"""backoff for an opener that has used up its budget; it doubles each time"""


class OpenerPatience:
    """Of one fragment at one peer. Times are those of the event loop."""

    def __init__(self) -> None:
        self._spent: dict[str, tuple[int, float]] = {}
        """opener -> (version, seconds that this peer has been in its proposals of that version)"""
        self._pauses: dict[str, tuple[int, float]] = {}
        """opener -> (number of timeouts, end of the backoff)"""

    def left(self, opener: str, *, version: int, after_s: float) -> None:
        """Add `after_s` to the time spent in this opener's rounds."""
        earlier, spent_s = self._spent.get(opener, (0, 0.0))
        self._spent[opener] = version, after_s + (spent_s if earlier == version else 0.0)

    def pause(self, opener: str, now: float) -> None:
        """Start the backoff for an opener that has timed out."""
        times, until = self._pauses.get(opener, (0, 0.0))
        if now >= until:
            self._pauses = {p: pause for p, pause in self._pauses.items() if now - pause[1] < MAX_PAUSE_S}
            self._pauses[opener] = times + 1, now + min(PAUSE_S * 2**times, MAX_PAUSE_S)

    def refuses(self, opener: str, *, version: int, limit_s: float, now: float) -> bool:
        """Whether the opener must wait. `limit_s`: the time that it has for a version."""
        earlier, spent_s = self._spent.get(opener, (0, 0.0))
        if earlier == version and spent_s > limit_s:
            self.pause(opener, now)
            del self._spent[opener]  # after the pause it has as much time again
        return now < self._pauses.get(opener, (0, 0.0))[1]

    def on_commit(self, opener: str, *, version: int) -> None:
        """A commit of this opener was applied."""
        self._pauses.pop(opener, None)
        self._spent = {peer_id: spent for peer_id, spent in self._spent.items() if spent[0] > version}
