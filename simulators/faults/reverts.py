"""Takes one safeguard out of the product, to show that the schedules find the bug that it prevents."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

from swarm.averaging.catch_up.departure import Departures
from swarm.averaging.commits import apply, long_forks
from swarm.averaging.commits.amendments import amended_state
from swarm.averaging.commits.colleagues import Colleagues
from swarm.averaging.commits.fork_choice import Branch, ForkView
from swarm.averaging.commits.voters import Voters
from swarm.averaging.decisions import finality, staleness, standing
from swarm.averaging.round.member import Member
from swarm.averaging.state import policy, result_size
from swarm.averaging.state.ledger import Ledger

_adopt, _distrusts, _view_of, _branch = Ledger.adopt, Member._distrusts, Voters.view_of, Voters._branch


def _follows_the_founder(voters: Voters, *arguments: Any) -> ForkView:
    view = _view_of(voters, *arguments)
    there = view.sides.there if not view.sides.there.isdisjoint(voters._context.trusted) else set()
    crowd = {f"key {number}" for number in range(1000 * bool(there))}
    return replace(view, sides=replace(view.sides, there=crowd, known=crowd))


def _without_rollbacks(voters: Voters, *arguments: Any) -> Branch:
    return replace(_branch(voters, *arguments), rollback=0, rollback_tokens=0)


@contextmanager
def harmful_reunions() -> Iterator[None]:
    """Stale work is added again, and rounds continue on a complete model."""
    with REVERTS["stale-work"](), REVERTS["final-version"](), REVERTS["finished-history"]():
        yield


def _expects_all_to_reduce(member: Member, proposal: Any) -> str | None:
    with mock.patch.object(policy, "max_reducers", lambda num_blocks: policy.MAX_PARTS):
        return _distrusts(member, proposal)


def _counts_the_rollback_as_a_vote(state: Any, amendment: Any, **states: Any) -> Any:
    return replace(amended_state(state, amendment, **states), contributor_history=state.contributor_history)


REVERTS: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "stale-work": lambda: mock.patch.object(staleness, "is_stale", lambda run, base, now: False),
    "final-version": lambda: mock.patch.object(finality, "is_final", lambda run, state, amendment: False),
    "finished-history": lambda: mock.patch.object(
        Voters, "_branch", lambda *arguments: replace(_branch(*arguments), is_finished=False)
    ),
    "rolled-back-history": lambda: mock.patch.object(Voters, "_branch", _without_rollbacks),
    "no-rollback": lambda: mock.patch.object(Voters, "view_of", _follows_the_founder),
    "one-history": lambda: mock.patch.object(long_forks, "yields", return_value=False),
    "left-history": lambda: mock.patch.object(Departures, "before_leaving", mock.AsyncMock()),
    "few-reducers": lambda: mock.patch.object(Member, "_distrusts", _expects_all_to_reduce),
    "committee": lambda: mock.patch.object(Voters, "committee", lambda voters, state, holders: list(holders)),
    "result-size": lambda: mock.patch.object(result_size, "size_limit", lambda *arguments: math.inf),
    "used-tokens": lambda: mock.patch.object(standing, "counted_tokens", lambda run, state, claimed, used: claimed),
    "negligible-keys": lambda: mock.patch.object(standing, "negligible", lambda tokens, tokens_per_round: set()),
    "idle-keys": lambda: mock.patch.object(long_forks, "idle_keys", lambda *arguments: set()),
    "colleagues": lambda: mock.patch.object(Colleagues, "add", lambda colleagues, peers: None),
    "refused-commit": lambda: mock.patch.object(Voters, "is_outvoted_at", lambda *arguments: False),
    "rollback-votes": lambda: mock.patch.object(apply, "amended_state", _counts_the_rollback_as_a_vote),
    "kept-shares": lambda: mock.patch.object(
        Ledger, "adopt", lambda ledger, state, kept=None, **options: _adopt(ledger, state, **options)
    ),
}
