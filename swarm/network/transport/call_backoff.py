"""Lengthens the deadlines of calls on a link whose answers arrive too late, as TCP does (RFC 6298).

Callers choose deadlines for a usual line. Behind a queue of several seconds, every retry would miss them too. Only an
answer that does arrive counts as a miss, so a peer gains no time by ignoring requests.
"""

MAX_BACKOFF = 8
REMEMBERED_CALLS = 64


class CallBackoff:
    """The factors on the deadlines of one link, by method."""

    def __init__(self) -> None:
        self._factors: dict[str, int] = {}
        self._timed_out: dict[int, tuple[str, int]] = {}
        """The method of each call that has timed out and the factor that was too small, by the call's id"""

    def factor(self, method: str) -> int:
        return self._factors.get(method, 1)

    def on_timeout(self, call: int, method: str, factor: int) -> None:
        self._timed_out[call] = (method, factor)
        if len(self._timed_out) > REMEMBERED_CALLS:
            del self._timed_out[next(iter(self._timed_out))]

    def on_late_answer(self, call: int) -> None:
        """Record that some of the answer to a call has arrived after the call ended."""
        if call in self._timed_out:
            method, factor = self._timed_out.pop(call)
            self._factors[method] = max(self.factor(method), min(2 * factor, MAX_BACKOFF))

    def on_timely_answer(self, method: str) -> None:
        """Record an answer that needed no extra time."""
        self._factors.pop(method, None)
