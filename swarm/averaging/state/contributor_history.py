"""Which peers have recently contributed to a fragment, and how much. This list is part of the fragment's state.

Two decisions of a round depend on who took part in earlier ones, and all peers must decide alike, even one that has
just downloaded the newest version (I1). So the list is part of the state and of its digest, follows from the commits
alone, and has a limited length.

- The inner optimizer of a new peer has no moments yet, so its first contributions are noisier than their tokens
  suggest. Their weight grows with what the peer has contributed (`warmth`).
- Outer momentum is the direction in which a certain group of peers has moved. If most of them are replaced at once, it
  says little about the direction of the new group, and starts again from zero (`is_membership_shock`). Such restarts
  widen the range of good outer steps: https://arxiv.org/abs/2605.28585. A peer that misses a round or two has not left.
"""

import json
import math
import statistics
from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any

from pydantic import Field

from swarm.averaging.state import policy
from swarm.config import RunConfig
from swarm.errors import BadMessage
from swarm.network.wire import records
from swarm.network.wire.records import MAX_TOKENS, PeerIdText, Strict

PRESENT_VERSIONS = 3
"""A peer that is in none of the last 3 commits has left"""
KEPT_VERSIONS = 16
"""A peer that is in none of the last 16 commits is forgotten, and counts as new if it comes back"""
MAX_ENTRIES = 128
"""The most recent ones are kept: twice as many as one commit can have"""
LEAST_WARMTH = 0.1
"""The smallest weight of a new peer's tokens"""


@dataclass(frozen=True)
class HistoryEntry:
    peer_id: str
    version: int
    """The version made by the newest commit that the peer contributed to"""
    tokens: int
    """The tokens of that contribution"""
    trained: int
    """The tokens of all its contributions since it joined"""


ContributorHistory = tuple[HistoryEntry, ...]
"""The entries are sorted by peer id"""


class _EntryMessage(Strict):
    """An entry as peers send it."""

    peer_id: PeerIdText
    version: Annotated[int, Field(ge=1, le=2**40)]
    tokens: Annotated[int, Field(ge=1, le=2**40)]
    trained: Annotated[int, Field(ge=1, le=MAX_TOKENS)]


def updated_history(history: ContributorHistory, version: int, contributions: Mapping[str, int]) -> ContributorHistory:
    """The history after the commit that makes `version`. `contributions`: peer id -> tokens, only peers that have
    some. Without any, no entry ages: commits in which nothing counts must not end the votes of contributors."""
    if not contributions:
        return tuple(replace(entry, version=entry.version + 1) for entry in history)
    entries = {entry.peer_id: entry for entry in history if entry.version > version - KEPT_VERSIONS}
    for peer_id, tokens in contributions.items():
        known = entries.get(peer_id)
        trained = min(MAX_TOKENS, tokens + (known.trained if known is not None else 0))
        entries[peer_id] = HistoryEntry(peer_id, version, tokens, trained)
    newest = sorted(entries.values(), key=lambda entry: (-entry.version, entry.peer_id))[:MAX_ENTRIES]
    return tuple(sorted(newest, key=lambda entry: entry.peer_id))


def with_votes_of(before: ContributorHistory, after: ContributorHistory) -> ContributorHistory:
    """A copy of `after`, the history that follows `before`, changed so that its commit neither ages nor reduces any
    vote."""
    earlier = {entry.peer_id: entry for entry in before}
    return tuple(
        replace(entry, version=max(entry.version, old.version + 1), tokens=max(entry.tokens, old.tokens))
        if (old := earlier.get(entry.peer_id))
        else entry
        for entry in after
    )


def recent_contributors(history: ContributorHistory, version: int) -> dict[str, int]:
    """The peers that take part at this version, with the tokens of their last contributions."""
    return {entry.peer_id: entry.tokens for entry in history if entry.version > version - PRESENT_VERSIONS}


def is_membership_shock(before: ContributorHistory, now: ContributorHistory, *, version: int, limit: float) -> bool:
    """Whether, with the commit that makes `version`, new peers have more than `limit` of the weight, or peers that had
    more than `limit` of it have left. `now`: the history with that commit.

    Shares are capped as in the average, so that no peer can cause a shock by claiming tokens. There is none while more
    peers contribute than one commit has places for, since a peer without a place has not left.
    """
    old = recent_contributors(before, version - 1)
    new = recent_contributors(now, version)
    if not old or len(now) > policy.MAX_MEMBERS:
        return False  # in the first round there is no momentum yet
    here = policy.contribution_shares({entry.peer_id: entry.tokens for entry in now if entry.version == version})
    came = math.fsum(share for peer_id, share in here.items() if peer_id not in old)
    left = math.fsum(share for peer_id, share in policy.contribution_shares(old).items() if peer_id not in new)
    return max(came, left) > limit


def warmth(history: ContributorHistory, tokens: Mapping[str, int], run: RunConfig) -> dict[str, float]:
    """Peer id -> the fraction of its tokens that counts, from `LEAST_WARMTH` to 1. It is the tokens that the peer has
    contributed before, and half of a usual contribution for the present one, over those of `warm_steps` inner steps.
    `tokens`: peer id -> tokens of the contributions to be averaged. Peers that are equally new weigh the same."""
    warm_tokens = run.averaging.warm_steps * run.train.step_tokens
    if not warm_tokens or not run.averaging.method.has_inner_steps:
        return {}
    trained = {entry.peer_id: entry.trained for entry in history}
    usual = statistics.median(tokens.values()) / 2
    return {peer_id: min(1.0, max(LEAST_WARMTH, (trained.get(peer_id, 0) + usual) / warm_tokens)) for peer_id in tokens}


def to_json(history: ContributorHistory) -> list[dict[str, Any]]:
    return [vars(entry) for entry in history]


def canonical_history(history: ContributorHistory) -> bytes:
    """The history as bytes, the same on every peer, for the digest."""
    return json.dumps(to_json(history), sort_keys=True, separators=(",", ":")).encode()


def from_json(document: Any) -> ContributorHistory:
    """The history that another peer sends with a state. Raises BadMessage if it is not valid; the state's digest tells
    whether it is the right one."""
    if not isinstance(document, list) or len(document) > MAX_ENTRIES:
        raise BadMessage("a list of contributors that is not a list or too long", why=f"the limit is {MAX_ENTRIES}")
    sent = [records.parse(_EntryMessage, item) for item in document]
    names = [entry.peer_id for entry in sent]
    if any(one >= other for one, other in zip(names, names[1:], strict=False)):
        raise BadMessage("a list of contributors that is out of order")
    return tuple(HistoryEntry(entry.peer_id, entry.version, entry.tokens, entry.trained) for entry in sent)
