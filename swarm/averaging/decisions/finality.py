"""When a fragment has its final version, which changes only if the owner says so (I2).

A run is complete when all its fragments are final. They get there one after the other, since each has its own rounds.
Finality follows from the state and the owner's signed amendment, so all peers decide alike.
"""

from __future__ import annotations

import math
from collections.abc import Collection

from swarm.averaging.decisions import staleness
from swarm.averaging.state.contributor_history import recent_contributors
from swarm.averaging.state.control import Amendment, Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.rules import rules_of
from swarm.config import RunConfig


def total_tokens(run: RunConfig, changes: Changes) -> int:
    return changes.total_tokens or run.train.total_tokens


def is_final(run: RunConfig, state: GlobalState, amendment: Amendment | None) -> bool:
    """Whether `state` has the run's tokens or contains the owner's stop, and a newer `amendment` neither continues the
    run nor rolls it back."""
    known = [state.control.changes]
    if amendment is not None and amendment.changes.number > state.control.changes.number:
        known.append(amendment.changes)
    has_ended = all(changes.is_stopped or state.tokens >= total_tokens(run, changes) for changes in known)
    return has_ended and not state.control.is_rolled_back_by(amendment)


def max_closing_tokens(run: RunConfig, state: GlobalState, contributors: Collection[str] = ()) -> float:
    """The tokens that may still follow a final `state`. Peers of formats up to 3 commit their last drift after the end,
    and must not be left with other weights than the rest of the swarm. The limit keeps stale work out, so it does
    not apply to `contributors` that took part until the end: their last round may be of any length."""
    if rules_of(run).has_final_versions:
        return 0.0
    if contributors and recent_contributors(state.contributor_history, state.version).keys() >= set(contributors):
        return math.inf
    return staleness.max_fresh_tokens(run, staleness.Position.of(state).parallelism)
