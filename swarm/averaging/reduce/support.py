"""What a reducer reads from the inner products of the contributions to a part: the tokens that the size of each one
supports, and how well its direction agrees with the others. Commits carry both (commits/messages.py)."""

from __future__ import annotations

import math
import statistics
from collections.abc import Mapping

from swarm.averaging.reduce.robust import MIN_FOR_NORM, Products, usual_cosine
from swarm.averaging.state import agreement

CLAIM_TOLERANCE = 2.5
"""a claim counts in full up to this multiple of what the size of its contribution suggests"""
HARMLESS_RATIO = 1.5
"""up to this multiple of the median, a claim hardly changes the progress or the others' weights"""


def supported_tokens(
    products: Products, claimed: Mapping[str, int], warmth: Mapping[str, float], *, has_roster: bool = False
) -> dict[str, int]:
    """Peer id -> its claim, or the tokens that its norm suggests if the claim is far higher.

    A drift grows with the root of its tokens if it is all noise, and with the tokens if it is all signal. Each peer
    gets the more favorable of the two estimates, and a new one is allowed the short steps of its `warmth`. An
    optimizer also takes short steps after each start, so a harmless claim is doubted only if it could win a seat."""
    norms = _usable_norms(products)
    supported = dict(claimed)
    if len(norms) < MIN_FOR_NORM:
        return supported
    harmless = 0 if has_roster else HARMLESS_RATIO * statistics.median_low(claimed.values())
    for peer_id, norm in norms.items():
        ratios = {other: norm / warmth.get(peer_id, 1.0) / norms[other] for other in norms if other != peer_id}
        estimate = statistics.median_high(claimed[other] * max(ratio, ratio**2) for other, ratio in ratios.items())
        if claimed[peer_id] > max(harmless, CLAIM_TOLERANCE * estimate):
            supported[peer_id] = max(1, round(estimate))
    return supported


def cosines(products: Products, tokens: Mapping[str, int]) -> dict[str, float]:
    """Peer id -> the median cosine of its contribution with those of the faster peers. Empty if there are too few."""
    compared = {peer_id: tokens[peer_id] for peer_id in _usable_norms(products)}
    witnesses = agreement.witnesses(compared)
    found = {peer_id: usual_cosine(peer_id, witnesses, products) for peer_id in compared if witnesses}
    return {peer_id: cosine for peer_id, cosine in found.items() if math.isfinite(cosine)}


def _usable_norms(products: Products) -> dict[str, float]:
    return {peer_id: math.sqrt(row[peer_id]) for peer_id, row in products.items() if 0 < row[peer_id] < math.inf}
