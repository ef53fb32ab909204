"""Measures the swarm's model while a peer trains, keeps the checkpoint that did best, and warns of overfitting.

A lower training loss can be a worse model, as when a small text is memorized. So the global weights, which an export
has, are measured on held-out text: the loss at the start and after each tenth of the run, and the answers at least once
in each quarter. Peers with the same held-out text take one peer's results instead (shared_validation.py).
"""

import contextlib
import dataclasses
import logging
import threading
import time
from collections import deque
from typing import NamedTuple

from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint.scores.member_scores import read_member_scores
from swarm.checkpoint.scores.scorecard import MAX_SAMPLES
from swarm.checkpoint.scores.validation_record import (
    MILESTONES,
    ValidationRecord,
    change_of,
    read_validations,
)
from swarm.checkpoint.state_io import StateReader
from swarm.errors import HomeError, NetworkError, SwarmError, one_line
from swarm.evaluation.dataset import Subset
from swarm.evaluation.forgetting import ForgettingWatch, forgetting_advice
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import is_loss_only
from swarm.evaluation.online.best_checkpoint import (
    KEPT,
    OTHER_TEXTS,
    RECOVERED,
    is_overfitting,
    keep_if_best,
    overfitting_warning,
)
from swarm.evaluation.online.evaluator import Evaluator
from swarm.evaluation.online.measured_peer import ScoringPeer
from swarm.evaluation.online.rate_watch import RateWatch
from swarm.evaluation.online.shared_validation import SharedResult, SharedValidation
from swarm.evaluation.online.stage_validator import StageValidator
from swarm.evaluation.online.time_budget import skipped_validation
from swarm.events import Check, Event, Round, Validation, Warning
from swarm.host import operations
from swarm.host.hardware.malloc import trim_heaps
from swarm.host.hardware.memory import MemoryPlan
from swarm.host.hardware.write_budget import ALL_WRITES, best_bytes_allowed
from swarm.peer.join.run_folder import noted_folder
from swarm.peer.supervision.peer_signals import Stop
from swarm.store.garbage import free_bytes
from swarm.store.models import Wanted, best_model
from swarm.train.trainer import Trainer, lower_thread_priority
from swarm.units import format_bytes

EXTRA_TIME_SHARE, SHORTEST_PAUSE_S = 0.01, 20.0
"""The share of the time and the shortest pause for measurements between two milestones"""
SAMPLE_TIME_SHARE, SAMPLES_S = 0.015, 3.0
"""Samples that are not scored get this share of the time, and this many seconds more"""
SHOWN_PROMPT_CHARS, SHOWN_ANSWER_CHARS, POLL_S = 200, 1_000, 0.25
BEST_BYTES_PER_S = 50e3
"""This rate limits how often a measurement between two milestones writes a best checkpoint. It makes 4.3 GB a day"""
MAX_WAITING_BYTES = 1_000_000_000
BACKLOG_S, ABANDON_S = 20.0, 30.0
"""The timeouts for pending milestones after training, and for the thread when closing"""

log = logging.getLogger(__name__)

HUB_RETRY_S = 10.0


class _Abandoned(Exception):
    """The peer is shutting down."""


class _ValidatedStates(NamedTuple):
    states: list[GlobalState]
    time: float
    """The time in seconds since 1970"""

    @property
    def tokens(self) -> int:
        return min((state.tokens for state in self.states), default=0)

    @property
    def digests(self) -> list[str]:
        return [state.digest for state in self.states]

    @property
    def is_in_first_rounds(self) -> bool:
        """Whether only some fragments have had a round. A result would then be taken for that of the untrained
        model."""
        return not self.tokens and any(state.tokens for state in self.states)


class Validator:
    """A context manager around a peer's training. Does nothing if the peer cannot measure the model.

    It looks at `stop` before each forward pass, so that a peer that leaves need not wait for a result."""

    def __init__(
        self,
        peer: ScoringPeer,
        evaluator: Evaluator | None = None,
        *,
        stop: Stop | None = None,
    ) -> None:
        self._peer = peer
        self._stop = stop or Stop()
        self._has_started = False
        self._is_abandoned = False
        self._evaluator = evaluator or Evaluator(peer)
        self._budget = self._evaluator.budget
        self._wake = threading.Event()
        self._is_closed = False
        self._finished_at: float | None = None
        self._began = self._written_at = time.monotonic()
        self._last_s = self._sampling_s = 0.0
        self._written_bytes = 0
        self._is_overfitting = False
        self._forgetting = ForgettingWatch(peer.bus, forgetting_advice(peer.run))
        self._had_room = True
        self._has_skipped_answers = False
        self._thread = threading.Thread(target=self._run, name="validation", daemon=True)
        self._in_stages: StageValidator | None = None
        self._rate_watch: RateWatch | None = None

    def __enter__(self) -> Validator:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def start(self) -> None:
        """Begin to measure in the background. Further calls do nothing."""
        if self._has_started:
            return
        self._has_started = True
        self._began = self._written_at = time.monotonic()
        peer = self._peer
        plan = peer.plan
        if peer.config.no_validation or plan is None:
            return
        if peer.averager and peer.schedule and peer.run.train.default_rate is not None:
            self._rate_watch = RateWatch(peer.averager, peer.schedule, peer.entry.store)
        if plan.fragment_span != (0, peer.run.fragments):
            if isinstance(peer.trainer, Trainer) and not peer.trainer.is_whole_model:
                self._in_stages = StageValidator(peer, peer.trainer, self._budget, self._rate_watch)
                self._in_stages.start()
            return
        if not plan.planner.validates:
            self._say_not_measured("training leaves no memory for it")
            return
        self._store = StateStore(plan.planner.memory_mode.retention)
        self._room = self._snapshots_that_fit(plan.memory_plan)
        self._is_starter = peer.config.new_swarm or noted_folder(peer.entry.store) == "/"
        self._start = self._snapshot()
        self._milestone = self._milestone_of(self._start)
        self._waiting: deque[_ValidatedStates | None] = deque(maxlen=max(2, self._room - 1))
        """The milestones that are not measured yet. None stands for the newest weights, if there is no memory to keep
        older ones"""
        self._shared = SharedValidation(peer.run, peer.network, peer.entry.store)
        peer.bus.listen(self._on_event)
        self._thread.start()

    def finish(self) -> None:
        """Measure the final weights after training, and wait for the result."""
        self._finished_at = time.monotonic()
        self._budget.is_training = False
        self._wake.set()
        timer = operations.StallTimer()
        with operations.track("validating the final weights"):
            while self._thread.is_alive():
                if timer.has_stalled(operations.count()):
                    self._say_not_measured(f"its last validation has not advanced for {timer.limit_s:.0f} s")
                    return
                self._thread.join(POLL_S)

    def abandon(self) -> None:
        """Measure nothing after the current forward pass, without waiting for that."""
        self._is_abandoned = True

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()
        if self._in_stages is not None:
            self._in_stages.close()
        self._evaluator.close()  # the thread may be waiting for a reward function
        if self._thread.is_alive():
            self._thread.join(ABANDON_S)

    def _snapshots_that_fit(self, memory: MemoryPlan) -> int:
        """A state stays in memory until it is measured, while rounds make newer ones. The plan counts one."""
        free = min(memory.main_limit_bytes - memory.main_bytes, MAX_WAITING_BYTES)
        return min(MILESTONES + 1, 1 + max(0, free) // _state_bytes(self._snapshot().states))

    def _say_not_measured(self, reason: str) -> None:
        self._peer.bus.emit(Check("held out", f"the model is not measured here: {reason}", 0.0))

    def _snapshot(self) -> _ValidatedStates:
        assert self._peer.run_view is not None
        return _ValidatedStates(self._peer.run_view.states(), round(time.time(), 1))

    def _is_rolled_back(self, snapshot: _ValidatedStates) -> bool:
        assert self._peer.run_view is not None
        newest = self._peer.run_view.changes().rollback_number
        return any(state.control.changes.rollback_number < newest for state in snapshot.states)

    def _milestone_of(self, snapshot: _ValidatedStates) -> int:
        return MILESTONES * snapshot.tokens // self._budget.total_tokens

    def _on_event(self, event: Event) -> None:
        """Notes the weights at a milestone as soon as its round is applied. The last one is left to `finish`."""
        if not isinstance(event, Round) or self._is_closed or not self._thread.is_alive():
            return
        snapshot = self._snapshot()
        before = self._milestone
        self._milestone = self._milestone_of(snapshot)
        if before < self._milestone < MILESTONES:
            self._waiting.append(snapshot if self._room > 2 else None)
            self._wake.set()

    def _run(self) -> None:
        lower_thread_priority()
        self._evaluator.between = self._check_open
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
            self._evaluator.between = lambda: None
            self._waiting.clear()
            self._evaluator.close()

    def _measure_forever(self) -> None:
        snapshot = self._start
        is_extra = False
        is_last = False
        del self._start
        self._shared.held_out = self._load_held_out()
        while not (self._budget.tokens_per_s or self._waiting or self._finished_at):  # the budget needs the speed
            self._check_open()
            self._wake.wait(POLL_S)
        self._begin_record(snapshot)
        measured = [] if snapshot.tokens else snapshot.digests
        while True:
            is_due = snapshot.digests != measured and not snapshot.is_in_first_rounds
            is_due &= is_last or not self._is_rolled_back(snapshot)
            if is_due and self._validate(snapshot, is_extra=is_extra, is_last=is_last):
                measured = snapshot.digests
            del snapshot
            trim_heaps()
            if is_last:
                return
            snapshot, is_extra, is_last = self._next(max(SHORTEST_PAUSE_S, self._last_s / EXTRA_TIME_SHARE))

    def _load_held_out(self) -> str:
        """Returns its digest. An outage of the hub is waited out for as long as the peer trains."""
        while True:
            try:
                return self._evaluator.held_out.digest
            except NetworkError:
                if self._finished_at:
                    raise
            self._wake.wait(HUB_RETRY_S)
            self._wake.clear()
            self._check_open()

    def _begin_record(self, snapshot: _ValidatedStates) -> None:
        """Find the result of the original model: in the record, at another peer, or by measuring it."""
        evaluator = self._evaluator
        shared = self._shared
        record = read_validations(self._peer.entry.store)
        is_untrained = not any(state.tokens for state in snapshot.states)
        if record is not None and record.held_out.startswith(evaluator.held_out.digest) and not is_untrained:
            shared.first = record.first
            return
        if (found := shared.fetch(tokens=0, between=self._check_open)) is not None:
            shared.first = found.first or found.result
        elif is_untrained or self._peer.run.model.lora is not None:
            self._measure(snapshot, evaluator.original)
        curve = [shared.first] if shared.first is not None and not shared.first.swarm_tokens else []
        if curve and is_untrained:
            shared.newest = SharedResult(result=curve[0], digests=snapshot.digests)
        if curve := curve + self._measure_best_again(snapshot.states):
            record = ValidationRecord(curve[0].held_out, curve[0], curve[-1], curve[-1], tuple(curve))
            self._peer.entry.store.validation.write_soon(record.to_json())
        for result in curve:
            self._peer.bus.emit(result)
        if self._is_starter and is_untrained:  # so that nobody has to wait for it after the last round
            seconds = self._budget.answers_s / 2 - self._budget.spent_s
            evaluator.measure(snapshot.states, evaluator.original, evaluator.held_out.for_scorecard, seconds)

    def _validate(self, snapshot: _ValidatedStates, *, is_extra: bool, is_last: bool) -> bool:
        """Returns whether these weights have competed for the best checkpoint."""
        found = self._fetch(snapshot, is_last=is_last)
        if found is None and (not is_extra or self._budget.allows(self._last_s)):
            with_answers = is_last or self._budget.should_score(snapshot.tokens)
            into = self._evaluator.measurement(snapshot.states)
            result = self._measure(snapshot, into, is_last=is_last, with_answers=with_answers)
            if with_answers:
                self._budget.record_score(snapshot.tokens, self._last_s, result.questions if result else 0)
            found = SharedResult(result=result, digests=snapshot.digests) if result else None
        if found is None:
            return False
        self._forgetting.check(self._shared.first, found.result)
        if self._rate_watch is not None:
            self._peer.network.run(self._rate_watch.check(self._shared.first, found.result))
        if is_loss_only(found.result, self._shared.first):
            self._show_loss(found)
            return False
        is_new = self._shared.newest is None or self._shared.newest.digests != found.digests
        self._shared.newest = found
        self._shared.newest_loss = None
        may_write = found.digests == snapshot.digests and (is_last or self._fits_write_budget(snapshot, is_extra))
        if is_new or may_write:
            self._record(found.result, snapshot.states if may_write else None)
        return may_write

    def _fits_write_budget(self, snapshot: _ValidatedStates, is_extra: bool) -> bool:
        size = _state_bytes(snapshot.states)
        now = time.monotonic()
        if not ALL_WRITES.allows(size) or (is_extra and size > BEST_BYTES_PER_S * (now - self._written_at)):
            return False
        progress = snapshot.tokens / self._budget.total_tokens
        return self._written_bytes + size <= best_bytes_allowed(progress, now - self._began)

    def _show_loss(self, found: SharedResult) -> None:
        """A result without answers does not compete for the best checkpoint, and keeps the last verdict, since a
        classifier's loss rises with its confidence."""
        shared = self._shared
        if shared.newest_loss is not None and shared.newest_loss.digests == found.digests:
            return
        shared.newest_loss = found
        if not self._has_skipped_answers:
            self._peer.bus.emit(Check("held out", "to save time, some validations skip the answers", 0.0))
        self._has_skipped_answers = True
        verdict = shared.newest.result.verdict if shared.newest else ""
        self._peer.bus.emit(dataclasses.replace(found.result, verdict=verdict or found.result.verdict))

    def _next(self, pause_s: float) -> tuple[_ValidatedStates, bool, bool]:
        """Waits for the next weights to measure: (weights, whether between milestones, whether final)."""
        deadline = time.monotonic() + pause_s
        while True:
            self._wake.clear()
            self._check_open()
            now = time.monotonic()
            finished_at = self._finished_at
            if self._waiting and (finished_at is None or now < finished_at + BACKLOG_S):
                return self._waiting.popleft() or self._snapshot(), False, False
            if finished_at is not None or now >= deadline:
                return self._snapshot(), finished_at is None, finished_at is not None
            self._wake.wait(deadline - now)

    def _fetch(self, snapshot: _ValidatedStates, *, is_last: bool) -> SharedResult | None:
        """Another peer's result in place of one for these weights. Commits of different fragments arrive in any order,
        so the weights of a milestone may differ slightly between peers. Only the final ones have to be the same."""
        total = self._budget.total_tokens
        if is_last and not self._peer.is_complete():  # the others train on
            return None
        tokens = snapshot.tokens if is_last else self._milestone_of(snapshot) * total // MILESTONES
        return self._shared.fetch(
            tokens=tokens, digests=snapshot.digests if is_last else None, between=self._check_open
        )

    def _measure(
        self, snapshot: _ValidatedStates, into: Measurement, *, is_last: bool = False, with_answers: bool = True
    ) -> Validation | None:
        first = self._shared.first
        began_s = self._budget.spent_s
        result = self._evaluator.validate(snapshot.states, into, first, with_answers=with_answers)
        if with_answers:
            self._last_s = self._budget.spent_s - began_s
        if result is None:
            self._peer.bus.emit(skipped_validation(snapshot.tokens, "its answers take too long"))
            return None
        sampling_s = SAMPLES_S + SAMPLE_TIME_SHARE * (time.monotonic() - self._began) - self._sampling_s
        is_whole = with_answers and result.held_out == self._shared.held_out
        result = dataclasses.replace(
            result,
            swarm_tokens=0 if into is self._evaluator.original else snapshot.tokens,
            samples=self._samples(snapshot, into, may_generate=is_whole and (is_last or sampling_s > 0)),
            weights_time=snapshot.time,
            verdict="" if first is None or first.swarm_tokens else change_of(first, result),
        )
        self._shared.first = first or result
        return result

    def _samples(
        self, snapshot: _ValidatedStates, measured: Measurement, *, may_generate: bool
    ) -> list[dict[str, str]]:
        """The answers to the same few prompts each time."""
        held_out = self._evaluator.held_out
        began_s = self._budget.spent_s
        shown = Subset([], (held_out.for_validation.answers or held_out.for_scorecard.answers)[:MAX_SAMPLES])
        if may_generate and measured.covered(shown) != shown:
            self._evaluator.measure(snapshot.states, measured, shown, self._budget.answers_s / 3)
            self._sampling_s += self._budget.spent_s - began_s
        samples = []
        for index in measured.covered(shown).answers:
            example = held_out.dataset.examples[index]
            if not example.is_quotable:
                continue
            answer = measured.answers[index]
            prompt = example.text[-SHOWN_PROMPT_CHARS:] + ("\n" if "messages" in example.row else "")
            samples.append({"prompt": prompt, "text": answer.text[:SHOWN_ANSWER_CHARS]})
            if self._peer.reward is not None:
                samples[-1]["reward"] = "none" if answer.reward is None else f"{answer.reward:.2f}"
        return samples

    def _measure_best_again(self, states: list[GlobalState]) -> list[Validation]:
        """Results on different texts cannot be compared. So a new record begins with the best checkpoint, which stays
        until a later one does better on the new text."""
        numels = {state.fragment: state.weights.numel() for state in states}
        reader = StateReader(numels, len(states[0].buffers), self._store)
        best = reader.states(best_model(self._peer.entry.store, Wanted(len(states), verify=reader.read)))
        if not best:
            return []
        result = self._measure(_ValidatedStates(best, 0.0), self._evaluator.measurement(best))
        return [result] if result and not is_loss_only(result, self._shared.first) else []

    def _record(self, result: Validation, states: list[GlobalState] | None) -> None:
        emit = self._peer.bus.emit
        if states is not None and not self._has_room_for_best(states):
            states = None
        try:
            record = keep_if_best(self._peer.entry.store, result, states, run=self._peer.run)
        except HomeError as error:
            record = None
            emit(Warning(f"the best checkpoint was not written: {error.summary}"))
        emit(result)
        if record is None:
            return
        if record.best is result:
            self._written_at = time.monotonic()
            self._written_bytes += _state_bytes(states or [])
        if is_overfitting(record, self._peer.run) != self._is_overfitting:
            self._is_overfitting = not self._is_overfitting
            has_other_texts = read_member_scores(self._peer.entry.store) and len(self._peer.contributors()[0]) > 1
            advice = OTHER_TEXTS if has_other_texts else KEPT
            emit(overfitting_warning(record, advice) if self._is_overfitting else RECOVERED)

    def _has_room_for_best(self, states: list[GlobalState]) -> bool:
        """A peer whose state is in files needs room for its next checkpoint more than it needs the best one."""
        needed = 2 * _state_bytes(states)
        has_room = not self._store.reserved_disk_bytes(states) or free_bytes(self._peer.entry.folder) >= needed
        if self._had_room and not has_room:
            text = f"the best checkpoint is not updated while less than {format_bytes(needed)} of disk space are free"
            self._peer.bus.emit(Warning(text))
        self._had_room = has_room
        return has_room

    def _check_open(self) -> None:
        if self._is_closed or self._is_abandoned or self._stop.asked:
            raise _Abandoned


def _state_bytes(states: list[GlobalState]) -> int:
    return sum(state.weights.nbytes * (1 + len(state.buffers)) for state in states)
