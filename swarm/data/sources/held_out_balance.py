"""Corrects the held-out share of a small text, in which a few documents can make it far too large or too small."""

from __future__ import annotations

from collections.abc import Mapping

TOLERANCE = 1.4
"""A held-out share that is within this factor of the intended one needs no correction."""
FEWEST_DOCUMENTS = 10
"""Fewer documents do not represent a text, which may have several languages."""
SHORT_DOCUMENT_BYTES = 256
"""A piece of a shorter document measures little, so it stays whole if the share allows it."""


def hash_rank(key: bytes) -> int:
    """From 0 to 9,999. Documents with the lowest ranks are held out."""
    return int.from_bytes(key, "big") % 10_000


def held_out_percents(sizes: Mapping[bytes, int], *, largest_whole: int, percent: float) -> dict[bytes, float]:
    """How much of each document is held out, by the hash of its text. `sizes`: the bytes of each distinct document.

    Large documents give their share. Of the others, only those with the lowest hashes give anything, so that most are
    trained on up to their end, and peers with similar files hold out similar documents."""
    share = percent / 100
    portion = max(share * sum(sizes.values()) / FEWEST_DOCUMENTS, SHORT_DOCUMENT_BYTES)
    small = [key for key, size in sizes.items() if size <= min(largest_whole, portion / share)]
    percents = dict.fromkeys(sizes, percent) | dict.fromkeys(small, 0.0)
    wanted = share * sum(sizes[key] for key in small)
    by_hash = {key: sizes[key] for key in small if hash_rank(key) < 100 * percent}
    if (
        wanted / TOLERANCE <= sum(by_hash.values()) <= wanted * TOLERANCE
        and max(by_hash.values(), default=0) <= portion
    ):
        return percents | dict.fromkeys(by_hash, 100.0)
    held = 0.0
    for key in sorted(small, key=lambda key: (hash_rank(key), key)):
        taken = min(sizes[key], portion)
        if held + taken > wanted * TOLERANCE:
            if held < wanted / TOLERANCE:
                percents[key] = 100 * (wanted - held) / sizes[key]
            break
        percents[key] = 100 * taken / sizes[key]
        held += taken
        if held >= wanted:
            break
    return percents
