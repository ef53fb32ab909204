"""Draws a bounded sample from all parts of a sequence of unknown length, in one pass."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterable
from typing import TypeVar

GOLDEN_RATIO = (5**0.5 - 1) / 2
T = TypeVar("T")


def spread_sample(items: Iterable[T], budget: int, size: Callable[[T], int] = lambda item: 1) -> list[T]:
    """The fewest items whose sizes reach `budget`, or all, in their order.

    Multiples of the golden ratio cover a sorted file more evenly than random numbers do. Unlike every n-th item, they
    do not fall into step with rows that alternate."""
    chosen: list[tuple[float, int, T]] = []
    total = 0
    for index, item in enumerate(items):
        heapq.heappush(chosen, (index * GOLDEN_RATIO % 1, index, item))
        total += size(item)
        while total - size(chosen[0][2]) >= budget:
            total -= size(heapq.heappop(chosen)[2])
    return [item for _, _, item in sorted(chosen, key=lambda entry: entry[1])]
