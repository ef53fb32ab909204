"""A `BaseParticipant` whose weights are trained by the user's loop. All methods run on the thread of that loop."""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from swarm.api.loop.data_evidence import DataEvidence
from swarm.api.loop.frozen_sample import check_and_share
from swarm.api.loop.local_parameters import LocalParameters, check_shared
from swarm.api.loop.loop_notes import LoopNotes
from swarm.api.loop.loop_run import RUN_KEY, check_same_model, checkpoint_step, new_run, stored_run
from swarm.api.loop.schedule import scaled_rate
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.api.loop.weight_copies import WeightCopies
from swarm.averaging.averager import Averager
from swarm.averaging.run_view import RunView
from swarm.averaging.state import outer_step
from swarm.averaging.state.ledger import Ledger
from swarm.averaging.state.result_size import size_limit, size_of
from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError
from swarm.events import Bus, Event, Round, Warning
from swarm.home.home import Home
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.model.specs import FragmentSpec
from swarm.peer.callbacks import PeerCallback
from swarm.peer.join.restore import LocalWeights
from swarm.peer.join.run_folder import RunChoice, resumed_run
from swarm.peer.leave import FINAL_ROUND_S
from swarm.peer.participant import BaseParticipant
from swarm.train.meter import TrainingMeter
from swarm.train.optim.adamw import ramp

POLL_S = 0.05
MAX_RATE_RATIO = 3.0
"""A peer whose learning rate differs more from the run's is warned"""


class LoopParticipant(BaseParticipant):
    """A training script's part in a run.

    `draft` has the settings of the run that `join` starts if there is none to resume or to join."""

    rounds: Averager
    """the averager, also after `close`"""
    outcome: RunView
    """`rounds`, or after `take_result` the server of the result"""

    def __init__(
        self,
        config: PeerConfig,
        home: Home,
        bus: Bus,
        tensors: SharedTensors,
        draft: RunConfig,
        callbacks: Sequence[PeerCallback],
    ) -> None:
        self.meter = TrainingMeter()
        self._tensors, self._optimizer, self._draft = tensors, tensors.optimizer, draft
        self.steps = round(draft.train.steps)
        """The length of the run in this script's steps"""
        self.rate_factor = 1.0
        """The factor on the learning rate of the step that is under way"""
        self.unread_batches = 0
        """The batches whose steps are in a sharded model, but not yet in the weights that rounds read"""
        self._starts = tensors.initial_states(outer_step.num_buffers(draft))
        self.script_weights = list(self._starts.values())
        """what the script has loaded into the model; kept until its first step"""
        group = self._optimizer.param_groups[0]
        # an optimizer that has completed its run is being used for another one
        self._restored_id = group.get(RUN_KEY) if checkpoint_step(group, self.steps) < self.steps else None
        self.is_resumed, self._discards = False, 0
        self._copies: WeightCopies | None = None
        """None unless a round has written to the weights since the last `apply_rounds`"""
        self._unused_rounds: list[Round] = []
        self.savers: list[Callable[[], None]] = []
        """They store more of the script's state with each checkpoint"""
        bus.listen(self._on_event)
        self._steps_since_restart: int | None = None
        """None while the optimizer's state fits the weights"""
        super().__init__(config, home, bus, callbacks)

    def _choose_run(self) -> RunChoice:
        if self.config.initial_peers or self.config.run_id:
            return RunChoice(resumed_run(self.config, self.home), None)
        stored = stored_run(self._draft, self.home, self._restored_id)
        run, self.is_resumed = stored or new_run(self._draft, self._starts, self.network.peer_id), stored is not None
        is_owner = run.access is not None and run.access.owner == self.network.peer_id
        self.config = dataclasses.replace(self.config, new_swarm=is_owner)
        return RunChoice(run, None)

    def _own_fragments(self) -> Sequence[FragmentSpec]:
        return self._tensors.fragments

    def take_result(self) -> None:
        """Make `outcome` report the agreed result, which may be another peer's."""
        if self.handover is not None and not self.handover.agreement().missing_fragments:
            self.outcome = self.handover.server

    def _load(self, choice: RunChoice) -> None:
        tensors, states = self._tensors, self._starts
        check_same_model(self.run, tensors.config)
        if (num_buffers := outer_step.num_buffers(self.run)) != len(states[0].buffers):  # another's run was joined
            states = tensors.initial_states(num_buffers)
        assert self.run.loop is not None and self.run.access is not None
        self.local = LocalParameters(tensors, self.entry.store, self.bus)
        self.local.serve(self.network)
        self.evidence = DataEvidence(self.entry.store, is_resumed=self.is_resumed, ranks=tensors.ranks)
        self.notes = LoopNotes(self.run, self.network, self.entry.store.loop_notes)
        check_shared(self.network, self.run.access.owner or "")
        is_restored = self._optimizer.param_groups[0].get(RUN_KEY) == self.run.run_id
        if not (is_restored and self.local.file.exists()):  # else its checkpoint has changed frozen parameters
            check_and_share(tensors.frozen, self.run.loop.frozen_digest, self.network, self.entry.store)
        own_rate, rate = self._draft.train.learning_rate, self.run.train.learning_rate
        if not is_restored and not 1 / MAX_RATE_RATIO <= own_rate / rate <= MAX_RATE_RATIO:
            self.bus.emit(Warning(f"the learning rate is {own_rate:g} here and {rate:g} in the run; use the same one"))
        valid = {
            index: [state.digest] == self.run.initial_digests[index : index + 1] for index, state in states.items()
        }
        weights = LocalWeights(tensors.fragments, tensors.parameters, states, valid)
        self.restore(weights, spare_disk=0, retention=FULL_RETENTION)
        assert self.averager is not None and self.schedule is not None
        self.rounds = self.outcome = self.averager
        self._schedule = self.schedule
        self.try_checkpoint()  # the initial weights may be on no other disk
        self._begin_training(self.meter)
        self.rounds.context.watch_writes(self)
        tensors.write_model()
        self.evidence.note_position(self.trained_steps(), tolerance=self.run.averaging.tokens_per_round)
        self.start_averaging()

    def wait_for_company(self) -> None:
        """Wait for the peers that may have trained on without this one. Raises NobodyAnswers after the join timeout."""
        keeper = self.company
        assert keeper is not None
        try:
            while keeper.company.is_returning and self.leave_reason() is None:
                if error := keeper.overdue(self.config.join_timeout_s):
                    raise error
                self.apply_rounds(wait_s=POLL_S)
        except BaseException:
            self.stop_and_save()  # or the last stop's uncommitted steps would be lost
            raise

    def continue_from(self, step: int, *, was_loaded: bool) -> bool:
        """Reconcile the run with a script that has restored `step`: the one that is further provides the weights.
        Returns whether that is the script. `was_loaded`: it has overwritten the weights that it got from the run."""
        if step:
            self.evidence.accept()
        if was_loaded:
            self._tensors.read_model()
            self.script_weights = list(self._tensors.initial_states().values())
        ahead = step * self.rounds.total_tokens() // self.steps - self.trained_steps()
        self._steps_since_restart = 0 if ahead < 0 and not (step or self._optimizer.state) else None
        leads = ahead >= 0 and not (self.others_train() or self.is_complete())
        self.local.load(keep_values=leads)
        if leads and ahead:
            with self.locked():
                self._tensors.load(self.script_weights)
                self.rounds.trained(ahead)
        elif was_loaded and not leads:
            self._discard(Ledger.discard_stale_work)
        return leads

    @contextlib.contextmanager
    def locked(self) -> Iterator[None]:
        """Keeps rounds away from weights and counts. Halfway through a commit, its steps are not counted at all."""
        ledgers = self.rounds.ledgers().values()
        with _holding([*(ledger.weights_lock for ledger in ledgers), *(ledger.lock for ledger in ledgers)]):
            yield

    @contextlib.contextmanager
    def stepping(self) -> Iterator[None]:
        """Wraps an optimizer step. Afterwards the model receives what rounds have changed."""
        self.rate_factor = self._next_rate_factor()
        with scaled_rate(self._optimizer, self.rate_factor), self._weights_locked():
            yield
            self.unread_batches += self._tensors.ranks
            if self._tensors.is_read_due():
                self._count_unread()
        self.check_data(is_last=self.awaits_last_round())
        self.meter.count(self._tensors.ranks)
        self.apply_rounds()

    def read_steps(self) -> None:
        """Let rounds see all steps that the model has taken, and count them."""
        if self.unread_batches:
            with self._weights_locked():
                self._count_unread()

    def _count_unread(self) -> None:
        batches, self.unread_batches = self.unread_batches, 0
        if self._tensors.read_model():
            self.rounds.trained(batches)

    def _weights_locked(self) -> contextlib.AbstractContextManager[None]:
        return _holding(map(self.rounds.weights_lock, self.rounds.held()))

    def check_data(self, *, is_last: bool) -> None:
        """Compare the script's data with that of its run. Raises ConfigError if the gradients of this step show that
        the script has other data than its run."""
        self.evidence.check_step(is_last=is_last, has_local_weights=self.local.has_changed)

    def _next_rate_factor(self) -> float:
        """Several peers take longer steps (averaging/state/scaling.py), and the owner may change the rate. The first
        steps of a new optimizer on trained weights are shorter, while it estimates its moments."""
        factor = self._schedule.learning_rate() / self.run.train.learning_rate
        if self._steps_since_restart is not None:
            self._steps_since_restart += 1
            factor *= ramp(self._steps_since_restart, self.run.train.ramp_steps)
        return factor

    def apply_rounds(self, *, wait_s: float = 0.0) -> None:
        """Write to the model what rounds have changed. The model must be unchanged since the last step."""
        self.boundary.run_pending(wait_s=wait_s)
        self.check_accepted()
        if self._copies is None:
            return
        discards = sum(ledger.num_discards for ledger in self.rounds.ledgers().values())
        self._tensors.write_round(self._copies, clears_state=discards != self._discards)
        self._copies = None
        if discards != self._discards:
            self._discards, self._steps_since_restart = discards, 0

    def discard_if_diverged(self) -> None:
        """Discard the drift if a weight is not finite. No round accepts weights that are not finite, so this peer would
        never contribute again."""
        if not self._tensors.are_finite():
            self.bus.emit(Warning("training has diverged: weights are not finite. Continuing from the swarm's weights"))
            self.discard_steps()

    def discard_steps(self) -> None:
        """Discard the steps that are in no round yet."""
        self._discard(Ledger.discard_drift)

    def _discard(self, discard: Callable[[Ledger], object]) -> None:
        self.read_steps()
        for ledger in self.rounds.ledgers().values():
            discard(ledger)
            ledger.write_pending_updates()
        self.apply_rounds()

    def _on_event(self, event: Event) -> None:
        if isinstance(event, Round) and event.counted == 0:
            self._unused_rounds.append(event)

    def check_accepted(self) -> None:
        """Check that rounds have used this peer's work. Raises ConfigError if a round has left out this peer's work for
        its size. The run would end untrained."""
        while self._unused_rounds:
            unused = self._unused_rounds.pop()
            ledger = self.rounds.ledgers()[unused.fragment]
            if size_of(ledger.unfinished().drift) > size_limit(self.run, ledger.state, [unused.tokens]):
                raise ConfigError(
                    "the run does not accept steps as large as this script's",
                    why=f"they are out of proportion to its learning rate of {self.run.train.learning_rate:g}",
                    do="unless training has diverged, start a private run with another run_name",
                )

    def write_checkpoint(self, *, is_regular: bool = False) -> None:
        self.boundary.submit(self._save_local_state)
        super().write_checkpoint(is_regular=is_regular)

    def _save_local_state(self) -> None:
        self.local.save()
        self.evidence.save(self.trained_steps())
        for save in self.savers:
            save()

    def before_write(self, fragment: int) -> None:
        """Remember the weights before a round changes them, so that their copies can follow."""
        self.read_steps()
        self._copies = self._copies or WeightCopies(self._optimizer)

    def trained_steps(self) -> int:
        """The run's committed steps, and this peer's pending ones."""
        return min(map(_trained_tokens, self.rounds.ledgers().values())) + self.unread_batches

    def awaits_last_round(self) -> bool:
        """Whether the steps that this peer has taken complete the run, once they are committed."""
        return self.trained_steps() >= self.rounds.total_tokens()

    def wait_while(self, condition: Callable[[], bool], *, timeout_s: float = FINAL_ROUND_S) -> None:
        """Follow the rounds without training, at most until it is time to leave."""
        deadline = time.monotonic() + timeout_s
        while condition() and self.leave_reason() is None and time.monotonic() < deadline:
            self.read_steps()
            self.apply_rounds(wait_s=POLL_S)

    def is_alone(self) -> bool:
        """Whether no other peer trains the model, or has ever done so."""
        me = {self.network.peer_id}
        return not self.others_train() and all(state.credit.keys() <= me for state in self.outcome.states())


def _trained_tokens(ledger: Ledger) -> int:
    with ledger.lock:
        return ledger.state.tokens + ledger.pending_tokens


@contextlib.contextmanager
def _holding(locks: Iterable[contextlib.AbstractContextManager[object]]) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for lock in locks:
            stack.enter_context(lock)
        yield
