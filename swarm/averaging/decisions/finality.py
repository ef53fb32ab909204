"""When a fragment has its final version, which changes only if the owner says so (I2).

A run is complete when all its fragments are final. They get there one after the other, since each has its own rounds.
Finality follows from the state and the owner's signed amendment, so all peers decide alike.
"""

from swarm.averaging.state.control import Amendment, Changes
from swarm.config import RunConfig
lazy from swarm.averaging.state.global_state import GlobalState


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
