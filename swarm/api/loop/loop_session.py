"""Everything around a `LoopNode`: options, the home folder, messages, the control socket, and how it all ends."""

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
from swarm.api.loop.loop_node import POLL_S, LoopNode
from swarm.api.loop.messages import Messages
from swarm.api.loop.schedule import SwarmSchedule
from swarm.api.loop.shared_tensors import SharedTensors
from swarm.config import PeerConfig, RunConfig
from swarm.errors import ConfigError, did_you_mean
from swarm.events import TOLD_TO_STOP, Bus, Left, Warning
from swarm.host.home import Home
from swarm.host.stay_awake import stay_awake
from swarm.network.access.invitation_word import shortened
from swarm.participant.invitation import invite_line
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
FINITE_CHECK_S = 5.0
MAX_SHOWN_LOSS = 1e6
"""A status has room for losses from 0 to this"""

_OPEN: dict[tuple[int, Path], LoopSession] = {}
"""By process id and home folder. The workers of a DataLoader are forks, and must not close their parent's session"""


class LoopSession:
    """One script's part in one run."""

    def __init__(
        self,
        config: PeerConfig,
        tensors: SharedTensors,
        draft: RunConfig,
        scheduler: LRScheduler | None,
        *,
        progress: bool,
    ) -> None:
        """`draft`: the settings of the run that this script would start."""
        self._tensors, steps = tensors, draft.train.total_tokens
        self.schedule = None if scheduler is None else SwarmSchedule(scheduler)
        self.is_finished, self._closing = False, threading.RLock()
        self._steps, self._is_asked_to_stop, self._polled_at = steps, False, -math.inf
        self._checked_at = -math.inf
        self._bus, self._dashboard, self._messages = Bus(), Dashboard(), Messages(progress)
        self._stack, self._key = contextlib.ExitStack(), (os.getpid(), Path(config.home).expanduser().absolute())
        if earlier := _OPEN.get(self._key):  # as when a notebook's cell runs again
            earlier.close()
        try:
            self.node = self._open(config, draft)
            self._dashboard.watch(self.node)
            self.seed = self._own_seed()
            if self.node.is_complete():
                self._messages.complete_already()
                self.finish()
        except BaseException:
            self.close()
            raise

    def _open(self, config: PeerConfig, draft: RunConfig) -> LoopNode:
        home = self._stack.enter_context(Home.open(config.home))
        _OPEN[self._key] = self
        self._stack.callback(_OPEN.pop, self._key)
        self._bus.listen(self._messages)
        self._bus.listen(self._dashboard)
        open_log_and_socket(self._stack, home, self._bus, self._handle_command)
        self._stack.enter_context(stay_awake())
        node = LoopNode(config, home, self._bus, self._tensors, draft, on_run=self._keep_journal)
        return self._stack.enter_context(contextlib.closing(node))

    def _keep_journal(self, folder: Path) -> None:
        journal = Journal(folder, warn=lambda text: self._bus.emit(Warning(text)))
        self._bus.listen(self._stack.enter_context(contextlib.closing(journal)))

    def _handle_command(self, request: dict[str, Any]) -> dict[str, Any]:
        if request["command"] not in ("status", "finish"):
            raise ConfigError("this peer is a training script, which only answers swarm status and swarm stop")
        self._is_asked_to_stop |= request["command"] == "finish"
        own = {"lines": self._dashboard.lines(), "pid": os.getpid(), "pause": "", "limits": {}}
        return self._dashboard.document() | own

    def _own_seed(self) -> int | None:
        """Peers that run the same script with the same seed would draw the same batches, and a peer that resumes would
        repeat its first ones. Only the peer that begins a run keeps the script's random numbers."""
        if self.node.config.new_swarm and not self.node.swarm_tokens():
            return None
        seed = int.from_bytes(hashlib.sha256(f"{self.node.network.peer_id} {self.digest}".encode()).digest()[:4], "big")
        torch.manual_seed(seed)
        np.random.seed(seed)
        random.seed(seed)
        return seed

    @property
    def digest(self) -> str:
        return hashlib.sha256("".join(state.digest for state in self.node.rounds.states()).encode()).hexdigest()

    @property
    def position(self) -> int:
        """How far the swarm is, in this script's `steps`."""
        rounds = self.node.rounds
        return min(self._steps, rounds.estimated_tokens() * self._steps // rounds.total_tokens())

    def invite(self, uses: int) -> str:
        until = time.time() + 7 * DURATIONS["d"]
        return shortened(invite_line(self.node.home, self.node.run, until=until, uses=uses).command)

    def step(self, optimizer_step: Callable[[], T], loss: torch.Tensor | float | None = None) -> T | None:
        """Call `optimizer_step` unless the session has finished, and finish it if the run is complete."""
        if self.schedule is not None:
            self.schedule.move_to(min(self.position, self._steps - 1))
        if self.is_finished:
            self._messages.step_after_end()
            return None
        with self.node.stepping():
            result = optimizer_step()
        if self.node.awaits_last_round() or time.monotonic() - self._polled_at >= POLL_S:
            self.record_loss(loss)  # not at each step, since reading it waits for a GPU
            self._poll()
        return result

    def record_loss(self, loss: torch.Tensor | float | None) -> None:
        value = loss.item() if isinstance(loss, torch.Tensor) else loss
        if value is not None and 0 <= value <= MAX_SHOWN_LOSS:
            self.node.meter.record_loss(value)

    def _poll(self) -> None:
        node = self.node
        if node.awaits_last_round() or time.monotonic() - self._checked_at >= FINITE_CHECK_S:
            node.discard_if_diverged()
            self._checked_at = time.monotonic()
        try:
            node.wait_while(node.awaits_last_round)
            node.wait_while(lambda: not (node.rounds.may_train() or self._is_asked_to_stop), timeout_s=math.inf)
            is_over = self._is_asked_to_stop or node.leave_reason() is not None
        except Exception:
            self.close()
            raise
        self._polled_at = time.monotonic()
        if is_over:
            self.finish()

    def finish(self, *, wait: bool = False) -> None:
        """Hand over the last steps, leave, and load the swarm's newest weights into the model."""
        if self.is_finished:
            return
        node = self.node
        try:
            node.discard_if_diverged()
            if wait:
                node.rounds.leaving = True  # its last steps go into a round now
                node.wait_while(lambda: node.others_train() and not self._is_asked_to_stop, timeout_s=math.inf)
            node.leave()
            deposit_work(node)
            problem = node.write_checkpoint()
            self._bus.emit(Left("the run is complete" if node.is_complete() else TOLD_TO_STOP))
        finally:
            self.close()
        self._tensors.load(node.rounds.states())
        self._messages.finished(node.rounds, problem)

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
