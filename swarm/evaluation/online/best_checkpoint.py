"""Keeps the checkpoint that did best in validation, and warns when later ones do worse."""

import math

from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint.checkpoint import keep_best
from swarm.checkpoint.scores.validation_record import (
    ValidationRecord,
    change_of,
    extend_curve,
    is_better,
    read_validations,
    write_validations,
)
from swarm.config import RunConfig
from swarm.events import Validation, Warning
from swarm.home.run_store import RunStore
from swarm.peer.health.loss_watch import is_collapsed
from swarm.peer.result.own_result import is_best_rolled_back
from swarm.units import format_count

OVERFITTING = "overfitting"
"""The topic of the warning"""
KEPT = "That checkpoint is kept, so you can stop here and export it with --best"
OTHER_TEXTS = "It may still improve on your friends' texts, and the result is chosen on all of them"
RECOVERED = Warning("the model is no longer worse on held-out text than before", OVERFITTING, is_over=True)


def keep_if_best(
    store: RunStore, result: Validation, states: list[GlobalState] | None, *, run: RunConfig
) -> ValidationRecord | None:
    """Record a result in a run's folder, and save its `states`, if given, when it is the best so far.
    Returns the new record, or None for a loss that is not finite, and for a result without `states` that would be the
    best for want of another. Raises HomeError.

    The untrained model and checkpoints of earlier phases do not compete: they lack what the run is meant to teach.
    Nor does a checkpoint that the owner has rolled back."""
    if not math.isfinite(result.loss):
        return None
    if states:
        run = states[0].control.changes.applied_to(run)
    record = read_validations(store)
    if record is None or record.held_out != result.held_out:
        best = None
        curve = extend_curve((), result)
    else:
        best = record.best
        curve = extend_curve(record.curve, result)
        if states is not None and is_best_rolled_back(store, states[0]):
            best = None
    if best is None and states is None and result.swarm_tokens:
        return None
    if best is None or (states is not None and result.swarm_tokens and not _stays_best(best, result, run)):
        if states is not None and result.swarm_tokens:
            keep_best(store, states)
        best = result
    record = ValidationRecord(result.held_out, curve[0], best, result, curve)
    write_validations(store, record)
    return record


def _stays_best(best: Validation, result: Validation, run: RunConfig) -> bool:
    competes = best.swarm_tokens > 0 and run.phase_at(best.swarm_tokens - 1) >= run.phase_at(result.swarm_tokens - 1)
    return competes and is_better(best, result)


def is_overfitting(record: ValidationRecord, run: RunConfig | None = None) -> bool:
    """Whether the last two results are both clearly worse than the best one. A single one may be chance. Validation
    measures what the last phase of a `run` teaches, so before it only a collapse counts."""
    is_early = run is not None and run.phase_at(record.newest.swarm_tokens - 1) < len(run.phases) - 1
    if is_early and not is_collapsed(record.newest.loss, record.best.loss):
        return False
    best = record.best
    last = record.curve[-2:]
    is_worse = [one.swarm_tokens > best.swarm_tokens and record.is_worse_than_best(one) for one in last]
    return best.swarm_tokens > 0 and is_worse == [True, True]


def overfitting_warning(record: ValidationRecord, advice: str = KEPT) -> Warning:
    first = record.first
    best = record.best
    newest = record.newest
    name = newest.score[0]
    start, peak, now = (f"{one.score[1]:.3f}" for one in (first, best, newest))
    if is_collapsed(newest.loss, best.loss):
        return Warning(
            f"the model has collapsed on held-out text (loss {best.loss:.3f} at {format_count(best.swarm_tokens)}"
            f" tokens, now {newest.loss:.3f}). The owner can return to earlier weights with swarm run rollback, and"
            " lower the learning rate",
            OVERFITTING,
        )
    if not first.swarm_tokens and change_of(first, best) == "worse":
        return Warning(
            f"the model is getting worse on held-out text ({name} {start} at the start, now {now})."
            " The learning rate is probably too high, or the text too small",
            OVERFITTING,
        )
    return Warning(
        f"overfitting: the model was better on held-out text at {format_count(best.swarm_tokens)} tokens ({name}"
        f" {peak}, now {now}). {advice}",
        OVERFITTING,
    )
