"""Reducers that cannot reach each other, though both reach the opener.

Each would time out on the other's contribution in every round. Without parts of their own they need no link, and both
contribute. They get parts again after a while, which is twice as long each time.
"""

import itertools
from collections.abc import Mapping

UNLINKED_S, MAX_UNLINKED_S = 600.0, 6 * 3600.0


class UnlinkedReducers:
    """Remembers the reducers that could not reach each other, as one opener has seen them in the rounds of all
    fragments. Times are those of the event loop."""

    def __init__(self) -> None:
        self._pauses: dict[str, tuple[float, float]] = {}
        """For each peer, the seconds for which it gets no parts, and the time at which they end"""

    def note(self, missing: Mapping[str, set[str]], now: float) -> None:
        """Record which reducers have missed each other's contributions. `missing`: reducer -> members whose
        contributions it lacks. Two count as unlinked only if both say so, and a third has heard both: otherwise one may
        be lying or gone, or the deadline too short for all."""
        self._pauses = {peer_id: pause for peer_id, pause in self._pauses.items() if now < pause[1] + MAX_UNLINKED_S}
        for one, other in itertools.permutations(missing, 2):
            is_mutual = other in missing[one] and one in missing[other]
            if is_mutual and self.may_reduce(one, now) and any(not {one, other} & lacks for lacks in missing.values()):
                pause_s = min(2 * self._pauses[one][0], MAX_UNLINKED_S) if one in self._pauses else UNLINKED_S
                self._pauses[one] = pause_s, now + pause_s

    def may_reduce(self, peer_id: str, now: float) -> bool:
        return peer_id not in self._pauses or now >= self._pauses[peer_id][1]
