"""Chooses between two histories of a fragment that have been apart for long.

After a short fork both sides know who contributed just before it, and those peers vote (voters.py). After a long one
they may be gone or forgotten, so the rule here uses only what both sides can see: the tokens of each history, and the
living peers on each side.

- The history with more tokens wins, unless the other one has more than twice as many peers.
- Token counts are claims, so a peer only follows a side on which it knows at least half as many peers as its own side
  has. Keys that have never trained with it do not count, however many there are.

The two sides never both decide to move. Both stay if the winning side consists mostly of peers that joined after the
fork; the user is then told (sync/departure.py).
"""

from __future__ import annotations

from collections.abc import Set
from dataclasses import dataclass

SHORT_FORK_VERSIONS = 8
"""a fork is long once either side has made more versions than this"""
PEER_RATIO = 2


@dataclass(frozen=True)
class Sides:
    """The peers on both sides of a fork, as one peer sees them."""

    here: Set[str]
    """living peers in this peer's history, including itself"""
    worked_here: Set[str]
    """peers that have contributed to this history lately, alive or not"""
    there: Set[str]
    """living peers in the other history"""
    known: Set[str]
    """those of `there` that have trained with this peer, or that it has another reason to trust"""
    abstaining: Set[str]
    """peers on either side that have just woken up, and may be about to change sides"""


def yields(sides: Sides, *, is_shorter: bool) -> bool:
    """Whether this peer moves to the other history. `is_shorter`: its own history has fewer tokens."""
    if not sides.known or PEER_RATIO * len(sides.known) < len(sides.here - sides.abstaining):
        return False
    defenders = (sides.here | sides.worked_here) - sides.there
    return is_shorter or len(sides.there - sides.abstaining) > PEER_RATIO * len(defenders)
