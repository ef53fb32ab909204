"""Remembers which microbatches are done, so that a repeated message cannot begin or count one again."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable

MAX_NUMBERS = 1024
"""of each origin: several times what it can have under way while a repeated message may still come"""
MAX_ORIGINS = 256


class FinishedMicrobatches:
    """Each origin has its own quota, so that none can evict the microbatches of another. If there
    are too many origins, the one that has been idle for longest is forgotten."""

    def __init__(self) -> None:
        self._numbers: OrderedDict[str, OrderedDict[int, None]] = OrderedDict()

    def __contains__(self, microbatch: tuple[str, int]) -> bool:
        """`microbatch`: (origin, number)."""
        origin, number = microbatch
        return number in self._numbers.get(origin, ())

    def __len__(self) -> int:
        return sum(map(len, self._numbers.values()))

    def add(self, origin: str, numbers: Iterable[int]) -> None:
        own = self._numbers.setdefault(origin, OrderedDict())
        self._numbers.move_to_end(origin)
        own.update(dict.fromkeys(numbers))
        while len(own) > MAX_NUMBERS:
            own.popitem(last=False)
        while len(self._numbers) > MAX_ORIGINS:
            self._numbers.popitem(last=False)
