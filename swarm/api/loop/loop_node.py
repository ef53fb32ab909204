"""A `Node` whose weights are trained by the user's loop. All methods run on the thread of that loop."""

from __future__ import annotations

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import torch

from swarm.api.loop.frozen_sample import check_and_share
from swarm.api.loop.loop_run import check_same_model, stored_or_new_run
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.averager import Averager
from swarm.config import PeerConfig, RunConfig
from swarm.events import Bus, Warning
from swarm.host.home import Home
from swarm.host.retention import FULL_RETENTION
from swarm.participant.leave import FINAL_ROUND_S
from swarm.participant.node import Node
from swarm.participant.restore import LocalWeights
from swarm.participant.run_folder import RunChoice, resumed_run
from swarm.train.loop.meter import TrainingMeter
from swarm.train.optim.adamw import ramp

POLL_S = 0.05
MAX_RATE_RATIO = 3.0
"""A peer whose learning rate differs more from the run's is warned"""


class LoopNode(Node):
    rounds: Averager
    """the averager, also after `close`"""

    def __init__(
        self,
        config: PeerConfig,
        home: Home,
        bus: Bus,
        tensors: SharedTensors,
        draft: RunConfig,
        *,
        on_run: Callable[[Path], None],
    ) -> None:
        """Start, resume or join a run, and load its newest weights. `draft`: the settings of a new run."""
        self.meter = TrainingMeter()
        self._tensors, self._optimizer, self._draft = tensors, tensors.optimizer, draft
        self._starts = tensors.initial_states()
        self._was_written, self._discards = False, 0
        self._steps_since_restart: int | None = None
        """None while the optimizer's state fits the weights"""
        super().__init__(config, home, bus, on_run=on_run)

    def _choose_run(self) -> RunChoice:
        if self.config.initial_peers or self.config.run_id:
            return RunChoice(resumed_run(self.config, self.home), None)
        run = stored_or_new_run(self._draft, self._starts, self.home, self.network.peer_id)
        is_owner = run.access is not None and run.access.owner == self.network.peer_id
        self.config = dataclasses.replace(self.config, new_swarm=is_owner)
        return RunChoice(run, None)

    def _load(self, choice: RunChoice) -> None:
        tensors, states = self._tensors, self._starts
        check_same_model(self.run, tensors.config)
        assert self.run.loop is not None
        check_and_share(tensors.frozen, self.run.loop.frozen_digest, self.network, self.entry.folder)
        own_rate, rate = self._draft.train.learning_rate, self.run.train.learning_rate
        if not 1 / MAX_RATE_RATIO <= own_rate / rate <= MAX_RATE_RATIO:
            self.bus.emit(Warning(f"the learning rate is {own_rate:g} here and {rate:g} in the run; use the same one"))
        valid = {
            index: [state.digest] == self.run.initial_digests[index : index + 1] for index, state in states.items()
        }
        weights = LocalWeights(tensors.fragments, tensors.parameters, states, valid)
        self.restore(weights, spare_disk=0, retention=FULL_RETENTION)
        assert self.averager is not None
        self.rounds = self.averager
        self.write_checkpoint()  # the initial weights may be on no other disk
        self.rounds.context.watch_writes(self._before_write)
        self._begin_training(self.meter)
        tensors.write_model()
        if self.swarm_tokens() and not self._optimizer.state:
            self._steps_since_restart = 0
        self.start_averaging()

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Wraps an optimizer step. Afterwards the model receives what rounds have changed."""
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._scaled_rate())
            for index in self.rounds.held():
                stack.enter_context(self.rounds.weights_lock(index))
            yield
            self._tensors.read_model()
            self.rounds.trained(1)
        self.meter.count(1)
        self.apply_rounds()

    @contextlib.contextmanager
    def _scaled_rate(self) -> Iterator[None]:
        """Several peers take longer steps (averaging/state/scaling.py), and the owner may change the rate. The first
        steps of a new optimizer on trained weights are shorter, while it estimates its moments."""
        factor = self.rounds.learning_rate() / self.run.train.learning_rate
        if self._steps_since_restart is not None:
            self._steps_since_restart += 1
            factor *= ramp(self._steps_since_restart, self.run.train.ramp_steps)
        rates = [(group, group["lr"]) for group in self._optimizer.param_groups if group.get("lr") is not None]
        try:
            for group, rate in rates:
                group["lr"] = rate * factor
            yield
        finally:
            for group, rate in rates:
                group["lr"] = rate

    def apply_rounds(self, *, wait_s: float = 0.0) -> None:
        """Write to the model what rounds have changed. The model must be unchanged since the last step."""
        self.boundary.run_pending(wait_s=wait_s)
        if not self._was_written:
            return
        self._was_written = False
        self._tensors.write_model()
        if (discards := sum(ledger.num_discards for ledger in self.rounds.ledgers().values())) != self._discards:
            self._discards, self._steps_since_restart = discards, 0
            self._optimizer.state.clear()  # its moments belong to weights that were discarded

    def discard_if_diverged(self) -> None:
        """No round accepts weights that are not finite, so this peer would never contribute again."""
        if not all(bool(one.detach().sum(dtype=torch.float32).isfinite()) for one in self._tensors.parameters.values()):
            self.bus.emit(Warning("training has diverged: weights are not finite. Continuing from the swarm's weights"))
            for ledger in self.rounds.ledgers().values():
                ledger.discard_drift()
                ledger.write_pending_updates()
            self.apply_rounds()

    def _before_write(self, fragment: int) -> None:
        self._was_written = True

    def awaits_last_round(self) -> bool:
        """Whether the steps that this peer has taken complete the run, once they are committed."""
        trained = min(ledger.state.tokens + ledger.pending_tokens for ledger in self.rounds.ledgers().values())
        return trained >= self.rounds.total_tokens()

    def wait_while(self, condition: Callable[[], bool], *, timeout_s: float = FINAL_ROUND_S) -> None:
        """Follow the rounds without training, at most until it is time to leave."""
        deadline = time.monotonic() + timeout_s
        while condition() and self.leave_reason() is None and time.monotonic() < deadline:
            self.apply_rounds(wait_s=POLL_S)

    def others_train(self) -> bool:
        return any(status.held() and not status.leaving for status in self.network.directory.alive().values())
