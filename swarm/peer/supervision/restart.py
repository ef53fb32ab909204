"""`python -m swarm.peer --restart` starts a peer again when it has crashed.

This process forks the peer and waits. It has no sockets and no tensors, so little can end it. A peer that was in the
swarm, and was killed (out of memory, a fault in a driver) or ended with an error, is forked again and resumes from its
home folder. After the first crash this process keeps the libraries loaded, which spares later restarts some seconds. A
peer is not started again after Ctrl+C, a complete run, or a mistake on the command line.
"""

import dataclasses
import mmap
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from types import FrameType

from swarm.config import PeerConfig
from swarm.data.files.listing import end_listing
from swarm.errors import ConfigError, NotAdmitted
from swarm.host.processes import STACK_SIGNALS, STOPS, parent_check, terminate_main_thread
from swarm.host.program import import_quickly, print_stderr
from swarm.peer.supervision.peer_signals import on_stop_signals
lazy from swarm.features import run_callbacks

PRELOADED_MODULES = ("swarm.peer.model_participant",)
"""The modules that the core of a peer needs. They import torch, transformers and hivemind."""
PAUSED = 75
"""The exit code of a peer that has left for a pause"""
DONE, USAGE, STOPPED_NOW = 0, 2, 130
FINAL_CODES = DONE, USAGE, STOPPED_NOW, NotAdmitted.exit_code
"""The exit codes after which a peer is not started again"""
FORWARDED = (*STOPS, *STACK_SIGNALS)
"""The signals that this process passes on to the peer"""
PAUSE_S, MAX_PAUSE_S = 0.1, 60.0
"""The first and the longest delay before a restart. It doubles with each consecutive early exit"""
EARLY_S = 60.0
"""A peer that exits within this time counts as an early exit"""
SUPERVISOR_POLL_S = 1.0
"""The interval at which signals are polled, and at which the peer checks that its supervisor is alive"""

PARENT_VARIABLE = "SWARM_PARENT_PID"
"""This variable has the ids of processes with which the peer finishes, such as that of a user's program that calls the
Python API"""
FOLLOWING_VARIABLE, STOPPED_BY_USER = "SWARM_FOLLOWING", 76
"""With this variable, which `swarm follow` sets, a peer that was told to stop has this exit code instead of 0"""

PeerMain = Callable[[PeerConfig, Callable[[], object]], int]
"""Runs a peer and returns its exit code. Calls the function once the peer is in the swarm."""


def supervise(config: PeerConfig, live: PeerMain) -> int:
    """Restart a peer until it exits in a final way, and return that exit code. Raises ConfigError if the system cannot
    fork. Only on the main thread, since it handles signals."""
    if not hasattr(os, "fork"):
        raise ConfigError("--restart cannot work on this system", why="it has no fork()", do="leave it out")
    ready = mmap.mmap(-1, 1)  # shared with every fork
    current, asked = 0, False

    def forward(number: int, frame: FrameType | None) -> None:
        nonlocal asked
        asked = asked or number in STOPS
        if current:
            os.kill(current, number)

    on_stop_signals(forward)
    signal.signal(signal.SIGUSR1, forward)
    early = 0
    while True:
        began = time.monotonic()
        signal.pthread_sigmask(signal.SIG_BLOCK, FORWARDED)  # until `current` is set
        if asked:
            return DONE
        current = _fork(config, live, ready)
        end_listing()  # The next peer must see the files as they are then.
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
        code = os.waitstatus_to_exitcode(os.waitpid(current, 0)[1])
        current = 0
        early = 0 if time.monotonic() - began > EARLY_S else early + 1
        if code == PAUSED:
            config = resume_config(config)
            continue
        again = config.restart and not asked
        pause_s = restart_delay_s(code, was_ready=ready[0] == 1, early=early) if again else None
        if pause_s is None:
            return code if code >= 0 else 128 - code  # the convention of shells
        announce_restart(code, pause_s)
        over = time.monotonic() + pause_s
        # On macOS a fork hangs once torch is loaded, and a peer outside its hours must not have it.
        if sys.platform == "linux" and config.hours is None:
            load_libraries()
        while time.monotonic() < over:
            time.sleep(min(pause_s, SUPERVISOR_POLL_S))
            if asked:
                return DONE
        config = resume_config(config)


def preloaded_modules() -> list[str]:
    """Return the heavy modules of the core and of the features."""
    return [*PRELOADED_MODULES, *(name for callback in run_callbacks() for name in callback.modules)]


def load_libraries() -> None:
    import_quickly(preloaded_modules())


def restart_delay_s(code: int, *, was_ready: bool, early: int) -> float | None:
    """Seconds until a peer that has exited is restarted, or None for no restart. `code`: its exit code, or minus the
    signal that killed it; `was_ready`: whether a peer of this command has joined the swarm; `early`: the number of
    consecutive early exits."""
    if not was_ready or code in FINAL_CODES:
        return None
    return min(MAX_PAUSE_S, PAUSE_S * 2.0 ** max(0, early - 1))


def announce_restart(code: int, delay_s: float) -> None:
    print_stderr(f"the peer has ended ({describe_exit(code)}); it is started again in {delay_s:.1f} s")


def describe_exit(code: int) -> str:
    if code >= 0:
        return f"exit code {code}"
    try:
        return f"killed by {signal.Signals(-code).name}"
    except ValueError:  # a real-time signal
        return f"killed by signal {-code}"


def resume_config(config: PeerConfig) -> PeerConfig:
    """The config for restarting this peer: it resumes the run in its home folder, through the peers that it has met."""
    data = None if config.model is not None else config.data  # the run's own settings say where its text is
    config = dataclasses.replace(config, keep_text=False, rebuild=False)  # they do not cover later losses
    return dataclasses.replace(config.without_model(), new_swarm=False, run=None, initial_peers=[], data=data)


def _fork(config: PeerConfig, live: PeerMain, ready: mmap.mmap) -> int:
    parent = os.getpid()
    sys.stdout.flush()
    sys.stderr.flush()
    child = os.fork()
    if child:
        return child
    code = 1
    try:
        os.setpgid(0, 0)  # so that Ctrl+C reaches only the parent, which passes it on once
        signal.signal(signal.SIGINT, signal.default_int_handler)
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, FORWARDED)
        end_with(parent)
        code = live(config, lambda: ready.__setitem__(0, 1))
    except KeyboardInterrupt:
        code = STOPPED_NOW
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
        os._exit(code)


def end_with(parent: int) -> None:
    """Finish as after Ctrl+C when the process `parent`, which started this one, has ended."""
    is_running = parent_check(parent)

    def watch() -> None:
        while is_running():
            time.sleep(SUPERVISOR_POLL_S)
        terminate_main_thread()

    threading.Thread(target=watch, name="parent", daemon=True).start()
