"""Measures the held-out loss while a run trains in stages, by sending the rows through the pipeline.

The peers compute with their working weights, which move on during a measurement. So the results show the trend and
warn of overfitting, but belong to no checkpoint, and none is kept as the best.
"""

import concurrent.futures
import contextlib
import functools
import logging
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from swarm.checkpoint.scores.validation_record import (
    MILESTONES,
    ValidationRecord,
    change_of,
    extend_curve,
    is_better,
    note_stage_validation,
    read_stage_validations,
)
from swarm.data.base.batch import Batch
from swarm.errors import NetworkError, SwarmError, one_line
from swarm.evaluation.forgetting import ForgettingWatch, forgetting_advice
from swarm.evaluation.measurement import Measurement
from swarm.evaluation.metrics import validation_of
from swarm.evaluation.online.best_checkpoint import RECOVERED, is_overfitting, overfitting_warning
from swarm.evaluation.online.measured_peer import ScoringPeer
from swarm.evaluation.online.rate_watch import RateWatch
from swarm.evaluation.online.shared_validation import SharedResult, SharedValidation
from swarm.evaluation.online.time_budget import SHORTEST_LOSS_S, TimeBudget, skipped_validation
from swarm.evaluation.validation_set import ValidationSet
from swarm.events import Check, Validation
from swarm.peer.data.own_text import own_validation_files
from swarm.train.trainer import Trainer

POLL_S, RETRY_S, CLOSE_S = 0.25, 2.0, 30.0
FEWEST_SEQUENCES = 2
"""The first one also waits for the other stages to warm up"""
ADVICE = "A run in stages keeps no best checkpoint, so consider stopping it"

log = logging.getLogger(__name__)


class StageValidator:
    """Validates a run in stages through its pipeline. Runs on a thread of its own until `close`. One peer with the
    first fragment measures, and the others ask it."""

    def __init__(
        self, peer: ScoringPeer, trainer: Trainer, budget: TimeBudget, rate_watch: RateWatch | None = None
    ) -> None:
        self._peer = peer
        self._trainer = trainer
        self._closed = threading.Event()
        self._budget = budget
        self._rate_watch = rate_watch
        self._shared = SharedValidation(peer.run, peer.network, peer.entry.store)
        self._own_files = own_validation_files(peer.run, peer.entry.files)
        self._record: ValidationRecord | None = None
        self._is_overfitting = False
        self._forgetting = ForgettingWatch(peer.bus, forgetting_advice(peer.run))
        self._thread = threading.Thread(target=self._run, name="validation", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        peer = self._peer
        measured = attempted = -1
        try:
            while not self._closed.wait(POLL_S):
                milestone = MILESTONES * peer.swarm_tokens() // self._budget.total_tokens
                measurer = self._measurer()
                with contextlib.suppress(NetworkError):  # a stage is missing or busy
                    if measurer == peer.network.peer_id:
                        if milestone != measured:
                            if attempted not in (measured, milestone):
                                tokens = attempted * self._budget.total_tokens // MILESTONES
                                peer.bus.emit(skipped_validation(tokens, "a stage was missing or busy"))
                            attempted = milestone
                            self._measure()
                            measured = milestone
                        continue
                    if measurer is not None and peer.run.trusts(measurer):
                        self._follow(measurer)
                self._closed.wait(RETRY_S)
        except Exception as error:  # training matters more
            log.info("validation has ended", exc_info=True)
            if not self._closed.is_set():
                reason = error.summary if isinstance(error, SwarmError) else one_line(error)
                self._peer.bus.emit(Check("held out", f"the model is not measured here: {reason}", 0.0))

    def _measurer(self) -> str | None:
        """This peer if it reads its own text, or the owner, or else the peer with the lowest id. None while a stage
        is missing, since waiting would use up the time budget, and while the stages return to earlier weights."""
        peer = self._peer
        access = self._peer.run.access
        spans = {peer_id: range(*one.serving) for peer_id, one in peer.alive_statuses.items() if one.serving}
        if not all(any(index in span for span in spans.values()) for index in range(peer.run.fragments)):
            return None
        rollback = self._newest_rollback()
        if any(one.serving and one.health and one.health.rollback < rollback for one in peer.alive_statuses.values()):
            return None
        first = [peer_id for peer_id, span in spans.items() if 0 in span]
        if self._own_files is not None and peer.network.peer_id in first:
            return peer.network.peer_id
        owner = access.owner if access is not None else None
        return min(first, key=lambda peer_id: (peer_id != owner, peer_id), default=None)

    def _newest_rollback(self) -> int:
        view = self._peer.run_view
        return view.changes().rollback_number if view is not None else 0

    @functools.cached_property
    def _held_out(self) -> ValidationSet:
        entry = self._peer.entry
        cache = self._peer.home.path / "cache"
        files = self._own_files or entry.files
        return ValidationSet(self._peer.run, files=files, base=entry.base_folder, cache=cache, is_packed=True)

    def _follow(self, peer_id: str) -> None:
        with contextlib.suppress(ValueError):
            found, _ = self._shared.ask(peer_id)
            if found is not None and (self._shared.newest is None or found.result != self._shared.newest.result):
                if found.first is not None and found.first != found.result:
                    self._publish(found.first)
                self._publish(found.result)

    def _measure(self) -> None:
        """The first result has as many rows as the time allows, and the later ones have the same."""
        held_out = self._held_out
        budget = self._budget
        first = self._record.first if self._record else self._stored_first()
        subset = held_out.subset_of(first)
        measured = Measurement(held_out.dataset)
        began_s = budget.spent_s
        rollback = self._newest_rollback()
        if first is None:
            self._shared.first = None
        with budget.spending("the model") as on_progress:
            for index in held_out.dataset.general + subset.losses:
                done = len(measured.covered(subset).losses)
                row = held_out.dataset.examples[index].sequences[0]
                if (loss := self._loss(row, functools.partial(on_progress, done, len(subset.losses)))) is None:
                    return
                measured.add_losses(index, [loss])
                # the speed is unknown until the first step
                limit_s = budget.loss_s if budget.tokens_per_s else SHORTEST_LOSS_S
                if first is None and done + 1 >= FEWEST_SEQUENCES and budget.spent_s - began_s > limit_s:
                    break
        if self._newest_rollback() != rollback:  # some rows were measured on discarded weights
            return
        subset = measured.covered(subset)
        result = validation_of(measured, subset)
        result = replace(
            result,
            swarm_tokens=max(self._peer.swarm_tokens(), self._trainer.tokens),
            held_out=held_out.digest_of(subset),
            weights_time=round(time.time(), 1),
            verdict=change_of(first, result) if first and not first.swarm_tokens else "",
        )
        self._publish(result)
        self._watch_for_overfitting(result)

    def _stored_first(self) -> Validation | None:
        """The baseline from before a restart, unless the text has changed."""
        record = read_stage_validations(self._peer.entry.store)
        return record.first if record is not None and record.held_out.startswith(self._held_out.digest) else None

    def _loss(self, row: Batch, between: Callable[[], None]) -> float | None:
        """None after `close`, and for a loss that is not finite. Raises NetworkError."""
        future = self._peer.network.submit(self._trainer.measure_loss(row))
        while not self._closed.is_set():
            is_done = concurrent.futures.wait([future], POLL_S).done or future.cancelled()
            between()
            if is_done:
                if future.cancelled():
                    return None
                if future.result() is None:
                    self._peer.bus.emit(skipped_validation(self._peer.swarm_tokens(), "the loss is not finite"))
                return future.result()
        future.cancel()
        return None

    def _publish(self, result: Validation) -> None:
        totals = result.totals()  # the other peers need not have this text
        self._shared.first = self._shared.first or totals
        self._shared.newest = SharedResult(result=totals, digests=[])
        note_stage_validation(self._peer.entry.store, result)
        self._peer.bus.emit(result)
        self._forgetting.check(self._shared.first, result)
        if self._rate_watch is not None:
            self._peer.network.run(self._rate_watch.check(self._shared.first, result))

    def _watch_for_overfitting(self, result: Validation) -> None:
        record = self._record or ValidationRecord(result.held_out, result, result, result)
        best = record.best if record.best.swarm_tokens and is_better(record.best, result) else result
        self._record = record = replace(record, best=best, newest=result, curve=extend_curve(record.curve, result))
        if is_overfitting(record, self._peer.run) != self._is_overfitting:
            self._is_overfitting = not self._is_overfitting
            self._peer.bus.emit(overfitting_warning(record, ADVICE) if self._is_overfitting else RECOVERED)
