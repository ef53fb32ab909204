"""Draws a bounded sample from all parts of a sequence of unknown length, in one pass."""

import heapq
import random
from collections.abc import Callable, Iterable

GOLDEN_RATIO = (5**0.5 - 1) / 2
EVEN_ITEMS = 256


def spread_sample[T](items: Iterable[T], budget: int, size: Callable[[T], int] = lambda item: 1) -> list[T]:
    """The fewest items whose sizes reach `budget`, or all, in their order.

    Multiples of the golden ratio cover a sorted file more evenly than random numbers do. They get a new random
    offset every `EVEN_ITEMS` items, so that each item has the same chance, whatever pattern the items follow."""
    rng = random.Random(0)
    offset = 0.0
    chosen: list[tuple[float, int, T]] = []
    total = 0
    for index, item in enumerate(items):
        if index % EVEN_ITEMS == 0:
            offset = rng.random()
        heapq.heappush(chosen, ((offset + index * GOLDEN_RATIO) % 1, index, item))
        total += size(item)
        while total - size(chosen[0][2]) >= budget:
            total -= size(heapq.heappop(chosen)[2])
    return [item for _, _, item in sorted(chosen, key=lambda entry: entry[1])]
