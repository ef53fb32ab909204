"""Lowers a default learning rate that harms the model.

No formula suits every model and text. So the owner's peer compares each validation with the first one, and after clear
harm returns the run to good weights with a third of the rate. Only the owner can sign that. While it is away, a peer
that sees the harm lowers the rate of its own steps.
"""

from swarm.averaging.averager import Averager
from swarm.averaging.state.control import RATE_CUT
from swarm.checkpoint.amendment_file import next_amendment
from swarm.checkpoint.scores.validation_record import (
    change_of,
    is_baseline,
    is_clearly_better,
    read_validations,
)
from swarm.checkpoint.scores.verdict import TOO_FEW_ROWS
from swarm.events import Validation, Warning
from swarm.home.run_store import RunStore
from swarm.peer.health.recovery import RollbackChoice
from swarm.train.schedule import TrainingSchedule

CLEAR_SHARE = 0.02
"""A loss that moves by less is neither harm nor a gain"""
STRICT_LEVEL = 0.01
"""Lower than that of a verdict, since the test is repeated, and a false alarm discards work"""
HARMFUL_NATS = 0.25
"""A rise of the general loss that is harm unless the held-out loss has fallen"""
WATCHED_SHARE = 0.5
"""The share of the run that is watched. Discarded tokens are not trained again, so a later rollback would leave too
few"""
MAX_CUTS = 3


def has_gained(first: Validation, result: Validation) -> bool:
    """Whether the model has clearly learned something since `first`."""
    if result.reward is None and result.loss < (1 - CLEAR_SHARE) * first.loss:
        return True
    return bool(result.questions) and change_of(first, result, level=STRICT_LEVEL) == "better"


def describe_harm(first: Validation, result: Validation) -> str:
    """What has clearly become worse since `first`. Empty if nothing has."""
    if has_gained(first, result):
        return ""
    if not result.questions and 0 < first.questions <= 2 * first.right:  # a classifier's loss rises with its confidence
        return ""
    change = change_of(first, result, level=STRICT_LEVEL)
    is_worse = change == "worse" or (change == TOO_FEW_ROWS and is_clearly_better(first, result))
    if result.reward is not None:
        return f"the reward has fallen from {first.reward:.2f} to {result.reward:.2f}" if change == "worse" else ""
    if is_worse and result.loss > (1 + CLEAR_SHARE) * first.loss:
        return f"the held-out loss has risen from {first.loss:.2f} to {result.loss:.2f}"
    before = first.general_loss
    after = result.general_loss
    if before is not None and after is not None and after > before + HARMFUL_NATS:
        return f"the loss on general text has risen from {before:.2f} to {after:.2f}, without a gain on held-out text"
    return ""


class RateWatch:
    """Lowers a default learning rate that harms the model. It runs on the network's event loop."""

    def __init__(self, averager: Averager, schedule: TrainingSchedule, store: RunStore) -> None:
        self._averager = averager
        self._schedule = schedule
        self._context = averager.context
        self._choice = RollbackChoice(averager, store)
        self._good: Validation | None = None
        """The result to whose weights a rollback returns"""
        self._is_over = False
        if record := read_validations(store):
            for result in record.curve:
                self._note(record.first, result)

    async def check(self, first: Validation | None, result: Validation) -> None:
        """Judge a new result, and lower the rate if necessary."""
        if first is None or not self._is_watching(first, result):
            return
        self._note(first, result)
        if not (harm := describe_harm(first, result)):
            return
        access = self._context.run.access
        owner = access.owner if access is not None else None
        status = self._context.directory.alive().get(owner or "")
        if owner == self._context.keypair.peer_id:
            await self._lower_for_all(harm)
        elif status is None or not status.held():
            self._is_over = True
            self._schedule.cut_own_rate()
            self._say(harm, "The owner's peer does not train now, so this peer lowers its own rate to a third")

    def _is_watching(self, first: Validation, result: Validation) -> bool:
        averager = self._averager
        changes = averager.changes()
        if self._is_over or not changes.has_default_rate(self._context.run) or changes.rate_cuts >= MAX_CUTS:
            return False
        is_current = all(
            state.control.changes.rollback_number == changes.rollback_number
            and state.control.rollback_tokens < result.swarm_tokens
            for state in averager.states()
        )
        has_baseline = is_baseline(first, averager.total_tokens())
        return is_current and has_baseline and averager.swarm_tokens() < WATCHED_SHARE * averager.total_tokens()

    def _note(self, first: Validation, result: Validation) -> None:
        """A gain at the full rate ends the watch, since a later rise of the loss is overfitting."""
        if has_gained(first, result) and result.swarm_tokens > self._context.run.train.warmup_tokens:
            self._is_over = True
        if result.reward is None and result.loss < (self._good or first).loss and not describe_harm(first, result):
            self._good = result

    async def _lower_for_all(self, harm: str) -> None:
        context = self._context
        before = context.amendments.newest
        tips = await self._choice.choose(self._good.swarm_tokens if self._good else 0)
        if context.amendments.newest is not before:  # the owner has typed a command meanwhile
            return
        changes = self._averager.changes()
        rate = float(f"{RATE_CUT * changes.applied_to(context.run).train.learning_rate:.2g}")
        amendment = next_amendment(
            context.keypair, context.run, before, learning_rate=rate, rate_cuts=changes.rate_cuts + 1, rollback=tips
        )
        self._averager.amendment_exchange.take(amendment)
        self._is_over = tips is None  # the harm remains, and says nothing about the new rate
        how = "returns to earlier weights" if tips else "has no checkpoint of earlier weights, and continues"
        self._say(harm, f"The run {how} with a rate of {rate:g}")

    def _say(self, harm: str, remedy: str) -> None:
        self._context.emit(Warning(f"the default learning rate harms this model: {harm}. {remedy}"))
