"""Checks that no event harms the model (I2), by the true ancestry of all states instead of what peers believe.

- No commit has work that was trained long before its base, or on another history.
- Work is discarded at a commit only if it is stale.
- No commit follows a final version, unless it has the owner's amendment.
- No peer leaves a finished history for an unfinished one, or a rolled-back history for one without that rollback.
"""

from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from swarm.averaging.decisions import staleness
from swarm.averaging.decisions.staleness import Position
from swarm.averaging.state.control import Changes
from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig

SLACK = 2
"""a paused peer does not store how old its drift was, so work can get twice as old as the limit"""


class Broken(AssertionError):
    """An invariant does not hold."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        BROKEN.append(text)


BROKEN: list[str] = []
"""Violations that were raised inside the product, which may have caught them"""


@dataclass(frozen=True)
class _Version:
    base: str
    position: Position
    accounts: frozenset[str]
    """processes that gave all their work, if they had any, to the commit that made it"""


@dataclass(frozen=True)
class Age:
    """What a history has gained since some work was trained."""

    versions: int = 0
    tokens: int = 0
    parallelism: float = 1.0
    abandoned: int = 0
    """commits of another history that it spans"""

    def exceeds(self, run: RunConfig, factor: float = 1.0) -> bool:
        limit = staleness.max_fresh_tokens(run, self.parallelism)
        return (
            self.versions > factor * staleness.STALE_VERSIONS
            or self.tokens > factor * limit
            or self.abandoned > factor * staleness.MAX_REOFFERED_VERSIONS
        )


class HarmChecker:
    def __init__(self) -> None:
        self._versions: dict[str, _Version] = {}
        self._steps: dict[tuple[str, int], list[tuple[int, str]]] = defaultdict(list)
        """(process, fragment) -> tokens of each inner step, and the digest of the state at which it was taken"""

    def on_trained(self, account: str, state: GlobalState, tokens: int) -> None:
        self._steps[account, state.fragment].append((tokens, state.digest))

    def age_of(self, account: str, state: GlobalState, pending: int) -> Age:
        """The age at `state` of the oldest of a process's newest `pending` tokens."""
        spanned: set[str] = set()
        trained_at = state.digest
        for tokens, digest in reversed(self._steps[account, state.fragment]):
            if pending <= 0:
                break
            pending, trained_at = pending - tokens, digest
            spanned.add(digest)
        known = set(self._ancestors(trained_at))
        base = next(
            (
                self._versions[digest].position
                for digest in self._ancestors(state.digest)
                if digest in known or account in self._versions[digest].accounts
            ),
            Position(0, 0),
        )
        abandoned = (spanned & self._versions.keys()).difference(self._ancestors(state.digest))
        return Age(state.version - base.version, state.tokens - base.tokens, base.parallelism, len(abandoned))

    def _ancestors(self, digest: str) -> Iterator[str]:
        """This state and those before it, except for the run's start."""
        while digest in self._versions:
            yield digest
            digest = self._versions[digest].base

    def on_commit(
        self, run: RunConfig, base: GlobalState, state: GlobalState, ages: dict[str, Age], signers: set[str]
    ) -> None:
        """A commit has made `state` of `base`. `ages`: of the contribution of each honest process; `signers`:
        the processes that took part, also without tokens. Raises Broken."""
        self._versions[state.digest] = _Version(base.digest, Position.of(state), frozenset({*ages, *signers}))
        changes = base.control.changes
        for account, age in ages.items():
            if age.exceeds(changes.applied_to(run), SLACK):
                raise Broken(
                    f"I2: version {state.version} has stale work of {account}, from {age.versions} versions and "
                    f"{age.tokens} tokens earlier"
                )
        if state.control.changes == changes and (changes.is_stopped or _has_all_tokens(run, base, changes)):
            raise Broken(f"I2: version {state.version} changes a complete model")


def check_move(run: RunConfig, name: str, left: GlobalState, new: GlobalState, changes: Changes) -> None:
    """A peer that knows of the owner's `changes` has moved from one state to another. Raises Broken."""
    before, after = (state.control.changes.rollback_number for state in (left, new))
    if after < before:
        raise Broken(f"I2: {name} returns to a history that the owner has rolled back")
    was_finished = _has_all_tokens(run, left, changes) and not _has_all_tokens(run, left, changes, at_rollback=True)
    if before == changes.rollback_number and was_finished and not _has_all_tokens(run, new, changes):
        raise Broken(f"I2: {name} leaves a complete model for an incomplete one")


def _has_all_tokens(run: RunConfig, state: GlobalState, changes: Changes, *, at_rollback: bool = False) -> bool:
    return (state.control.rollback_tokens if at_rollback else state.tokens) >= changes.applied_to(
        run
    ).train.total_tokens
