"""Which stored model of a run is the newest, and which is the best. Every command and every peer asks here.
peer/result/own_result.py decides which of the two is the run's result.

The functions verify weights, so they should not run on an event loop. They only read, so the peer may be running.
"""

import contextlib
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from swarm.config import RunConfig
from swarm.errors import StateError, one_line
from swarm.home.entries import UNREADABLE
from swarm.home.run_store import RunStore, StoredProgress
from swarm.store.checkpoints import paths_in
from swarm.store.references import Reference, modified_at, spare_state
from swarm.store.state_file import StoredState

QUICK_HASH_BYTES = 200 * 10**6
"""A quick check trusts a larger model whose files have not been modified since its checkpoint was written"""

Verify = Callable[[StoredState], object]
"""Raises one of `UNREADABLE` for a damaged state. A caller that loads states does it here, and so reads them once"""


@dataclass(frozen=True)
class StoredModel:
    checkpoint: Reference | None
    states: list[StoredState]
    """The states in the order of their fragments. Those that the checkpoint does not list are copies of other peers'
    fragments"""

    @property
    def has_copies(self) -> bool:
        listed = self.checkpoint.digests if self.checkpoint else []
        return any(state.digest not in listed for state in self.states)

    @property
    def rank(self) -> tuple[int, int]:
        """The model's order among the checkpoints of other peers: the newest rollback that it includes, and its mean
        tokens."""
        return self.states[0].schedule.rollback_number, sum(state.tokens for state in self.states) // len(self.states)


NO_MODEL = StoredModel(None, [])


@dataclass(frozen=True)
class Wanted:
    """What a caller needs of a stored model."""

    num_fragments: int
    """The number of fragments in the run"""
    fragments: Collection[int] | None = None
    """Only these fragments are read, and a checkpoint without any of them is passed over. None stands for all"""
    is_whole: bool = False
    """Whether a checkpoint that lacks a fragment of the run is passed over"""
    verify: Verify = StoredState.verify
    is_quick: bool = False
    """Whether to check only as much as a listing needs (see `QUICK_HASH_BYTES`)"""
    warn: Callable[[str], None] = lambda text: None
    """Gets a sentence for each damaged checkpoint"""

    def includes(self, fragment: int) -> bool:
        return self.fragments is None or fragment in self.fragments

    def trusts(self, states: Sequence[StoredState]) -> bool:
        return self.is_quick and sum(sum(state.sizes) for state in states) > QUICK_HASH_BYTES


def newest_model(
    store: RunStore, wanted: Wanted, *, with_copies: bool = False, others: Sequence[RunStore] = ()
) -> StoredModel:
    """The newest undamaged checkpoint. `with_copies`, newer spare copies complete it, unless it is the run's result.
    So do the models in the folders of the run's `others` stages."""
    model = _first_intact(store, store.checkpoints, wanted)
    if with_copies and (len(model.states) < wanted.num_fragments or store.result_signature() is None):
        model = _with_spares(model, store, wanted)
    for other in others:
        theirs = _first_intact(other, other.checkpoints, wanted).states
        model = _with_spares(
            _updated(model, sorted([*theirs, *model.states], key=lambda one: one.tokens)), other, wanted
        )
    return model


def best_model(store: RunStore, wanted: Wanted) -> StoredModel:
    """The checkpoint that did best on held-out text, if it is undamaged."""
    return _first_intact(store, store.best, wanted)


def model_at(store: RunStore, path: Path, wanted: Wanted) -> StoredModel:
    """The checkpoint that a user has named. Raises StateError if it is damaged, or of another run."""
    try:
        return _read_model(store, path, wanted)
    except UNREADABLE as error:
        raise StateError(
            f"the checkpoint {path} cannot be used", why=one_line(error), do="choose another one"
        ) from None


def stored_progress(store: RunStore, run: RunConfig, *, is_quick: bool = False) -> StoredProgress:
    """How far the newest model of a stored run is."""
    model = newest_model(store, Wanted(run.fragments, is_quick=is_quick), with_copies=True)
    if model.has_copies and (model.checkpoint is None or len(model.states) < run.fragments):
        model = newest_model(store, Wanted(run.fragments, is_quick=is_quick))  # a copy says nothing about this stage
    progress = StoredProgress.of(run, [(state.tokens, state.schedule) for state in model.states], store)
    return replace(progress, has_signed_result=bool(store.result_signature()))


def _first_intact(store: RunStore, folder: Path, wanted: Wanted) -> StoredModel:
    for path in reversed(paths_in(store, folder)):
        try:
            if (model := _read_model(store, path, wanted)).states:
                return model
        except UNREADABLE as error:
            wanted.warn(f"checkpoint {path.name} is damaged and was ignored: {one_line(error)}")
    return NO_MODEL


def _read_model(store: RunStore, path: Path, wanted: Wanted) -> StoredModel:
    checkpoint = Reference.read(store, path)
    checkpoint.check_run(wanted.num_fragments)
    if wanted.is_whole and len(checkpoint.entries) < wanted.num_fragments:
        return NO_MODEL
    states = [checkpoint.state(entry) for entry in checkpoint.entries if wanted.includes(entry.fragment)]
    is_trusted = wanted.trusts(states)
    for state in states:
        if not is_trusted or state.path.stat().st_mtime > modified_at(path):
            wanted.verify(state)
    return StoredModel(checkpoint, states)


def _with_spares(model: StoredModel, store: RunStore, wanted: Wanted) -> StoredModel:
    """Copies that are damaged, or older than a rollback that the model has, are skipped."""
    ranks = {state.fragment: state.rank for state in model.states}
    lowest = min((rollback for rollback, _ in ranks.values()), default=0), -1
    newer: list[StoredState] = []
    for fragment in filter(wanted.includes, range(wanted.num_fragments)):
        with contextlib.suppress(*UNREADABLE):
            spare = spare_state(store, fragment)
            if spare.rank > ranks.get(fragment, lowest):
                if not wanted.trusts([*newer, spare]):
                    wanted.verify(spare)
                newer.append(spare)
    return _updated(model, [*model.states, *newer])


def _updated(model: StoredModel, states: Sequence[StoredState]) -> StoredModel:
    """The last state of each fragment counts."""
    found = {state.fragment: state for state in states}
    return replace(model, states=[found[fragment] for fragment in sorted(found)])
