"""Measures the held-out loss while a run trains in stages, by sending the rows through the pipeline.

The peers compute with their working weights, which move on during a measurement. So the results show the trend and
warn of overfitting, but belong to no checkpoint, and none is kept as the best.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import hashlib
import logging
import threading
import time

from swarm.data.base.batch import Batch
from swarm.data.text.tokenizer import load_tokenizer
from swarm.errors import ConfigError, NetworkError, SwarmError, one_line
from swarm.evaluation.validation_set import (
    MILESTONES,
    OVERFITTING,
    validation_batches,
    validation_sequences,
    without_padding,
)
from swarm.events import Check, Validation, Warning
from swarm.model.architecture import architecture
from swarm.model.loss import mean_loss
from swarm.participant.participant import Participant
from swarm.train.loop.stage import StageTrainer
from swarm.train.storage.validation_record import is_better, is_clearly_better
from swarm.units import format_count

POLL_S, RETRY_S, CLOSE_S = 0.25, 2.0, 30.0

log = logging.getLogger(__name__)


class StageValidator:
    """Runs on a thread of its own until `close`. Of the peers that serve the first fragment, only one measures."""

    def __init__(self, peer: Participant, trainer: StageTrainer) -> None:
        self._peer, self._trainer, self._closed = peer, trainer, threading.Event()
        self._results: list[Validation] = []
        self._is_overfitting = False
        self._thread = threading.Thread(target=self._run, name="validation", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closed.set()
        self._thread.join(CLOSE_S)

    def _run(self) -> None:
        rows, measured = None, -1
        try:
            while not self._closed.wait(POLL_S):
                milestone = MILESTONES * self._peer.swarm_tokens() // self._peer.run.train.total_tokens
                if milestone != measured and self._is_responsible():
                    rows = rows or self._read_rows()
                    self._measure(rows)
                    measured = milestone
        except Exception as error:  # training matters more
            log.info("validation has ended", exc_info=True)
            if not self._closed.is_set():
                reason = error.summary if isinstance(error, SwarmError) else one_line(error)
                self._peer.bus.emit(Check("held out", f"the model is not measured here: {reason}", 0.0))

    def _is_responsible(self) -> bool:
        """The owner, or else the peer with the lowest id."""
        peer, access = self._peer, self._peer.run.access
        first = [peer_id for peer_id, one in peer.alive_statuses.items() if one.serving and one.serving[0] == 0]
        owner = access.owner if access is not None else None
        return min(first, key=lambda peer_id: (peer_id != owner, peer_id), default=None) == peer.network.peer_id

    def _read_rows(self) -> list[Batch]:
        run, entry = self._peer.run, self._peer.entry
        vocabulary = architecture(run).get_text_config().vocab_size
        batches = validation_batches(
            run,
            load_tokenizer(run, rows=vocabulary, base=entry.base_folder),
            vocabulary=vocabulary,
            sequences=validation_sequences(run),
            files=entry.files,
            cache=self._peer.home.path / "cache",
        )
        rows = [without_padding(row) for batch in batches.values() for row in batch.split(1) if row.num_targets]
        if not rows:
            raise ConfigError("none of the text on this machine is held out")
        return rows

    def _measure(self, rows: list[Batch]) -> None:
        losses = []
        for row in rows:
            if (loss := self._loss(row)) is None:
                return
            losses.append((loss, row.num_targets))
        digest = hashlib.sha256(b"".join(row.tokens.numpy().tobytes() for row in rows)).hexdigest()[:32]
        result = Validation(
            max(self._peer.swarm_tokens(), self._trainer.tokens),
            round(mean_loss(losses), 4),
            targets=sum(row.num_targets for row in rows),
            held_out=digest,
            weights_time=round(time.time(), 1),
        )
        self._peer.bus.emit(result)
        self._watch_for_overfitting(result)

    def _loss(self, row: Batch) -> float | None:
        """Waits while a stage is missing or busy. None after `close`, and for a loss that is not finite."""
        while not self._closed.is_set():
            future = self._peer.network.submit(self._trainer.measure_loss(row))
            while not concurrent.futures.wait([future], POLL_S).done:
                if self._closed.is_set():
                    future.cancel()
                    return None
            with contextlib.suppress(NetworkError, concurrent.futures.CancelledError):
                return future.result()
            self._closed.wait(RETRY_S)
        return None

    def _watch_for_overfitting(self, result: Validation) -> None:
        earlier = self._results[0] if self._results else result
        best = earlier if is_better(earlier, result) else result
        self._results = [best, *self._results[1:][-1:], result]
        is_overfitting = [is_clearly_better(best, one) for one in self._results[1:]] == [True, True]
        if is_overfitting and not self._is_overfitting:
            self._peer.bus.emit(
                Warning(
                    f"overfitting: the model was better on held-out text at {format_count(best.swarm_tokens)} tokens "
                    f"(loss {best.loss:.3f}, now {result.loss:.3f}). A run in stages keeps no best checkpoint, so "
                    "consider stopping it",
                    OVERFITTING,
                )
            )
        elif self._is_overfitting and not is_overfitting:
            text = "the model is no longer worse on held-out text than before"
            self._peer.bus.emit(Warning(text, OVERFITTING, is_over=True))
        self._is_overfitting = is_overfitting
