"""How the members of a round share the reducing, by the rates of their uplinks.

Each of K members uploads its contribution to the parts of the others, and the results of its own parts K - 1 times.
With a share f of the parts, that is 1 + (K - 2) f times the fragment.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

MAX_SHARE = 2.0
"""A member reduces at most this many times its equal share. That limits its traffic, and the harm that it can do"""
MIN_GAIN = 1.15
"""Equal shares are kept unless others shorten the round by this factor"""


def uploaded_fragments(share: float, num_members: int) -> float:
    return 1 + (num_members - 2) * share


def balanced(reducers: Sequence[str], rates: Mapping[str, float], *, num_members: int, most: int) -> list[str]:
    """The reducer of each part, such that the uploads end at about the same time and nobody gets over `most` parts.

    `reducers` is the assignment with equal shares. Few parts move, since each loses its error feedback."""
    assigned = list(reducers)
    counts = Counter(assigned)

    def duration(peer_id: str, more: int = 0) -> float:
        return uploaded_fragments((counts[peer_id] + more) / len(assigned), num_members) / rates[peer_id]

    before = max(map(duration, counts))
    while takers := [peer_id for peer_id, count in counts.items() if count < most]:
        giver = max(assigned, key=duration)
        taker = min(takers, key=lambda peer_id: duration(peer_id, more=1))
        if duration(taker, more=1) >= duration(giver):
            break
        assigned[assigned.index(giver)] = taker
        counts[giver] -= 1
        counts[taker] += 1
    return assigned if before >= MIN_GAIN * max(map(duration, assigned)) else list(reducers)


def seconds_per_byte(reducers: Sequence[str], rates: Mapping[str, float], members: Collection[str]) -> float:
    """The duration of the longest upload of the peers in `rates`, for each byte of the fragment."""
    durations = (
        uploaded_fragments(reducers.count(peer_id) / len(reducers), len(members)) / rate
        for peer_id, rate in rates.items()
    )
    return max(durations, default=0.0)
