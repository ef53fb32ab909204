"""Tracks how old a peer's uncommitted work is, and discards it once it is stale (decisions/staleness.py)."""

import math
from collections.abc import Iterable

from swarm.averaging.commits.history import CommitHistory, Reconciliation
from swarm.averaging.commits.messages import Commit
from swarm.averaging.decisions import staleness
from swarm.averaging.decisions.staleness import Position
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger
from swarm.config import RunConfig
from swarm.events import Warning

SAME_INCIDENT_S = 120.0
"""Fragments catch up one after the other, so discards that are less than this far apart have the same cause"""


class DriftAge:
    """The point in one fragment's history from which its drift was trained. The caller holds the applier's lock."""

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._base = self._base_before_commit = Position.of(ledger.state)

    def reset(self) -> None:
        """Record that the drift is empty."""
        self._base = self._base_before_commit = Position.of(self._ledger.state)

    def discard_if_stale(self, run: RunConfig, *, took_part: bool, replaces: bool) -> int:
        """Discard the drift if the newest commit has made it stale, and return its tokens. That commit `replaces` the
        one before or follows it. `took_part`: it has all that this peer had trained when its round began."""
        ledger = self._ledger
        now = Position.of(self._ledger.state)
        self._base = self._base_before_commit = self._base_before_commit if replaces else self._base
        if took_part or not ledger.pending_tokens:
            self._base = now
        elif staleness.is_stale(run, self._base, now):
            self.reset()
            return ledger.discard_stale_work()
        return 0

    def is_stale_in(self, run: RunConfig, own: CommitHistory, state: GlobalState, found: Reconciliation) -> bool:
        """Whether this peer's work is stale once it moves to `state`. After a fork the longer side counts: work that
        is large is not added in one step either."""
        left = self._ledger.state
        longest = Position(max(left.version, state.version), max(left.tokens, state.tokens))
        return staleness.is_stale(run, self._base_in(run, own, found), longest)

    def on_adopted(self, run: RunConfig, own: CommitHistory, state: GlobalState, found: Reconciliation) -> None:
        """Update the age of the drift. The ledger is about to move to `state`, and keeps its drift."""
        self._base = self._base_before_commit = self._base_in(run, own, found) or Position.of(state)

    def _base_in(self, run: RunConfig, own: CommitHistory, found: Reconciliation) -> Position | None:
        """The point of the other history from which this peer's work was trained. None if it is unknown, or if this
        peer leaves too many commits."""
        left = self._ledger.state
        if found.common is None:
            return None
        abandoned = own.since(found.common, limit=min(left.version - found.common, staleness.MAX_REOFFERED_VERSIONS))
        if len(abandoned) < left.version - found.common:
            return None
        tokens = left.tokens - _progress(run, abandoned)
        if found.absorbed and not found.lost:  # what remains was trained during the round that has absorbed the rest
            for number, commit in enumerate(found.commits, start=1):
                if commit.proposal.id in found.absorbed:
                    tokens += _progress(run, found.commits[:number])
                    return Position(commit.proposal.version, tokens, self._base.parallelism)
        return Position(min(self._base.version, found.common), min(self._base.tokens, tokens), self._base.parallelism)


def _progress(run: RunConfig, commits: Iterable[Commit]) -> int:
    """What these commits add to the run's token count, if all of their contributions count."""
    return sum(sum(outer_step.progress_of_commit(run, commit.contributions).values()) for commit in commits)


class DiscardReport:
    """Tells the user once of each incident, for all fragments of a peer. Times are those of the event loop."""

    def __init__(self) -> None:
        self._last_at = -math.inf

    def warning(self, tokens: int, now: float) -> Warning | None:
        """Record that these tokens were discarded. Return a warning unless the user knows of this incident."""
        if not tokens:
            return None
        is_new_incident = now - self._last_at >= SAME_INCIDENT_S
        self._last_at = now
        if not is_new_incident:
            return None
        return Warning(
            f"{tokens:,} tokens that this peer trained are discarded: the swarm has moved on without them, and"
            " adding them now would harm the model. This peer continues from the swarm's weights"
        )

    def on_reported(self, now: float) -> None:
        """Suppress the next warning, since another one has covered this incident."""
        self._last_at = now
