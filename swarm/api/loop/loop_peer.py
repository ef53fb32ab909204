"""What surrounds a `LoopParticipant`: options, the home folder, messages, the control socket, and how it all ends."""

import concurrent.futures.thread  # noqa: F401  registers its exit hook now, so that ours runs before it
import contextlib
import hashlib
import math
import multiprocessing
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import torch

from swarm.api.keywords import in_python_terms, keyword_arguments
from swarm.api.loop.batch_share import BatchShare
from swarm.api.loop.data_evidence import rows_digest
from swarm.api.loop.loop_participant import POLL_S, LoopParticipant
from swarm.api.loop.loop_progress import LoopMistake, LoopProgress, SameBatches
from swarm.api.loop.loop_run import LENGTH_KEY, RUN_KEY, STEP_KEY, checkpoint_step
from swarm.api.loop.messages import Messages, complete_error, replaced_error
from swarm.api.loop.schedule import SwarmSchedule
from swarm.api.loop.script_signals import ScriptSignals
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.averaging.state.credit import OTHERS
from swarm.config import PeerConfig, RunConfig
from swarm.config.loop import DRAWN_SEED
from swarm.errors import ConfigError, SwarmError, did_you_mean
from swarm.events import TOLD_TO_STOP, Bus, Left
from swarm.features import run_callbacks
from swarm.home.home import Home
from swarm.host import operations
from swarm.host.hardware.stay_awake import stay_awake
from swarm.network.access.invitation_word import shortened
from swarm.peer.callbacks import PeerCallback
from swarm.peer.invitations.invitation import invite_line
from swarm.peer.options.mdns_choice import with_mdns_choice
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.verbs import line_arguments
from swarm.peer.participant import BaseParticipant
from swarm.peer.participant_views import ResultHolder
from swarm.peer.process_shell import open_log_and_socket
from swarm.peer.result.agreement import ResultAgreement
from swarm.peer.result.ending import Action, EndingDriver, EndingView
from swarm.peer.result.ending_effects import PeerEffects
from swarm.peer.result.handover import resumable_result
from swarm.peer.supervision.peer_signals import ECHO_S
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import Journal
from swarm.units import DURATIONS

JOIN_VARIABLE = "SWARM_JOIN"
PEER_OPTIONS = (
    "home name run_id listen announce open_port rendezvous relay mdns no_introductions max_upload join_timeout_s no_key"
    " alone"
).split()
"""The options of `swarm peer` that apply to a script"""
VALUES_CHECK_S = 5.0
MAX_SHOWN_LOSS = 1e6
"""A status has room for losses from 0 to this"""

_OPEN: dict[tuple[int, Path], LoopPeer] = {}
"""By process id and home folder. The workers of a DataLoader can be forks, and must not close their parent's peer"""
_COMPLETED: set[str] = set()
"""The runs that this process has seen complete. If it trains one again, it means another experiment"""


def _save_last_checkpoint(peer: ResultHolder, messages: Messages) -> bool:
    """Returns whether it was written. A failure is only a warning, since the script has the weights in memory."""
    try:
        peer.write_checkpoint()
    except SwarmError as error:
        messages.not_saved(error.why)
        return False
    return True


class LoopEnding(PeerEffects):
    """The end of a complete run in a training script, which agrees with the live peers but waits for no absent one."""

    def __init__(self, peer: ResultHolder, messages: Messages) -> None:
        super().__init__(peer)
        self._messages = messages
        self._stored = resumable_result(peer.run, peer.entry.store)
        self._is_saved = False

    def view(self) -> EndingView:
        # A script that only loads the signed result should not wait for callers.
        return replace(super().view(), has_returned=self._stored is not None and not self._stored.signature)

    def perform(self, action: Action, view: EndingView) -> None:
        match action:
            case Action.SAVE:
                self._is_saved = _save_last_checkpoint(self._peer, self._messages)
            case Action.PROPOSE if not self._is_saved:
                pass  # results are served from disk, and the script gets its weights from memory
            case Action.SUMMARIZE:
                self._summarize(view)
            case _:
                super().perform(action, view)

    def _summarize(self, view: EndingView) -> None:
        agreement = view.agreement
        if agreement is None or agreement.is_behind_stop:
            self._messages.complete_but_unconfirmed()
        elif agreement.owner_lacks_result:
            self._messages.complete_without(self._name(agreement.owner), is_deposited=view.is_deposited)
        else:
            self._messages.complete(absent=self._absent(agreement) if self._stored is None else [])

    def _absent(self, agreement: ResultAgreement) -> list[str]:
        """The names of the contributors that were not seen with the final weights."""
        directory = self._peer.network.directory
        statuses = directory.silent() | directory.alive()
        served = {peer_id for peer_id, status in statuses.items() if agreement.has_final_states(status)}
        credit, _ = self._peer.contributors()
        return sorted({self._name(one) for one in credit.keys() - {*served, agreement.me, agreement.owner, OTHERS}})


class _JournalCallback(PeerCallback):
    """Writes the run's events to its journal, until `stack` closes."""

    def __init__(self, stack: contextlib.ExitStack) -> None:
        self._stack = stack

    def on_run_known(self, participant: BaseParticipant) -> None:
        journal = Journal(participant.entry.store, bus=participant.bus)
        participant.bus.listen(self._stack.enter_context(contextlib.closing(journal)))


class LoopPeer:
    """One script's part in one run.

    `draft`: the settings of the run that this script would start."""

    def __init__(
        self,
        config: PeerConfig,
        tensors: SharedTensors,
        draft: RunConfig,
        schedule: SwarmSchedule | None,
        *,
        start_step: int | None,
        progress: bool,
    ) -> None:
        self._config = config
        self._tensors = tensors
        self._draft = draft
        self._schedule = schedule
        self.is_finished = False
        self._closing = threading.RLock()
        self._steps = round(draft.train.steps)
        self._is_asked_to_stop = False
        self._is_saved = False
        self._is_seed_due = True
        self._polled_at = -math.inf
        self._checked_at = -math.inf
        self._start_step = start_step
        self._writes = 0
        self.step_position = 0
        """The position of the next step. It is estimated only once, after the last one, since steps can be short"""
        self._refusal: SwarmError | None = None
        """why no step can be taken any more"""
        self._bus = Bus()
        self._dashboard = Dashboard()
        self._messages = Messages(progress)
        self.signals = ScriptSignals()
        self._stack = contextlib.ExitStack()
        self._key = (os.getpid(), Path(config.home).expanduser().absolute())

    def join(self) -> None:
        """Join the run and load its weights, or raise and leave nothing behind. Call it before any other method."""
        _refuse_in_starting_worker()
        if earlier := _OPEN.get(self._key):  # as when a notebook's cell runs again
            earlier._refusal = replaced_error()
            earlier.close()
        try:
            self.participant = self._open(self._config, self._draft)
            self._dashboard.watch(self.participant)
            self.signals.install()
            self.participant.wait_for_company()
            self.progress = LoopProgress(self.participant, self._tensors, self._schedule, self._messages, self._steps)
            self.progress.watch(self._stack)
            self.participant.savers.append(self.progress.save)
            leads = self._reconcile(was_loaded=False)
            self.seed = None if leads and self.participant.config.new_swarm else self._own_seed()
            evidence = self.participant.evidence
            if not evidence.needs_first_draw:
                self._reseed()
            if self.participant.is_complete():
                if self.participant.is_resumed and self.participant.run.run_id in _COMPLETED:
                    self._refusal = complete_error(self.participant.run.run_id)
                self._messages.complete_already()
                self.finish()
            elif self.participant.is_resumed and self._group.get(RUN_KEY) != self.participant.run.run_id:
                self._messages.resumed(self.participant.run.run_id)
            self._warn_if_too_few_ranks()
            evidence.watch(self._tensors.model)  # also after a complete run, which may have been for other data
            self._stack.callback(evidence.close)
        except BaseException:
            self.close()
            raise

    def _warn_if_too_few_ranks(self) -> None:
        participant, ranks = self.participant, self._tensors.ranks
        if self.is_finished or participant.others_train() or participant.run.train.batch_sequences <= ranks:
            return
        needed = math.ceil((participant.rounds.total_tokens() - participant.trained_steps()) / ranks)
        if needed > self._steps:
            self._messages.too_few_ranks(participant.run.train.batch_sequences, needed)

    def _open(self, config: PeerConfig, draft: RunConfig) -> LoopParticipant:
        home = self._stack.enter_context(Home.open(config.home))
        _OPEN[self._key] = self
        self._stack.callback(_OPEN.pop, self._key)
        self._stack.callback(self.signals.remove)
        self._bus.listen(self._messages)
        self._bus.listen(self._dashboard)
        open_log_and_socket(self._stack, home, self._bus, self._handle_command)
        self._stack.enter_context(stay_awake())
        callbacks = [_JournalCallback(self._stack), *run_callbacks()]
        participant = LoopParticipant(config, home, self._bus, self._tensors, draft, callbacks)
        participant.join()
        return self._stack.enter_context(contextlib.closing(participant))

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        if request["command"] not in ("status", "finish"):
            raise ConfigError("this peer is a training script, which only answers swarm status and swarm stop")
        self._is_asked_to_stop |= request["command"] == "finish"
        own = {"lines": self._dashboard.lines(), "pid": os.getpid(), "pause": "", "limits": {}}
        return self._dashboard.document() | own | {"advances": operations.count(), "is_saved": self._is_saved}

    def _reconcile(self, *, was_loaded: bool) -> bool:
        """Continue from the step of the script's own checkpoint, which is 0 if it has restored none."""
        self._group, step = self._tensors.optimizer.param_groups[0], self._start_step
        if self._group.get(RUN_KEY) == self.participant.run.run_id:
            step = checkpoint_step(self._group, self._steps)
        elif step is None and self._schedule is not None:
            step = self._schedule.own_steps()
        step = step if step and step < self._steps else 0
        leads = self.participant.continue_from(step, was_loaded=was_loaded)
        self.step_position = self.position
        self.progress.begin(self.step_position, restored=min(step, self._start_step or step))
        self._writes = self._tensors.num_writes()
        return leads

    def _own_seed(self) -> int:
        """Peers that run the same script with the same seed would draw the same batches, and a peer that resumes
        without a checkpoint of its own would repeat its first ones."""
        seed = int.from_bytes(
            hashlib.sha256(f"{self.participant.network.peer_id} {self.digest}".encode()).digest()[:4], "big"
        )
        return seed | DRAWN_SEED

    def _reseed(self) -> None:
        if self._is_seed_due and self.seed is not None:
            torch.manual_seed(self.seed)
            np.random.seed(self.seed)
            random.seed(self.seed)
        self._is_seed_due = False

    @property
    def digest(self) -> str:
        states = self.participant.outcome.states()
        return hashlib.sha256("".join(state.digest for state in states).encode()).hexdigest()

    @property
    def position(self) -> int:
        """How far the swarm is, in this script's `steps`."""
        view = self.participant.outcome
        with self.participant.locked():
            batches = view.estimated_tokens() + self.participant.unread_batches
            return min(self._steps, batches * self._steps // view.total_tokens())

    def allow_own_schedule(self) -> None:
        """Record that a learning rate which the script sets does not follow the loop's own count."""
        self.progress.own_schedule.reads_position = True

    def invite(self, uses: int) -> str:
        return invitation(self.participant.home, self.participant.run, uses)

    def batch_share(self) -> BatchShare:
        """Return what divides a loader's batches among the peers."""
        if self.participant.script_weights and not self.is_finished:
            self._before_first_step()
        return self.progress.batch_share(self.position)

    def check_rows(self, trained: object, held_out: object) -> None:
        """Raises ConfigError if the run was trained on other rows. A script without a seed may split them anew."""
        try:
            if (digest := rows_digest(trained)) is not None:
                self.participant.evidence.check_rows([digest, digest + (rows_digest(held_out) or 0)])
        except ConfigError:
            self.close()
            raise

    def step[T](
        self,
        optimizer_step: Callable[[], T],
        loss: torch.Tensor | float | None = None,
        *,
        instead: Callable[[], T] | None = None,
    ) -> T | None:
        """Call `optimizer_step`, and finish the peer if the run is complete.

        `instead` is called if the peer has finished, or the run has already had this batch."""
        if self._refusal is not None:
            raise self._refusal
        if self.participant.script_weights and not self.is_finished:
            self._before_first_step()
        if self.is_finished:
            if self._schedule is not None:  # the loop may go on, and some schedulers raise an error after their end
                self._schedule.move_to(min(self.position, self._steps - 1))
            self.participant.check_data(is_last=True)
            self.close()
            self._messages.step_after_end()
            return instead() if instead else None
        result = None
        with self.signals.deferred():
            try:
                if self.progress.before_step(self.step_position):
                    with self.participant.stepping():
                        result = optimizer_step()
                else:
                    result = instead() if instead else None
                    self.participant.apply_rounds()
                self._after_step(loss)
            except LoopMistake as error:
                self._leave_after(error)
                raise
            except SwarmError as error:
                if not self.participant.network.daemon_alive():
                    time.sleep(ECHO_S)  # a signal to the whole job may have ended it, and is about to arrive here
                if not self.signals.is_pending:
                    self._refusal = error
                    self.close()
                    raise
        return result

    def _leave_after(self, mistake: LoopMistake) -> None:
        """Leave in order, so that no friend waits for this peer, and the corrected script resumes."""
        self._refusal = mistake
        if isinstance(mistake, SameBatches):
            self.participant.discard_steps()
            self._writes = self._tensors.num_writes()
        self.finish()

    def _before_first_step(self) -> None:
        """Lightning, like many scripts, restores its checkpoint after it has built the optimizer."""
        was_loaded = self._tensors.num_writes() != self._writes
        if was_loaded or self._tensors.optimizer.param_groups[0] is not self._group:
            self._reconcile(was_loaded=was_loaded)
        else:  # a checkpoint may have restored the generators
            self._reseed()
        self.participant.script_weights.clear()

    def _after_step(self, loss: torch.Tensor | float | None) -> None:
        """Values are not read at each step, since that waits for a GPU. Powers of two cover a loop that ends soon."""
        participant = self.participant
        now = time.monotonic()
        is_last = participant.awaits_last_round()
        steps = participant.meter.tokens // self._tensors.ranks
        reads_values = is_last or steps.bit_count() == 1 or now - self._checked_at >= VALUES_CHECK_S
        participant.local.check(compare_values=reads_values, is_alone=participant.is_alone)
        if reads_values:
            participant.discard_if_diverged()
            self._checked_at = time.monotonic()
        if is_last or now - self._polled_at >= POLL_S:
            self.record_loss(loss)
            self._poll()
        position = self.step_position = self.position
        self.progress.after_step(position)
        group = self._tensors.optimizer.param_groups[0]
        group.update({RUN_KEY: participant.run.run_id, STEP_KEY: position, LENGTH_KEY: self._steps})
        self._writes = self._tensors.num_writes()

    def record_loss(self, loss: torch.Tensor | float | None) -> None:
        value = loss.item() if isinstance(loss, torch.Tensor) else loss
        if value is not None and 0 <= value <= MAX_SHOWN_LOSS:
            self.participant.meter.record_loss(value)

    def _poll(self) -> None:
        participant = self.participant
        participant.wait_while(lambda: participant.awaits_last_round() and not self.signals.is_pending)
        participant.wait_while(self._must_wait, timeout_s=math.inf)
        self._polled_at = time.monotonic()
        if self._is_asked_to_stop or participant.leave_reason() is not None:
            self.finish()

    def _must_wait(self) -> bool:
        return not self.participant.rounds.gate.may_read() and not self._must_leave()

    def finish(self, *, wait: bool = False) -> None:
        """Hand over the last steps, leave, and load the swarm's newest weights into the model."""
        if self.is_finished:
            self.participant.evidence.close()
            return
        with self.signals.deferred(), operations.reporting(self._bus.emit):
            self._finish(wait=wait)

    def _finish(self, *, wait: bool) -> None:
        participant = self.participant
        was_edited = self._tensors.num_writes() != self._writes
        try:
            participant.read_steps()
            participant.discard_if_diverged()
            if is_outrun := self._is_outrun():
                self._messages.waiting_for_end()
            if wait or is_outrun:
                participant.rounds.begin_leaving()  # its last steps go into a round now
                participant.wait_while(self._waits_for_others, timeout_s=math.inf)
            participant.stop_and_save()
            self._is_saved = participant.is_saved
            if self._is_saved and not participant.is_complete():
                participant.announce_saved()
            participant.leave()
            participant.check_accepted()
            if not participant.is_complete():
                participant.entry.remote.deposit(participant.run, is_complete=False)
                _save_last_checkpoint(participant, self._messages)
            if participant.is_complete() and EndingDriver(LoopEnding(participant, self._messages)).run() is Action.EXIT:
                participant.take_result()
            self._bus.emit(Left("the run is complete" if participant.is_complete() else TOLD_TO_STOP))
        finally:
            self.close()
        if is_complete := participant.outcome.is_complete():
            _COMPLETED.add(participant.run.run_id)
        if is_complete or not (was_edited and participant.is_alone()):  # early stopping may have loaded better weights
            self._tensors.load(participant.outcome.states())
        if not is_complete:
            self._messages.left(participant.outcome)

    def _is_outrun(self) -> bool:
        """Return whether the loop has ended only because the run counts the steps of a larger node. A friend with the
        same script expects the final weights all the same."""
        train = self.participant.run.train
        is_smaller = train.steps == self._steps and train.batch_sequences > self._tensors.ranks
        if not is_smaller or self.signals.has_arrived or self.participant.is_complete():
            return False
        return self.progress.is_at_last_step and self._waits_for_others()

    def _waits_for_others(self) -> bool:
        return self.participant.others_train() and not self._must_leave()

    def _must_leave(self) -> bool:
        return self._is_asked_to_stop or self.signals.is_pending

    def close(self) -> None:
        """Release the home folder and end the network at once, without a last round. Safe to call twice."""
        with self._closing:
            self.is_finished = True
            self._stack.close()

    def end(self, error: BaseException | None) -> None:
        """Leave the run. After an error the weights may be unsound, so they go into no further round."""
        with self.signals.deferred(), self._closing:  # the callback's thread may be about to close it
            if error is None or isinstance(error, KeyboardInterrupt | SystemExit) or self.signals.is_pending:
                self.finish()
            self.close()

    def abandon(self) -> None:
        """Leave the run after a loop that has ended for an unknown reason. Any thread may call it."""
        if self.signals.has_arrived:
            self.end(None)
        self.close()


def invitation(home: Home, run: RunConfig, uses: int) -> str:
    until = time.time() + 7 * DURATIONS["d"]
    return shortened(invite_line(home, run, until=until, uses=uses).command)


def peer_config(join: str | None, options: Mapping[str, Any]) -> PeerConfig:
    """The peer's settings for this invitation and these keyword arguments. Raises ConfigError."""
    for key in sorted(options.keys() - set(PEER_OPTIONS)):
        do = did_you_mean(key, [*PEER_OPTIONS, "join", "run_name", "private", "steps_per_round", "progress"])
        raise ConfigError(f"unknown argument {key}", do=do or "see help(swarm.Optimizer)")
    line = os.environ.get(JOIN_VARIABLE, "").strip() if join is None else join
    try:
        words = [*(line_arguments(line) if line else []), *keyword_arguments(options)]
        return with_mdns_choice(parse_peer_config([*words, "--role=trainer"], os.environ))
    except ConfigError as error:
        raise in_python_terms(error) from None


def _end_open_peers() -> None:
    for (pid, _), peer in list(_OPEN.items()):
        if pid == os.getpid():
            peer.end(getattr(sys, "last_value", None))


# `atexit` would be too late: rounds and checkpoints need thread pools, which Python has shut down by then
threading._register_atexit(_end_open_peers)  # type: ignore[attr-defined]


def _refuse_in_starting_worker() -> None:
    """Otherwise the error would be that the home is in use, and would advise a second one."""
    if getattr(multiprocessing.current_process(), "_inheriting", False):
        raise ConfigError(
            "a worker process runs the training script again",
            why="Python imports the script for the workers of a DataLoader",
            do='put the training under `if __name__ == "__main__":`',
        )
