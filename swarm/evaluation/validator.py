"""Measures the swarm's model while a peer trains, keeps the checkpoint that did best, and warns of overfitting.

A lower training loss can be a worse model, as when a small text is memorised. So the global weights, which an export
has, are measured on held-out text: at the start, after each tenth of the run, and in between as a small share of the
time allows, in a model that shares all other tensors with the one that trains. On a CPU this happens on a thread of its
own. On a GPU it happens between two microbatches, in the memory of their activations, and on the only thread that Metal
allows. Peers with the same held-out text take one peer's results instead (shared_validation.py).
"""

from __future__ import annotations

import contextlib
import dataclasses
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple, TypeVar

from swarm.averaging.state.global_state import GlobalState
from swarm.config import RunConfig
from swarm.errors import HomeError, SwarmError, one_line
from swarm.evaluation.answer_cache import cached_answers
from swarm.evaluation.final_exam import FinalExam, model_with_states
from swarm.evaluation.post_training_sets import HeldOutSet, validation_set_of
from swarm.evaluation.shared_validation import SharedResult, SharedValidation
from swarm.evaluation.stage_validator import StageValidator
from swarm.evaluation.validation_set import MILESTONES, OVERFITTING
from swarm.events import Check, Event, Round, Validation, Warning
from swarm.host.malloc import trim_heaps
from swarm.host.memory import MemoryPlan
from swarm.participant.participant import Participant
from swarm.participant.result.own_result import is_best_rolled_back
from swarm.participant.run_folder import noted_folder
from swarm.train.loop.stage import StageTrainer
from swarm.train.loop.trainer import lower_thread_priority
from swarm.train.storage.checkpoint import BEST_FOLDER, Checkpoint, load_newest, write_checkpoint
from swarm.train.storage.validation_record import (
    ValidationRecord,
    extend_curve,
    is_better,
    is_clearly_better,
    read_validations,
    write_validations,
)
from swarm.units import format_count

EXTRA_TIME_SHARE, SHORTEST_PAUSE_S = 0.02, 20.0
"""for measurements between two milestones"""
SAMPLE_TIME_SHARE, SAMPLES_S = 0.015, 3.0
"""share of the time for intermediate samples; time limit for starting the samples of one measurement"""
GUEST_TIME_SHARE = 0.1
"""a peer that has joined others skips milestones while validation has taken more than this share of its time"""
BEST_BYTES_PER_S = 50e3
"""limits how often a measurement between two milestones writes a best checkpoint: 4.3 GB a day"""
MAX_WAITING_BYTES = 1_000_000_000
BACKLOG_S, LAST_VALIDATION_S, ABANDON_S = 20.0, 900.0, 30.0
"""timeouts: for pending milestones and for the final weights after training, and for the thread when closing"""
T = TypeVar("T")

log = logging.getLogger(__name__)


class _Abandoned(Exception):
    """The peer is shutting down."""


class _Snapshot(NamedTuple):
    states: list[GlobalState]
    time: float
    """seconds since 1970"""

    @property
    def tokens(self) -> int:
        return min((state.tokens for state in self.states), default=0)

    @property
    def digests(self) -> list[str]:
        return [state.digest for state in self.states]

    @property
    def is_in_first_rounds(self) -> bool:
        """Only some fragments have had a round. A result would be taken for that of the untrained model."""
        return not self.tokens and any(state.tokens for state in self.states)


class Validator:
    """Runs from the start of a peer's training until `close`. Does nothing if the peer cannot measure the model."""

    def __init__(self, participant: Participant) -> None:
        self._peer = participant
        self._wake, self._is_closed = threading.Event(), False
        self._finished_at: float | None = None
        self._began = self._written_at = time.monotonic()
        self._busy_s = self._sampling_s = self._sampled_loss = 0.0
        self._is_overfitting = False
        self._held_out: HeldOutSet | None = None
        self._thread = threading.Thread(target=self._run, name="validation", daemon=True)
        self._has_ended = threading.Event()
        """Used instead of `join`: if Ctrl+C interrupts that, Python before 3.13 takes the thread for ended, and the
        process aborts when it exits while the thread is inside torch."""
        self._has_ended.set()
        self._in_stages: StageValidator | None = None
        plan = participant.plan
        if participant.config.no_validation or plan is None:
            return
        if plan.fragment_span != (0, participant.run.fragments):
            if isinstance(participant.trainer, StageTrainer):
                self._in_stages = StageValidator(participant, participant.trainer)
            return
        if not plan.planner.validates:
            self._say_not_measured("there is no memory for a second copy of the trained weights")
            return
        self._room = self._snapshots_that_fit(plan.memory_plan)
        self._on_gpu = any(not tensor.is_cpu for tensor in participant.tensors(0).values())
        self._is_starter = participant.config.new_swarm or noted_folder(participant.entry.folder) == "/"
        first = self._snapshot()  # before the text is read, so that a new run is measured at its very start
        self._milestone = self._milestone_of(first)
        self._waiting: deque[_Snapshot | None] = deque([first], maxlen=max(2, self._room - 1))
        """milestones that are not measured yet. None: the newest weights, if there is no memory to keep older ones"""
        self._shared = SharedValidation(participant.run, participant.network)
        participant.bus.listen(self._on_event)
        self._has_ended.clear()
        self._thread.start()

    def finish(self) -> None:
        """Measure the final weights after training, and wait for the result."""
        self._finished_at = time.monotonic()
        self._wake.set()
        self._has_ended.wait(LAST_VALIDATION_S)

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()
        if self._in_stages is not None:
            self._in_stages.close()
        self._close_held_out()  # the thread may be waiting for a reward function
        if self._has_ended.wait(ABANDON_S) and self._thread.is_alive():
            self._thread.join(ABANDON_S)  # it still frees its tensors

    def _snapshots_that_fit(self, memory: MemoryPlan) -> int:
        """A state stays in memory until it is measured, while rounds make newer ones. The plan counts one."""
        free = min(memory.main_limit_bytes - memory.main_bytes, MAX_WAITING_BYTES)
        return min(MILESTONES + 1, 1 + max(0, free) // _state_bytes(self._snapshot().states))

    def _say_not_measured(self, reason: str) -> None:
        self._peer.bus.emit(Check("held out", f"the model is not measured here: {reason}", 0.0))

    def _snapshot(self) -> _Snapshot:
        assert self._peer.averager is not None
        return _Snapshot(self._peer.averager.states(), round(time.time(), 1))

    def _milestone_of(self, snapshot: _Snapshot) -> int:
        return MILESTONES * snapshot.tokens // self._peer.run.train.total_tokens

    def _on_event(self, event: Event) -> None:
        """Notes the weights at a milestone as soon as its round is applied. The last one is left to `finish`."""
        if not isinstance(event, Round) or self._is_closed or self._has_ended.is_set():
            return
        snapshot = self._snapshot()
        before, self._milestone = self._milestone, self._milestone_of(snapshot)
        if not before < self._milestone < MILESTONES:
            return
        if self._is_starter or len(self._peer.alive_statuses) <= 1 or self._may_spend(self._busy_s, GUEST_TIME_SHARE):
            self._waiting.append(snapshot if self._room > 2 else None)
            self._wake.set()

    def _may_spend(self, spent_s: float, share: float) -> bool:
        return spent_s <= share * (time.monotonic() - self._began)

    def _run(self) -> None:
        lower_thread_priority()
        try:
            with contextlib.suppress(_Abandoned):
                self._measure_forever()
        except Exception as error:  # training matters more
            log.info("validation has ended", exc_info=True)
            reason = error.summary if isinstance(error, SwarmError) else one_line(error)
            if not self._is_closed:
                self._say_not_measured(reason)
        finally:
            self._shared.is_validating = False
            self._waiting.clear()
            self._close_held_out()
            self._has_ended.set()

    def _close_held_out(self) -> None:
        if self._held_out is not None:
            self._held_out.close()

    def _measure_forever(self) -> None:
        peer, entry = self._peer, self._peer.entry
        held_out = self._held_out = validation_set_of(
            peer.run, peer.reward, files=entry.files, base=entry.base_folder, cache=peer.home.path / "cache"
        )
        self._shared.held_out = held_out.digest
        self._measure_best_again(held_out)
        measured, pause_s, is_last = list[str](), SHORTEST_PAUSE_S, False
        while not is_last:
            snapshot, is_extra, is_last = self._next(pause_s)
            if snapshot.digests != measured and not snapshot.is_in_first_rounds:
                found, began = self._fetch(snapshot, is_last=is_last), time.monotonic()
                if found is None:
                    with_samples = is_last or self._may_spend(self._sampling_s - SAMPLES_S, SAMPLE_TIME_SHARE)
                    result = self._measure(held_out, snapshot, with_samples=with_samples)
                    found = SharedResult(result=result, digests=snapshot.digests)
                is_new = self._shared.newest is None or self._shared.newest.digests != found.digests
                self._shared.newest = found
                allowed_bytes = BEST_BYTES_PER_S * (began - self._written_at)
                may_write = not is_extra or _state_bytes(snapshot.states) <= allowed_bytes
                may_write &= found.digests == snapshot.digests
                if is_new or may_write:
                    self._record(found.result, snapshot.states if may_write else None)
                measured = snapshot.digests if may_write else []
                self._busy_s += time.monotonic() - began
                pause_s = max(SHORTEST_PAUSE_S, (time.monotonic() - began) / EXTRA_TIME_SHARE)
                if self._is_starter and not snapshot.tokens:
                    self._keep_baseline(snapshot)
            del snapshot
            trim_heaps()

    def _next(self, pause_s: float) -> tuple[_Snapshot, bool, bool]:
        """Waits for the next weights to measure: (weights, whether between milestones, whether final)."""
        deadline = time.monotonic() + pause_s
        while True:
            self._wake.clear()
            self._check_open()
            now, finished_at = time.monotonic(), self._finished_at
            if self._waiting and (finished_at is None or now < finished_at + BACKLOG_S):
                return self._waiting.popleft() or self._snapshot(), False, False
            if finished_at is not None or now >= deadline:
                return self._snapshot(), finished_at is None, finished_at is not None
            self._wake.wait(deadline - now)

    def _fetch(self, snapshot: _Snapshot, *, is_last: bool) -> SharedResult | None:
        """Another peer's result in place of one for these weights. Commits of different fragments arrive in any order,
        so the weights of a milestone may differ slightly between peers. Only the final ones have to be the same."""
        total = self._peer.run.train.total_tokens
        if is_last and not self._peer.is_complete():  # the others train on
            return None
        tokens = snapshot.tokens if is_last else self._milestone_of(snapshot) * total // MILESTONES
        return self._shared.fetch(
            tokens=tokens, digests=snapshot.digests if is_last else None, between=self._check_open
        )

    def _measure(self, held_out: HeldOutSet, snapshot: _Snapshot, *, with_samples: bool) -> Validation:
        return self._compute(snapshot, lambda: self._measure_now(held_out, snapshot, with_samples=with_samples))

    def _keep_baseline(self, snapshot: _Snapshot) -> None:
        """Measure the original for the scorecard now, so that nobody has to wait for it after the last round."""
        with contextlib.suppress(SwarmError):
            exam = FinalExam(self._peer)
            self._compute(
                snapshot, lambda: exam.keep_baseline(model_with_states(self._peer, snapshot.states), self._between)
            )

    def _compute(self, snapshot: _Snapshot, function: Callable[[], T]) -> T:
        function = cached_answers(self._peer.entry.folder, snapshot.digests)(function)
        if self._on_gpu and self._peer.trainer is not None:
            return self._peer.trainer.boundary.submit(function).result()
        return function()

    def _measure_now(self, held_out: HeldOutSet, snapshot: _Snapshot, *, with_samples: bool) -> Validation:
        model = model_with_states(self._peer, snapshot.states)
        result = held_out.measure(model, swarm_tokens=snapshot.tokens, between=self._between)
        with_samples |= result.loss < self._sampled_loss / 2  # the answers on display would contradict the score
        self._sampled_loss = result.loss if with_samples else self._sampled_loss
        began = time.monotonic()
        samples = held_out.samples(model, between=self._between, seconds=SAMPLES_S) if with_samples else []
        self._sampling_s += time.monotonic() - began if with_samples else 0.0
        return dataclasses.replace(result, samples=samples, weights_time=snapshot.time)

    def _measure_best_again(self, held_out: HeldOutSet) -> None:
        """Results on different texts cannot be compared. So if the text has changed, the record restarts with the
        best checkpoint, which stays until a later one does better on the new text."""
        folder, record = self._peer.entry.folder, read_validations(self._peer.entry.folder)
        if record is not None and record.held_out == held_out.digest:
            return
        states = self._snapshot().states
        saved = load_newest(
            folder / BEST_FOLDER,
            numels={state.fragment: state.weights.numel() for state in states},
            num_fragments=len(states),
            num_buffers=len(states[0].buffers),
        )
        del states
        if saved is not None:
            result = self._measure(held_out, _Snapshot(saved.states, 0.0), with_samples=False)
            with contextlib.suppress(HomeError):  # the next result reports a full disk
                write_validations(folder, ValidationRecord(held_out.digest, result, result, result, (result,)))
            self._peer.bus.emit(result)

    def _record(self, result: Validation, states: list[GlobalState] | None) -> None:
        emit = self._peer.bus.emit
        try:
            record = keep_if_best(self._peer.entry.folder, result, states, run=self._peer.run)
        except HomeError as error:
            record = None
            emit(Warning(f"the best checkpoint was not written: {error.summary}"))
        emit(result)
        if record is None:
            return
        if record.best is result:
            self._written_at = time.monotonic()
        if is_overfitting(record) != self._is_overfitting:
            self._is_overfitting = not self._is_overfitting
            recovered = Warning("the model is no longer worse on held-out text than before", OVERFITTING, is_over=True)
            emit(overfitting_warning(record) if self._is_overfitting else recovered)

    def _between(self) -> None:
        self._check_open()
        if self._on_gpu and self._peer.trainer is not None:  # rounds must not wait for the whole measurement
            self._peer.trainer.boundary.run_pending()

    def _check_open(self) -> None:
        if self._is_closed:
            raise _Abandoned


def _state_bytes(states: list[GlobalState]) -> int:
    return sum(state.weights.nbytes * (1 + len(state.buffers)) for state in states)


def keep_if_best(
    folder: Path, result: Validation, states: list[GlobalState] | None, *, run: RunConfig
) -> ValidationRecord | None:
    """Record a result in a run's folder, and save its `states`, if given, when it is the best so far.
    Returns the new record, or None for a loss that is not finite, and for a result without `states` that would be the
    best for want of another. Raises HomeError.

    The untrained model and checkpoints of earlier phases do not compete: they lack what the run is meant to teach.
    Nor does a checkpoint that the owner has rolled back."""
    if not math.isfinite(result.loss):
        return None
    record = read_validations(folder)
    if record is None or record.held_out != result.held_out:
        best, curve = None, extend_curve((), result)
    else:
        best, curve = record.best, extend_curve(record.curve, result)
        if states is not None and is_best_rolled_back(folder, states[0]):
            best = None
    if best is None and states is None and result.swarm_tokens:
        return None
    if best is None or (states is not None and result.swarm_tokens and not _stays_best(best, result, run)):
        if states is not None and result.swarm_tokens:
            write_checkpoint(folder / BEST_FOLDER, Checkpoint(states), num_fragments=len(states), keep=1)
        best = result
    record = ValidationRecord(result.held_out, curve[0], best, result, curve)
    write_validations(folder, record)
    return record


def _stays_best(best: Validation, result: Validation, run: RunConfig) -> bool:
    competes = best.swarm_tokens > 0 and run.phase_at(best.swarm_tokens - 1) >= run.phase_at(result.swarm_tokens - 1)
    return competes and is_better(best, result)


def is_overfitting(record: ValidationRecord) -> bool:
    """Whether the last two results are both clearly worse than the best one. A single one may be chance."""
    best, last = record.best, record.curve[-2:]
    is_worse = [one.swarm_tokens > best.swarm_tokens and is_clearly_better(best, one) for one in last]
    return best.swarm_tokens > 0 and is_worse == [True, True]


def overfitting_warning(record: ValidationRecord) -> Warning:
    first, best, newest = record.first, record.best, record.newest
    name, (start, peak, now) = newest.score[0], (f"{one.score[1]:.3f}" for one in (first, best, newest))
    if not first.swarm_tokens and is_clearly_better(first, best):
        return Warning(
            f"the model is getting worse on held-out text ({name} {start} at the start, now {now})."
            " The learning rate is probably too high, or the text too small",
            OVERFITTING,
        )
    return Warning(
        f"overfitting: the model was better on held-out text at {format_count(best.swarm_tokens)} tokens ({name}"
        f" {peak}, now {now}). That checkpoint is kept, so you can stop here and export it with --best",
        OVERFITTING,
    )
