"""What a peer with the whole model does when its loss explodes, or its gradients are not finite.

1. It says so, discards its drift, and continues from the swarm's weights at a lower rate. This suffices if the cause
   was its own, and costs the others nothing.
2. If the loss is bad again, the swarm's weights may be. The owner's peer rolls the run back to its newest checkpoint
   from before the trouble, with a lower rate for all. Other peers repeat step 1, and wait for the owner.
3. If that fails too, the peer stops with an error.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from pathlib import Path

from swarm.averaging.averager import Averager
from swarm.errors import SwarmError
from swarm.events import Warning
from swarm.train.storage.amendment_file import kept_versions, next_amendment

LOSS_WINDOW_STEPS, REFERENCE_STEPS = 9, 5
EXPLODED_NATS = 4.0
"""the loss has exploded if its median is this far above that of this peer's first steps in the phase"""
GOOD_NATS = 1.0
"""the weights count as good while the median loss is at most this far above the lowest one"""
RECOVERY_RATE_FACTOR = 0.25
MAX_RECOVERIES = 2
RECOVERED_STEPS = 500
"""After this many steps with a good loss the peer has recovered"""
ROLLBACK_WAIT_S = 300.0
DIVERGED_TOPIC = "diverged"


class Recovery:
    """`on_loss` runs on the training thread and `poll` on the network's event loop. `folder`: of the run."""

    def __init__(self, averager: Averager, folder: Path) -> None:
        self.error: SwarmError | None = None
        """why this peer must stop"""
        self._averager, self._context, self._folder = averager, averager.context, folder
        self._unseen: deque[float] = deque()
        self._recent: deque[float] = deque(maxlen=LOSS_WINDOW_STEPS)
        self._first: list[float] = []
        self._phase, self._lowest, self._good_tokens, self._good_steps = 0, math.inf, averager.swarm_tokens(), 0
        self._attempts, self._waits_until = 0, -math.inf
        self._rollbacks = self._applied_rollbacks()

    def on_loss(self, loss: float) -> None:
        """Record the loss of an inner step; infinite if the step was skipped."""
        self._unseen.append(loss if math.isfinite(loss) else math.inf)

    def poll(self, now: float) -> None:
        if (rollbacks := self._applied_rollbacks()) != self._rollbacks:
            self._rollbacks, self._averager.rate_factor = rollbacks, 1.0
            if not self._attempts:  # the owner may have chosen early weights, whose loss is much higher
                self._first, self._lowest = [], math.inf
            self._forget_losses()
            self._waits_until = now + ROLLBACK_WAIT_S if self._is_rolling_back() else -math.inf
        if not self._has_diverged() or now < self._waits_until or self.error is not None:
            return
        self._attempts, self._good_steps = self._attempts + 1, 0
        if self._attempts == 1:
            self._context.emit(
                Warning(
                    "training has diverged: the loss has exploded or is not finite. Rolling back to earlier weights "
                    "with a lower learning rate",
                    DIVERGED_TOPIC,
                )
            )
        for ledger in self._averager.ledgers().values():
            ledger.discard_drift()
            self._context.schedule_at_boundary(ledger.write_pending_updates)
        self._forget_losses()
        if self._attempts > MAX_RECOVERIES:
            self.error = SwarmError(
                "training has diverged, and two rollbacks with a lower learning rate have failed",
                why="the loss has exploded or is not finite",
                do="the run's owner can return to an earlier checkpoint with swarm run rollback, and lower the rate"
                " with swarm run set --learning-rate; then start again",
            )
            return
        self._averager.rate_factor *= RECOVERY_RATE_FACTOR
        if self._attempts == MAX_RECOVERIES and self._expect_rollback():
            self._waits_until = now + ROLLBACK_WAIT_S

    def _has_diverged(self) -> bool:
        tokens = self._averager.swarm_tokens()
        if (phase := self._context.run.phase_at(tokens)) != self._phase:  # another objective has another loss
            self._phase, self._first, self._lowest = phase, [], math.inf
        steps = len(self._unseen)
        for _ in range(steps):
            self._recent.append(loss := self._unseen.popleft())
            if len(self._first) < REFERENCE_STEPS and loss < math.inf:
                self._first.append(loss)
        if len(self._recent) < LOSS_WINDOW_STEPS:
            return False
        loss = statistics.median(self._recent)
        if loss == math.inf or (self._first and loss > statistics.median(self._first) + EXPLODED_NATS):
            return True
        self._lowest = min(self._lowest, loss)
        if steps and loss <= self._lowest + GOOD_NATS:
            self._good_tokens, self._good_steps = tokens, self._good_steps + steps
        if self._attempts and self._good_steps >= RECOVERED_STEPS:
            self._attempts, self._averager.rate_factor = 0, 1.0
            self._context.emit(Warning("training has recovered", DIVERGED_TOPIC, is_over=True))
        return False

    def _expect_rollback(self) -> bool:
        """Whether a rollback may come. The owner's peer asks for it here."""
        run, keypair = self._context.run, self._context.keypair
        owner = run.access.owner if run.access is not None else None
        if owner != keypair.peer_id:
            return owner in self._context.directory.alive()
        good = [kept for kept in kept_versions(self._folder, run) if kept.tokens <= self._good_tokens]
        if good:
            rate = RECOVERY_RATE_FACTOR * self._averager.changes().applied_to(run).train.learning_rate
            self._averager.amendment_exchange.take(
                next_amendment(keypair, run, self._context.amendments.newest, learning_rate=rate, rollback=good[-1])
            )
        return bool(good)

    def _applied_rollbacks(self) -> list[int]:
        return [state.control.changes.rollback_number for state in self._averager.states()]

    def _is_rolling_back(self) -> bool:
        return min(self._rollbacks) < self._averager.changes().rollback_number

    def _forget_losses(self) -> None:
        self._unseen.clear()
        self._recent.clear()
