"""How far a stored run is. The answer is about the weights that an export would load, and never comes from a log."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from swarm.config import RunConfig
from swarm.host.store.checkpoints import intact_checkpoints, is_slow_to_hash
from swarm.host.store.entries import UNREADABLE
from swarm.host.store.states import Schedule, StoredState, state_name

if TYPE_CHECKING:
    from swarm.host.store.run_store import RunStore


@dataclass(frozen=True)
class StoredProgress:
    tokens: int
    """Of the fragment that has the fewest"""
    total_tokens: int
    """The length of the run, after the owner's changes"""
    is_stopped: bool
    """Whether the owner has ended the run"""
    awaits_rollback: bool
    """Whether the weights have training that the owner has discarded"""
    has_weights: bool
    is_whole: bool
    """Whether there are weights for every fragment"""
    stopped_at: int
    """The tokens that other peers had when the owner stopped the run; 0 if unknown"""
    has_signed_result: bool = False

    @classmethod
    def of(cls, run: RunConfig, fragments: Sequence[tuple[int, Schedule]], store: RunStore | None) -> StoredProgress:
        """`fragments` has the tokens of each available state, and the schedule that it has applied.
        `store` is None for the states of a live swarm."""
        amended = store.schedule() if store else Schedule()
        applied = [schedule for _, schedule in fragments]
        newest = max([amended, *applied], key=lambda schedule: schedule.number)
        return cls(
            tokens=min((tokens for tokens, _ in fragments), default=0),
            total_tokens=newest.total_tokens or run.train.total_tokens,
            is_stopped=newest.is_stopped,
            awaits_rollback=any(one.rollback_number < newest.rollback_number for one in applied),
            has_weights=bool(fragments),
            is_whole=len(fragments) == run.fragments,
            stopped_at=store.stopped_tokens() if store else 0,
        )

    @property
    def missing_tokens(self) -> int:
        end = self.stopped_at if self.is_stopped else self.total_tokens
        return max(0, end - self.tokens)

    @property
    def is_complete(self) -> bool:
        """Whether the stored weights have reached the end of the run, or the owner's stop."""
        return self.has_weights and not self.missing_tokens and not self.awaits_rollback

    @property
    def is_final(self) -> bool:
        """Whether no other peer's checkpoint may replace these weights (I2). After an early stop, a further one may."""
        is_decided = self.is_whole or self.has_signed_result
        return is_decided and self.is_complete and self.tokens >= self.total_tokens

    @property
    def percent(self) -> int:
        if self.is_complete:
            return 100
        return min(99, 100 * self.tokens // max(1, self.tokens + self.missing_tokens))


def read_progress(store: RunStore, run: RunConfig, *, is_quick: bool) -> StoredProgress:
    signature = store.result_signature()
    newest = next(intact_checkpoints(store.checkpoints, run.fragments, is_quick=is_quick), None)
    states = newest.states if newest else []
    if newest is not None and (not newest.is_whole or signature is None):
        model = _with_spares(store, states, run.fragments, is_quick=is_quick)
        if len(model) == run.fragments:  # otherwise they are no model, and a stale copy says nothing about this stage
            states = model
    progress = StoredProgress.of(run, [(state.tokens, state.schedule) for state in states], store)
    return replace(progress, has_signed_result=bool(signature))


def newer_spares(store: RunStore, held: Mapping[int, tuple[int, int]], fragments: Iterable[int]) -> list[StoredState]:
    """The spare copies of `fragments` that complete or update the held states, and are not older than a rollback. Only
    their headers are checked. `held` has the rollback number and the tokens of each state."""
    rollback = min((number for number, _ in held.values()), default=0)
    newer = []
    for index in fragments:
        with contextlib.suppress(*UNREADABLE):
            spare = StoredState.read(store.spares / state_name(index))
            rank = spare.schedule.rollback_number, spare.tokens
            if spare.fragment == index and rank > held.get(index, (rollback, -1)):
                newer.append(spare)
    return newer


def _with_spares(store: RunStore, held: list[StoredState], num_fragments: int, *, is_quick: bool) -> list[StoredState]:
    ranks = {state.fragment: (state.schedule.rollback_number, state.tokens) for state in held}
    newer = newer_spares(store, ranks, range(num_fragments))
    found = {state.fragment: state for state in held}
    for spare in newer:
        with contextlib.suppress(*UNREADABLE):
            if not (is_quick and is_slow_to_hash(newer)):
                spare.check_digest()
            found[spare.fragment] = spare
    return list(found.values())
