"""What surrounds a `LoopParticipant`: options, the home folder, messages, the control socket, and how it all ends."""

from __future__ import annotations

import concurrent.futures.thread  # noqa: F401  registers its exit hook now, so that ours runs before it
import contextlib
import hashlib
import math
import os
import random
import sys
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
import torch
from torch.optim.lr_scheduler import LRScheduler

from swarm.api.keywords import in_python_terms, keyword_arguments
from swarm.api.loop.loop_ending import LoopEnding
from swarm.api.loop.loop_participant import POLL_S, LoopParticipant
from swarm.api.loop.loop_run import DRAWN_SEED, RUN_KEY, STEP_KEY
from swarm.api.loop.messages import Messages, complete_error, replaced_error
from swarm.api.loop.schedule import SwarmSchedule
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError, SwarmError, did_you_mean
from swarm.events import TOLD_TO_STOP, Bus, Left, Warning
from swarm.host.home import Home
from swarm.host.stay_awake import stay_awake
from swarm.network.access.invitation_word import shortened
from swarm.participant.invitation import invite_line
from swarm.participant.result.ending import Action, EndingDriver
from swarm.session.mdns_choice import with_mdns_choice
from swarm.session.peer_options import parse_peer_config
from swarm.session.process_shell import open_log_and_socket
from swarm.session.taking_turns import deposit_work
from swarm.session.verbs import line_arguments
from swarm.ui.dashboard import Dashboard
from swarm.ui.journal import Journal
from swarm.units import DURATIONS

T = TypeVar("T")

JOIN_VARIABLE = "SWARM_JOIN"
PEER_OPTIONS = (
    "home name run_id listen announce open_port rendezvous relay mdns no_introductions max_upload join_timeout_s"
).split()
"""The options of `swarm peer` that apply to a script"""
VALUES_CHECK_S = 5.0
MAX_SHOWN_LOSS = 1e6
"""A status has room for losses from 0 to this"""

_OPEN: dict[tuple[int, Path], LoopSession] = {}
"""By process id and home folder. The workers of a DataLoader are forks, and must not close their parent's session"""
_COMPLETED: set[str] = set()
"""The runs that this process has seen complete. If it trains one again, it means another experiment"""


class LoopSession:
    """One script's part in one run."""

    def __init__(
        self,
        config: PeerConfig,
        tensors: SharedTensors,
        draft: RunConfig,
        scheduler: LRScheduler | None,
        *,
        start_step: int | None,
        progress: bool,
    ) -> None:
        """`draft`: the settings of the run that this script would start."""
        self._tensors, steps = tensors, draft.train.total_tokens
        self.schedule = None if scheduler is None else SwarmSchedule(scheduler)
        self.is_finished, self._closing = False, threading.RLock()
        self._steps, self._is_asked_to_stop, self._polled_at = steps, False, -math.inf
        self._checked_at, self._start_step, self._writes = -math.inf, start_step, 0
        self._refusal: SwarmError | None = None
        """why no step can be taken any more"""
        self._bus, self._dashboard, self._messages = Bus(), Dashboard(), Messages(progress)
        self._stack, self._key = contextlib.ExitStack(), (os.getpid(), Path(config.home).expanduser().absolute())
        if earlier := _OPEN.get(self._key):  # as when a notebook's cell runs again
            earlier._refusal = replaced_error()
            earlier.close()
        try:
            self.peer = self._open(config, draft)
            self._dashboard.watch(self.peer)
            leads = self._reconcile(was_loaded=False)
            self.seed = None if leads and self.peer.config.new_swarm else self._reseed()
            if self.peer.is_complete():
                if self.peer.is_resumed and self.peer.run.run_id in _COMPLETED:
                    self._refusal = complete_error(self.peer.run.run_id)
                self._messages.complete_already()
                self.finish()
            elif self.peer.is_resumed and self._group.get(RUN_KEY) != self.peer.run.run_id:
                self._messages.resumed(self.peer.run.run_id)
        except BaseException:
            self.close()
            raise

    def _open(self, config: PeerConfig, draft: RunConfig) -> LoopParticipant:
        home = self._stack.enter_context(Home.open(config.home))
        _OPEN[self._key] = self
        self._stack.callback(_OPEN.pop, self._key)
        self._bus.listen(self._messages)
        self._bus.listen(self._dashboard)
        open_log_and_socket(self._stack, home, self._bus, self._handle_command)
        self._stack.enter_context(stay_awake())
        peer = LoopParticipant(config, home, self._bus, self._tensors, draft, on_run=self._keep_journal)
        peer.join()
        return self._stack.enter_context(contextlib.closing(peer))

    def _keep_journal(self, folder: Path) -> None:
        journal = Journal(folder, warn=lambda text: self._bus.emit(Warning(text)))
        self._bus.listen(self._stack.enter_context(contextlib.closing(journal)))

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        if request["command"] not in ("status", "finish"):
            raise ConfigError("this peer is a training script, which only answers swarm status and swarm stop")
        self._is_asked_to_stop |= request["command"] == "finish"
        own = {"lines": self._dashboard.lines(), "pid": os.getpid(), "pause": "", "limits": {}}
        return self._dashboard.document() | own

    def _reconcile(self, *, was_loaded: bool) -> bool:
        """Continue from the step of the script's own checkpoint, which is 0 if it has restored none."""
        self._group, step = self._tensors.optimizer.param_groups[0], self._start_step
        if self._group.get(RUN_KEY) == self.peer.run.run_id:
            step = self._group[STEP_KEY]
        elif step is None and self.schedule is not None:
            step = self.schedule.own_position()
        leads = self.peer.continue_from(step if step and step < self._steps else 0, was_loaded=was_loaded)
        self._writes = self._tensors.num_writes()
        return leads

    def _reseed(self) -> int:
        """Peers that run the same script with the same seed would draw the same batches, and a peer that resumes
        without a checkpoint of its own would repeat its first ones."""
        seed = int.from_bytes(hashlib.sha256(f"{self.peer.network.peer_id} {self.digest}".encode()).digest()[:4], "big")
        seed |= DRAWN_SEED
        torch.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
        return seed

    @property
    def digest(self) -> str:
        return hashlib.sha256("".join(state.digest for state in self.peer.rounds.states()).encode()).hexdigest()

    @property
    def position(self) -> int:
        """How far the swarm is, in this script's `steps`."""
        rounds = self.peer.rounds
        with self.peer.locked():
            return min(self._steps, rounds.estimated_tokens() * self._steps // rounds.total_tokens())

    def invite(self, uses: int) -> str:
        until = time.time() + 7 * DURATIONS["d"]
        return shortened(invite_line(self.peer.home, self.peer.run, until=until, uses=uses).command)

    def step(self, optimizer_step: Callable[[], T], loss: torch.Tensor | float | None = None) -> T | None:
        """Call `optimizer_step` unless the session has finished, and finish it if the run is complete."""
        if self._refusal is not None:
            raise self._refusal
        if self.peer.script_weights and not self.is_finished:
            self._before_first_step()
        if self.schedule is not None:
            self.schedule.move_to(min(self.position, self._steps - 1))
        if self.is_finished:
            self._messages.step_after_end()
            return None
        try:
            with self.peer.stepping():
                result = optimizer_step()
            self._after_step(loss)
        except SwarmError as error:
            self._refusal = error
            self.close()
            raise
        return result

    def _before_first_step(self) -> None:
        """Lightning, like many scripts, restores its checkpoint after it has built the optimizer."""
        was_loaded = self._tensors.num_writes() != self._writes
        if was_loaded or self._tensors.optimizer.param_groups[0] is not self._group:
            self._reconcile(was_loaded=was_loaded)
        self.peer.script_weights.clear()

    def _after_step(self, loss: torch.Tensor | float | None) -> None:
        """Values are not read at each step, since that waits for a GPU. Powers of two cover a loop that ends soon."""
        peer, now, is_last = self.peer, time.monotonic(), self.peer.awaits_last_round()
        reads_values = is_last or peer.meter.tokens.bit_count() == 1 or now - self._checked_at >= VALUES_CHECK_S
        peer.local.check(compare_values=reads_values, is_alone=peer.is_alone)
        if reads_values:
            peer.discard_if_diverged()
            self._checked_at = time.monotonic()
        if is_last or now - self._polled_at >= POLL_S:
            self.record_loss(loss)
            self._poll()
        self._tensors.optimizer.param_groups[0].update({RUN_KEY: peer.run.run_id, STEP_KEY: self.position})
        self._writes = self._tensors.num_writes()

    def record_loss(self, loss: torch.Tensor | float | None) -> None:
        value = loss.item() if isinstance(loss, torch.Tensor) else loss
        if value is not None and 0 <= value <= MAX_SHOWN_LOSS:
            self.peer.meter.record_loss(value)

    def _poll(self) -> None:
        peer = self.peer
        peer.wait_while(peer.awaits_last_round)
        peer.wait_while(self._must_wait, timeout_s=math.inf)
        self._polled_at = time.monotonic()
        if self._is_asked_to_stop or peer.leave_reason() is not None:
            self.finish()

    def _must_wait(self) -> bool:
        rounds = self.peer.rounds
        return (rounds.awaits_round() or not rounds.may_train()) and not self._is_asked_to_stop

    def finish(self, *, wait: bool = False) -> None:
        """Hand over the last steps, leave, and load the swarm's newest weights into the model."""
        if self.is_finished:
            return
        peer, was_edited = self.peer, self._tensors.num_writes() != self._writes
        try:
            peer.discard_if_diverged()
            if wait:
                peer.rounds.leaving = True  # its last steps go into a round now
                peer.wait_while(lambda: peer.others_train() and not self._is_asked_to_stop, timeout_s=math.inf)
            peer.leave()
            peer.check_accepted()
            if not peer.is_complete():
                deposit_work(peer)
                self._messages.saved(peer.write_checkpoint())
            if peer.is_complete() and EndingDriver(LoopEnding(peer, self._messages)).run() is Action.EXIT:
                peer.take_result()
            self._bus.emit(Left("the run is complete" if peer.is_complete() else TOLD_TO_STOP))
        finally:
            self.close()
        if is_complete := peer.rounds.is_complete():
            _COMPLETED.add(peer.run.run_id)
        if is_complete or not (was_edited and peer.is_alone()):  # early stopping may have loaded better weights
            self._tensors.load(peer.rounds.states())
        if not is_complete:
            self._messages.left(peer.rounds)

    def close(self) -> None:
        """Release the home folder and end the network at once, without a last round. Safe to call twice."""
        with self._closing:
            self.is_finished = True
            self._stack.close()

    def end(self, error: BaseException | None) -> None:
        """After an error the weights may be unsound, so they go into no further round."""
        with self._closing:  # the callback's thread may be about to close it
            if error is None or isinstance(error, KeyboardInterrupt | SystemExit):
                self.finish()
            self.close()


def peer_config(join: str | None, options: Mapping[str, Any]) -> PeerConfig:
    """Raises ConfigError."""
    for key in sorted(options.keys() - set(PEER_OPTIONS)):
        do = did_you_mean(key, [*PEER_OPTIONS, "join", "run_name", "private", "steps_per_round", "progress"])
        raise ConfigError(f"unknown argument {key}", do=do or "see help(swarm.Optimizer)")
    line = os.environ.get(JOIN_VARIABLE, "").strip() if join is None else join
    try:
        words = [*(line_arguments(line) if line else []), *keyword_arguments(options)]
        return with_mdns_choice(parse_peer_config([*words, "--role=trainer"], os.environ))
    except ConfigError as error:
        raise in_python_terms(error) from None


def _end_open_sessions() -> None:
    for (pid, _), session in list(_OPEN.items()):
        if pid == os.getpid():
            session.end(getattr(sys, "last_value", None))


# `atexit` would be too late: rounds and checkpoints need thread pools, which Python has shut down by then
threading._register_atexit(_end_open_sessions)  # type: ignore[attr-defined]
