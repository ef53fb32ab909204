"""When uncommitted work is too old to be added to the model (I2).

A drift is a step from the weights on which it was trained. Once other peers have moved on from there, they have learned
much the same, and adding the drift would take that step twice.
"""

from dataclasses import dataclass

from swarm.averaging.methods import method_of
from swarm.averaging.state import scaling
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig

STALE_VERSIONS = 64
"""This limit matters only in runs of thousands of rounds"""
MAX_REOFFERED_VERSIONS = 8
"""A peer that leaves more commits behind discards its work in them: it is too much for one step"""
STALE_SHARE = 0.025
"""A share of the run's tokens, which is half of the round of a peer that trains alone (`pace.LONE_ROUNDS`)"""
FRESH_ROUNDS = 1.5
"""This many usual rounds may be missed however short the run is, since a slow peer often misses one"""


@dataclass(frozen=True)
class Position:
    """A point in the history of a fragment."""

    version: int
    tokens: int
    parallelism: float = 1.0
    """The parallelism of the commit that made it"""

    @classmethod
    def of(cls, state: GlobalState) -> Position:
        return cls(state.version, state.tokens, scaling.last_parallelism(state.contributor_history))


def max_fresh_tokens(run: RunConfig, parallelism: float = 1.0) -> float:
    """How many tokens a history may gain before work that it lacks is stale."""
    speed_up = method_of(run).limits.speed_up(parallelism) if run.averaging.pace.follows_peers else 1.0
    return max(STALE_SHARE * run.train.total_tokens, FRESH_ROUNDS * run.averaging.tokens_per_round * speed_up)


def is_stale(run: RunConfig, base: Position | None, now: Position) -> bool:
    """Whether work that was trained at `base` is stale at `now`. None: it is unknown how long ago that was."""
    return (
        base is None
        or now.version - base.version > STALE_VERSIONS
        or now.tokens - base.tokens > max_fresh_tokens(run, base.parallelism)
    )
