"""That the checks would find it: each of these bugs, put into the product, breaks what it should break."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
import torch

from simulators.faults.scenario import outcome_of
from simulators.faults.schedule import Crash, Cut, Schedule
from swarm.averaging.catch_up import state_sync
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.history import Reconciliation
from swarm.averaging.commits.messages import Commit, RoundProposal
from swarm.averaging.context import RoundContext
from swarm.averaging.round import reducer
from swarm.averaging.round.member import Member
from swarm.averaging.round.opener import Opener
from swarm.averaging.scheduler import RoundScheduler
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.ledger import Ledger

CALM = Schedule(
    seed=1,
    holds=((0,),) * 3,
    little=(False,) * 3,
    every_s=(0.7,) * 3,
    bits=4,
    loss=0.0,
    twice=0.0,
    delay_s=0.05,
    faults=(),
)
PARTED = Schedule(**{**vars(CALM), "faults": (Cut(4.0, (0,), 30.0),)})
TWICE = Schedule(**{**vars(CALM), "twice": 0.5, "delay_s": 0.5, "every_s": (0.2,) * 3})


@pytest.mark.slow
def test_without_a_bug_all_holds() -> None:
    for schedule in (CALM, PARTED, TWICE):
        outcome = outcome_of(schedule)
        assert not outcome.problem and outcome.tokens_lost == 0, outcome.problem


def test_a_step_that_is_not_the_same_everywhere(monkeypatch: pytest.MonkeyPatch) -> None:
    step = CommitApplier._step

    def off(self: CommitApplier, state: GlobalState, commit: Commit, average: torch.Tensor, *more: Any) -> GlobalState:
        average = average[:]
        average[0] += 1e-6 if self.context.keypair.peer_id == commit.proposal.opener else 0.0
        return step(self, state, commit, average, *more)

    monkeypatch.setattr(CommitApplier, "_step", off)
    assert outcome_of(CALM).problem.startswith("I1: ")


def test_tokens_that_are_taken_off_and_weights_that_are_not(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Ledger.apply

    def forgets(self: Ledger, state: GlobalState, proposal_id: str, **options: Any) -> None:
        contribution = self._contributions.get(proposal_id)
        if contribution is not None and state.version == 2:
            self._contributions[proposal_id] = replace(contribution, decode_sent=state.weights.mul(0).clone)
        apply(self, state, proposal_id, **options)

    monkeypatch.setattr(Ledger, "apply", forgets)
    assert "of the first weight" in outcome_of(CALM).problem


def test_a_commit_that_is_taken_for_one_without_us(monkeypatch: pytest.MonkeyPatch) -> None:
    apply = Ledger.apply
    monkeypatch.setattr(Ledger, "apply", lambda self, state, key, **options: apply(self, state, key, included=False))
    assert outcome_of(CALM).problem.startswith("I2: ")


def test_a_second_contribution_to_the_same_proposal(monkeypatch: pytest.MonkeyPatch) -> None:
    """What the first schedules found: a proposal that arrived twice was contributed to twice."""
    take_part = Member.take_part

    async def later(self: Member, proposal: RoundProposal) -> None:
        await asyncio.sleep(0.5)
        if self._attendance.joined(proposal.id):
            ledger = self._applier.ledger
            await self._context.at_boundary(lambda: ledger.contribute(proposal.id, proposal.version))

    async def twice(self: Member, proposal: RoundProposal) -> dict[str, Any]:
        answer = await take_part(self, proposal)
        self._context.spawn(later(self, proposal))
        return answer

    monkeypatch.setattr(Member, "take_part", twice)
    problem = outcome_of(TWICE).problem
    assert "nobody offered" in problem or "has trained" in problem


def test_what_the_losing_side_committed_is_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    reconcile = state_sync.reconcile_with

    async def nothing_is_lost(
        context: RoundContext, applier: CommitApplier, *more: Any, **named: Any
    ) -> Reconciliation:
        return replace(await reconcile(context, applier, *more, **named), lost=())

    monkeypatch.setattr(state_sync, "reconcile_with", nothing_is_lost)
    assert outcome_of(PARTED).problem.startswith("I2: p0.0 has trained")


def test_results_of_other_contributions(monkeypatch: pytest.MonkeyPatch) -> None:
    reduce_part = reducer.reduce_part

    def without_one(values: dict[str, torch.Tensor], *more: Any, **named: Any) -> Any:
        first = next(iter(values))
        return reduce_part({**values, first: torch.zeros_like(values[first])}, *more, **named)

    monkeypatch.setattr(reducer, "reduce_part", without_one)
    assert "not the average" in outcome_of(Schedule(**{**vars(CALM), "bits": 32})).problem


def test_nobody_opens_any_more(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a first round, which takes place before the last fault: from then on there is something to wait for."""
    maybe_open = RoundScheduler._maybe_open
    monkeypatch.setattr(
        RoundScheduler,
        "_maybe_open",
        lambda self, fragment, *more: maybe_open(self, fragment, *more) if fragment.ledger.state.version < 1 else None,
    )
    outcome = outcome_of(Schedule(**{**vars(CALM), "faults": (Crash(20.0, 0, 3, None),)}))
    assert outcome.problem.startswith("I3: ") and outcome.versions == 1


@pytest.mark.parametrize("what", ["a task", "a flag"])
def test_something_that_never_ends(monkeypatch: pytest.MonkeyPatch, what: str) -> None:
    opened: Callable[..., Any] = Opener.open

    async def then_waits(self: Opener, *more: Any, **named: Any) -> Any:
        commit = await opened(self, *more, **named)
        if what == "a task":
            self._context.spawn(asyncio.Event().wait())
        elif self._applier.ledger.pending_tokens == 0 and commit is not None:
            self._applier.attendance.current = None
            monkeypatch.setattr(Member, "in_round", lambda self: True)
        return commit

    monkeypatch.setattr(Opener, "open", then_waits)
    assert outcome_of(CALM).problem.startswith("I3: ")


def test_an_error_that_nobody_asks_for(monkeypatch: pytest.MonkeyPatch) -> None:
    applied = RoundScheduler.schedule_next_round

    def fails(self: RoundScheduler, fragment: Any, commit: Commit, now: float) -> None:
        applied(self, fragment, commit, now)
        self._context.spawn(_fail())

    async def _fail() -> None:
        raise ValueError("a bug")

    monkeypatch.setattr(RoundScheduler, "schedule_next_round", fails)
    assert "ValueError('a bug')" in outcome_of(CALM).problem
