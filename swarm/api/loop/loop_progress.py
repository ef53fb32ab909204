"""Keeps a loop's data and learning rate in step with the swarm.

Friends shorten a run. That is right only if they read different batches, and if the schedule follows the swarm
instead of the loop's own count. Where swarm can see to that, it does. Otherwise the script gets an error.
"""

import contextlib
import itertools

from swarm.api.loop.batch_order import FirstRows, is_same_order
from swarm.api.loop.batch_share import BatchShare, Skipping, own_interval
from swarm.api.loop.loop_notes import MAX_PASSES, BatchOrder, Notes
from swarm.api.loop.loop_participant import LoopParticipant
from swarm.api.loop.messages import Messages
from swarm.api.loop.schedule import OwnSchedule, SwarmSchedule
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.state.contributor_history import recent_contributors
from swarm.errors import ConfigError

FIRST_COMPARED_PASSES = 16
"""Orders are compared after this many passes, and whenever their number has doubled"""
MAX_LAG = 0.1
"""The share of the run by which a peer's data or own schedule may be behind the swarm"""
SPARE_ROUNDS = 2
"""The position is an estimate, so the data of this many rounds is kept for the end of the run"""


class LoopMistake(ConfigError):
    """The script would lose something by training with friends. Its weights are sound, so it leaves in order."""


class SameBatches(LoopMistake):
    """Its uncommitted steps repeat another peer's, and should not count."""


class LoopProgress:
    """Use it on the training thread. `steps` is the length of the run for this script."""

    def __init__(
        self,
        participant: LoopParticipant,
        tensors: SharedTensors,
        schedule: SwarmSchedule | None,
        messages: Messages,
        steps: int,
    ) -> None:
        self._participant = participant
        self._notes = participant.notes
        self._tensors = tensors
        self._schedule = schedule
        self.own_schedule = OwnSchedule(tensors.optimizer)
        self._messages = messages
        self._steps = steps
        self._rows = FirstRows(participant.run.run_id.encode()[-32:])
        self._share: BatchShare | None = None
        self._next_compared = FIRST_COMPARED_PASSES
        self._order: BatchOrder | None = None
        self._has_published_epochs = False
        self._restored = 0
        self._start = 0
        self._taken = 0
        """The steps of the loop since this start"""
        self._read_before = 0
        """The steps in which the loop repeats what it has read at an earlier start"""

    def watch(self, hooks: contextlib.ExitStack) -> None:
        """Get the notes of the other peers, and add hooks to the model until `hooks` closes."""
        self._notes.fetch()
        self._rows.watch(self._tensors.model, hooks)

    def begin(self, position: int, restored: int) -> None:
        """The run is at `position`, and the script has restored its own checkpoint of the step `restored`, or of 0."""
        self._start = position
        self._restored = restored

    def batch_share(self, position: int) -> BatchShare:
        """Return this peer's share of the batches, which each later step keeps up to date."""
        if self._share is None:
            self._share = BatchShare()
            self._share.skipping = self._skipping(position)
        return self._share

    @property
    def is_at_last_step(self) -> bool:
        """Whether the loop has taken or skipped exactly its `steps`."""
        skipped = round(self._share.skipped_steps) if self._share else 0
        return self._restored + self._taken + skipped == self._steps

    def before_step(self, position: int) -> bool:
        """Set the learning rate, and return whether the step has a batch that is worth training on.

        Raises:
            LoopMistake: The loop reads another peer's batches, or its schedule cannot follow the swarm.
        """
        self._rows.note_step()
        if self._rows.passes >= self._next_compared and self._next_compared <= MAX_PASSES:
            self._compare_order()
        if self._schedule is None:
            self._check_own_schedule(position)
        else:
            self._follow(self._schedule, position)
        self._taken += 1
        return self._taken > self._read_before

    def after_step(self, position: int) -> None:
        self.own_schedule.after_step()
        if self._share is not None:
            self._share.note_step()
            self._share.skipping = self._skipping(position)

    def save(self) -> None:
        """Note how far the loop has read. Call it with each checkpoint."""
        self._rows.read_repeats()
        if self._order is not None:
            update = {"steps": self._taken, "has_come_round": self._rows.has_come_round}
            self._notes.add(Notes(orders=[self._order.model_copy(update=update)]))

    def _steps_of_others(self, position: int) -> int:
        return position - self._restored - self._taken

    # -- Data ---------------------------------------------------------------------------------------------------------

    def _skipping(self, position: int) -> Skipping:
        participant = self._participant
        behind = self._steps_of_others(position)
        spare = (
            SPARE_ROUNDS * participant.run.averaging.tokens_per_round * position / participant.outcome.total_tokens()
        )
        state = participant.outcome.states()[0]
        trained = recent_contributors(state.contributor_history, state.version)
        interval = own_interval(participant.network.peer_id, participant.other_trainers(), trained)
        return Skipping(max(self._start - self._restored, behind - MAX_LAG * self._steps), behind - spare, interval)

    def _compare_order(self) -> None:
        """Of two peers with one order, the one that is behind leaves. It publishes nothing, so the other stays."""
        me = self._participant.network.peer_id
        tracks = [track[: self._next_compared] for track in self._rows.tracks]
        self._next_compared *= 2
        order = BatchOrder(
            peer_id=me, start=self._start, tracks=tracks, steps=self._taken, is_divided=self._share is not None
        )
        if not (order.is_divided or self._read_before):
            self._refuse_order_of_others(order)
            self._skip_own_earlier_batches(order)
        self._order = order
        self._notes.publish(Notes(orders=[order]))

    def _refuse_order_of_others(self, own: BatchOrder) -> None:
        for other in self._notes.known.orders:
            is_ahead = other.peer_id != own.peer_id and other.passes >= own.passes
            if is_ahead and any(itertools.starmap(is_same_order, itertools.product(own.tracks, other.tracks))):
                raise SameBatches(
                    "this script reads the same batches as another peer of its run",
                    why="their order is fixed, so the run would be complete before its data has been read",
                    do="loop over optimizer.batches(loader) in all scripts, or shuffle the data with optimizer.seed",
                )

    def _skip_own_earlier_batches(self, own: BatchOrder) -> None:
        """A script without checkpoints of its own begins its data again. That loses nothing once it has read all."""
        orders = self._notes.known.orders
        earlier = [one for one in orders if one.peer_id == own.peer_id and one.start < own.start]
        same = [one for one in earlier if is_same_order(own.tracks[0], one.tracks[0])]
        if not same or self._restored or any(one.has_come_round for one in same):
            return
        # A friend who divides the data has gone on from there.
        is_continued = any(one.is_divided for one in orders)
        self._read_before = own.start if is_continued else min(own.start, max(one.steps for one in same))
        if self._read_before > self._taken:
            self._messages.skipping(self._read_before)

    # -- Learning rate ------------------------------------------------------------------------------------------------

    def _follow(self, schedule: SwarmSchedule, position: int) -> None:
        share = self._share or BatchShare()
        was_skipped = getattr(self._tensors.optimizer, "step_was_skipped", False)  # by accelerate's GradScaler
        place = self._restored + self._taken + (share.skipped_steps if self._taken else 0)
        schedule.observe(place, is_regular=not (was_skipped or share.has_skipped_pass))
        schedule.noted_epochs = self._notes.known.epochs.get(schedule.name)
        epochs = schedule.epochs
        if epochs is not None and epochs != schedule.noted_epochs and not self._has_published_epochs:
            self._has_published_epochs = True
            self._notes.publish(Notes(epochs={schedule.name: epochs}))
        if schedule.lacks_epochs and 2 * position >= self._steps and self._is_shortened(position):
            raise LoopMistake(
                "the scheduler cannot follow the swarm",
                why="the run is half over, and no peer has stepped it yet, so the length of an epoch is unknown",
                do="pass steps_per_epoch to swarm.Optimizer, and run the script again",
            )
        schedule.move_to(min(position, self._steps - 1), restored=self._restored)

    def _check_own_schedule(self, position: int) -> None:
        self.own_schedule.before_step()
        if self._is_shortened(position) and self.own_schedule.counts_own_steps():
            raise LoopMistake(
                "the learning rate follows this script's own steps",
                why="friends shorten the run, so it would end before the schedule does",
                do="pass the scheduler to swarm.Optimizer, or compute the rate from optimizer.position",
            )

    def _is_shortened(self, position: int) -> bool:
        return self._steps_of_others(position) > MAX_LAG * self._steps and not self._participant.is_alone()
