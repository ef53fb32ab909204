"""Corrects the held-out share of a small text, in which a few documents can make it far too large or too small."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from enum import Enum, auto
from itertools import accumulate

TOLERANCE = 1.4
"""A held-out share that is within this factor of the intended one needs no correction."""
FEWEST_DOCUMENTS = 10
"""Fewer whole documents do not represent a text, which may have several languages."""
SHORTEST_PIECE_BYTES = 16
"""A shorter piece measures little, so its document stays whole if the share allows it."""


class Side(Enum):
    TRAIN = auto()
    HELD_OUT = auto()
    BOTH = auto()
    """The intended share of the document is held out."""


def hash_rank(key: bytes) -> int:
    """From 0 to 9,999. Documents with the lowest ranks are held out."""
    return int.from_bytes(key, "big") % 10_000


def balanced_sides(sizes: Mapping[bytes, int], *, largest_whole: int, percent: float) -> dict[bytes, Side]:
    """The side of each document, by the hash of its text.

    `sizes`: the bytes of each distinct document. Those above `largest_whole` are always split. Whole documents are
    chosen in the order of their hashes, so that peers with similar files hold out similar documents."""
    share = percent / 100
    total = sum(sizes.values())
    wanted = share * total

    ranked = sorted(sizes, key=lambda key: (hash_rank(key), key))
    representative = wanted / FEWEST_DOCUMENTS
    for largest in (max(representative, SHORTEST_PIECE_BYTES / share), representative):
        whole = [key for key in ranked if sizes[key] <= min(largest, largest_whole)]
        held = [0, *accumulate(sizes[key] for key in whole)]
        in_pieces = share * (total - held[-1])
        by_hash = bisect_left(whole, 100 * percent, key=hash_rank)
        enough = bisect_left(held, share * held[-1])
        for count in (by_hash, enough, max(0, enough - 1)):
            if wanted / TOLERANCE <= in_pieces + held[count] <= wanted * TOLERANCE:
                sides = dict.fromkeys(sizes, Side.BOTH) | dict.fromkeys(whole, Side.TRAIN)
                return sides | dict.fromkeys(whole[:count], Side.HELD_OUT)
    raise AssertionError("with the second limit, one document is less than the tolerance")
