"""Follows over the rounds how well each contributor's updates agree with the others', and flags those that do not.

Peers that read the same text move in similar directions. Their cosine is small, and one round says little, so the state
keeps a moving average of each peer's cosine and of the one that its speed would let one expect. Noise from a failing
GPU, a damaged text and a repeated batch all bring the cosine to zero or below.

A flag leads to warnings (commits/work_report.py), and the peer's tokens are listed as unconfirmed while it lasts. It
changes no seat, vote or progress, since the thresholds were fitted on small models. All values are integers, so that
all peers get the same digest.
"""

import math
import statistics
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import Annotated

from pydantic import Field

from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.network.wire.records import PeerIdText, Strict, TokenCount

COSINE_UNIT = 10_000
"""This value stands for a cosine of 1"""
MIN_WITNESSES = 4
"""With fewer witnesses, one faulty contribution decides the medians"""
RATE = 0.25
"""The weight of the newest round in the moving averages"""
FLAGGED_BELOW = 0.25
CLEARED_ABOVE = 0.5
"""This limit and the previous one are shares of the expected cosine"""
MAX_SPEED_RATIO = 5
"""The largest ratio of speeds between a peer that is judged and the witnesses. The few steps of a slower peer are
mostly noise, and a faster one leads the model, so that the others correct it"""
LEAST_EXPECTED = 150
"""Below this cosine, the others agree too little to judge anybody"""
MAX_FOLLOWED = 64
MAX_UNCONFIRMED = 24
KEY_CHARS = 10
"""The characters that are kept of a peer id. Whole ids would not fit into the header of a state's file"""

Cosine = Annotated[int, Field(ge=-COSINE_UNIT, le=COSINE_UNIT)]
_Key = Annotated[str, Field(max_length=KEY_CHARS)]
_Averages = Annotated[list[Cosine], Field(min_length=2, max_length=2)]


class UpdateAgreement(Strict):
    averages: Annotated[dict[_Key, _Averages], Field(max_length=MAX_FOLLOWED)] = {}
    """Each peer's cosine and the expected one, by the end of its id"""
    flagged: Annotated[list[PeerIdText], Field(max_length=MAX_UNCONFIRMED)] = []
    unconfirmed: Annotated[dict[PeerIdText, TokenCount], Field(max_length=MAX_UNCONFIRMED)] = {}
    """The part of each peer's credit that it earned while it was flagged"""


NO_AGREEMENT = UpdateAgreement()


def witnesses(tokens: Mapping[str, int]) -> list[str]:
    """The faster contributors, with which all are compared. Empty if there are too few contributors."""
    if len(tokens) < MIN_WITNESSES:
        return []
    least = sorted(tokens.values())[-MIN_WITNESSES]
    return [peer_id for peer_id, count in tokens.items() if 2 * count >= least]


def flagged_in_most(lists: Sequence[Collection[str]]) -> list[str]:
    """The peers on more than half of these lists. A fault of a machine shows in most fragments, and chance does not."""
    counts = Counter(peer_id for peers in lists for peer_id in set(peers))
    return sorted(peer_id for peer_id, count in counts.items() if 2 * count > len(lists))


def after_commit(
    before: UpdateAgreement,
    cosines: Mapping[str, int],
    tokens: Mapping[str, int],
    credited: Mapping[str, int],
    history: ContributorHistory,
) -> UpdateAgreement:
    """The agreement of the contributors after a commit. `cosines`, `tokens`: of the commit's contributors, as its
    reducers found them; `credited`: the credit that the commit gives; `history`: of the state that it makes."""
    averages = dict(before.averages)
    flagged = set(before.flagged)
    for peer_id, expected in _expected_cosines(cosines, tokens).items():
        found, usual = averages.get(_key(peer_id), (0, 0))
        found += round(RATE * (cosines[peer_id] - found))
        usual += round(RATE * (expected - usual))
        averages[_key(peer_id)] = [found, usual]
        if found > CLEARED_ABOVE * abs(usual):
            flagged.discard(peer_id)
        elif usual > LEAST_EXPECTED and found < FLAGGED_BELOW * usual:
            flagged.add(peer_id)
    recent = [entry.peer_id for entry in sorted(history, key=lambda entry: -entry.version)]
    followed = [peer_id for peer_id in recent if _key(peer_id) in averages][:MAX_FOLLOWED]
    flagged.intersection_update(followed)
    unconfirmed = Counter(before.unconfirmed) + Counter({peer_id: credited.get(peer_id, 0) for peer_id in flagged})
    largest = sorted(unconfirmed, key=lambda peer_id: (-unconfirmed[peer_id], peer_id))[:MAX_UNCONFIRMED]
    return UpdateAgreement(
        averages={_key(peer_id): averages[_key(peer_id)] for peer_id in followed},
        flagged=sorted(flagged)[:MAX_UNCONFIRMED],
        unconfirmed={peer_id: unconfirmed[peer_id] for peer_id in largest},
    )


def _expected_cosines(cosines: Mapping[str, int], tokens: Mapping[str, int]) -> dict[str, float]:
    """Return the expected cosines of the peers that can be judged. The cosine of a slower peer falls with the root of
    its tokens."""
    faster = witnesses({peer_id: tokens[peer_id] for peer_id in cosines})
    if not faster:
        return {}
    usual_tokens = statistics.median(tokens[peer_id] for peer_id in faster)
    usual_cosine = statistics.median(cosines[peer_id] for peer_id in faster)
    speeds = {peer_id: tokens[peer_id] / usual_tokens for peer_id in cosines}
    judged = [peer_id for peer_id, speed in speeds.items() if 1 / MAX_SPEED_RATIO <= speed <= MAX_SPEED_RATIO]
    return {peer_id: usual_cosine * math.sqrt(min(1.0, speeds[peer_id])) for peer_id in judged}


def _key(peer_id: str) -> str:
    return peer_id[-KEY_CHARS:]
