"""Measures the swarm's model while a peer trains, and keeps the checkpoint that did best.

A lower training loss can be a worse model, as when a small text is learnt by heart. What counts here is the number of
right answers to held-out questions, and then the held-out loss. The global weights are measured, which an export has,
on a thread of its own and in a model that shares all other tensors with the one that trains.
"""

from __future__ import annotations

import contextlib
import dataclasses
import json
import logging
import math
import threading
import time
from pathlib import Path

from swarm.averaging.spares.keeper import WRITTEN_BYTES_PER_S
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.errors import HomeError, SwarmError, one_line
from swarm.events import Check, Validation, Warning
from swarm.host.home import atomic_write
from swarm.host.memory import FP32_BYTES
from swarm.inference.validation_set import ValidationSet
from swarm.model.fragments import fragments_of
from swarm.model.model_builder import CausalModel
from swarm.model.skeleton import build_skeleton, share_tensors
from swarm.train.life.participant import Participant
from swarm.train.loop.trainer import lower_thread_priority
from swarm.train.storage.checkpoint import BEST_FOLDER, Checkpoint, write_checkpoint
from swarm.train.storage.validation_record import VALIDATION_FILE, ValidationRecord, read_validations

VALIDATION_TIME_SHARE, SHORTEST_PAUSE_S = 0.02, 20.0
LAST_VALIDATION_S, ABANDON_S = 900.0, 30.0

log = logging.getLogger(__name__)


class _Abandoned(Exception):
    """The peer ends."""


class Validator:
    """From the start of a peer's training to `close`. Does nothing at a peer that cannot measure the model."""

    def __init__(self, participant: Participant) -> None:
        self._peer = participant
        self._wake, self._is_closed = threading.Event(), False
        self._thread = threading.Thread(target=self._run, name="validation", daemon=True)
        if self._can_measure():
            self._thread.start()

    def finish(self) -> None:
        """Training is over: measure once more, and wait for it."""
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(LAST_VALIDATION_S)

    def close(self) -> None:
        self._is_closed = True
        self._wake.set()
        if self._thread.is_alive():
            self._thread.join(ABANDON_S)

    def _can_measure(self) -> bool:
        plan = self._peer.plan
        if self._peer.config.no_validation or plan is None or plan.fragment_span != (0, self._peer.run.fragments):
            return False
        assert self._peer.averager is not None
        run, memory = self._peer.run, plan.memory_plan
        # the state that is measured stays in memory while rounds make newer ones
        logits = run.train.sequence_length * plan.planner.sizes[-1].logits
        needed = _state_bytes(self._peer.averager.states()) + 2 * FP32_BYTES * logits
        return (
            memory.main_bytes + needed <= memory.main_limit_bytes
            and (not memory.gpu_bytes or memory.gpu_bytes + needed <= memory.gpu_limit_bytes)
            # Metal crashes when two threads compute (pytorch issue 197805)
            and not any(tensor.is_mps for tensor in self._peer.tensors(0).values())
        )

    def _run(self) -> None:
        lower_thread_priority()
        try:
            with contextlib.suppress(_Abandoned):
                self._measure_forever()
        except Exception as error:  # training matters more
            log.info("validation has ended", exc_info=True)
            reason = error.summary if isinstance(error, SwarmError) else one_line(error)
            if not self._is_closed:
                self._peer.bus.emit(Check("held out", f"the model is not measured here: {reason}", 0.0))

    def _measure_forever(self) -> None:
        peer, entry, averager = self._peer, self._peer.entry, self._peer.averager
        assert averager is not None
        states = averager.states()  # before the text is read, so that a new run is measured at its very start
        held_out = ValidationSet(peer.run, files=entry.files, base=entry.base_folder, cache=peer.home.path / "cache")
        measured, is_last = list[str](), False
        while True:
            began, digests = time.monotonic(), [state.digest for state in states]
            if digests != measured:
                measured, tokens = digests, min(state.tokens for state in states)
                result = held_out.measure(self._model(states), swarm_tokens=tokens, between=self._check_open)
                try:
                    keep_if_best(entry.folder, result, states, held_out=held_out.digest)
                except HomeError as error:
                    peer.bus.emit(Warning(f"the best checkpoint was not written: {error.summary}"))
                peer.bus.emit(result)
            if is_last:
                return
            writing_s = _state_bytes(states) / WRITTEN_BYTES_PER_S
            del states
            is_last = self._wake.wait(
                max(SHORTEST_PAUSE_S, writing_s, (time.monotonic() - began) / VALIDATION_TIME_SHARE)
            )
            self._check_open()
            states = averager.states()

    def _check_open(self) -> None:
        if self._is_closed:
            raise _Abandoned

    def _model(self, states: list[GlobalState]) -> CausalModel:
        model = build_skeleton(self._peer.run)
        for fragment, state in zip(fragments_of(self._peer.run, model), states, strict=True):
            tensors = self._peer.tensors(fragment.index)
            trained = {name: view.to(tensors[name]) for name, view in fragment_layout(fragment).views(state.weights)}
            share_tensors(model, {**tensors, **trained})
        return model


def _state_bytes(states: list[GlobalState]) -> int:
    return sum(state.weights.nbytes * (1 + len(state.buffers)) for state in states)


def keep_if_best(folder: Path, result: Validation, states: list[GlobalState], *, held_out: str) -> None:
    """Note a result in a run's folder, with its `states` if it is the best so far. `held_out`: digest of the text that
    it was measured on; results on another text are forgotten. Raises HomeError."""
    if not math.isfinite(result.loss):
        return
    record = read_validations(folder)
    if record is None or record.held_out != held_out:
        record = ValidationRecord(held_out, result, result, result)
    if record.best is result or (result.right, -result.loss) > (record.best.right, -record.best.loss):
        if result.swarm_tokens:
            write_checkpoint(folder / BEST_FOLDER, Checkpoint(states), num_fragments=len(states), keep=1)
        record = dataclasses.replace(record, best=result)
    record = dataclasses.replace(record, newest=result)
    atomic_write(folder / VALIDATION_FILE, json.dumps(dataclasses.asdict(record), indent=1).encode())
