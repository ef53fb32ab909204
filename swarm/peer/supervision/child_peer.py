"""Runs a peer in a child process, for Windows, where a process can neither fork nor replace itself.

The process that the user started only waits. It starts the peer again after a pause has begun, which frees the memory
of torch and the GPU's driver, and with `--restart` after a crash. Ctrl+C reaches both processes through the console.
"""

import dataclasses
import os
import subprocess
import tempfile
import time
from pathlib import Path

from swarm.config import PeerConfig
from swarm.host.processes import SIGNAL_POLL_S
from swarm.host.program import print_stderr
from swarm.peer.options import peer_options
from swarm.peer.supervision import restart
from swarm.peer.supervision.peer_signals import Stop

READY_VARIABLE = "STARTED_BY_SWARM_WITH_READY_FILE"
"""This variable is set for the child, which creates this file once it is in the swarm"""
CRASH_CODES = range(0xC0000000, 0x100000000)
"""The exit codes with which Windows ends a process that has had no chance to say why"""


def run_as_child(config: PeerConfig) -> int:
    """Run peers until one exits in a final way, and return that exit code. Only on the main thread."""
    stop = Stop()
    stop.install()
    early = 0
    with tempfile.TemporaryDirectory(prefix="swarm-", ignore_cleanup_errors=True) as folder:
        ready = Path(folder, "ready")
        while not stop.asked:
            began = time.monotonic()
            code = _run_once(config, ready, stop)
            early = 0 if time.monotonic() - began > restart.EARLY_S else early + 1
            if code != restart.PAUSED:
                delay_s = restart.restart_delay_s(code, was_ready=ready.exists(), early=early)
                if delay_s is None or not config.restart or stop.asked or code == restart.STOPPED_BY_USER:
                    return _final_code(code)
                restart.announce_restart(code, delay_s)
                over = time.monotonic() + delay_s
                while time.monotonic() < over and not stop.asked:
                    time.sleep(min(delay_s, SIGNAL_POLL_S))
            config = dataclasses.replace(restart.resume_config(config), relay=None)  # the home folder has the relay
    return restart.DONE


def _run_once(config: PeerConfig, ready: Path, stop: Stop) -> int:
    environment = dict(os.environ)
    environment[READY_VARIABLE] = str(ready)
    environment.setdefault(restart.PARENT_VARIABLE, "")
    environment[restart.PARENT_VARIABLE] += f" {os.getpid()}"
    with subprocess.Popen(**peer_options.peer_process(config, environment)) as child:
        stop.child = child  # it cannot handle a signal while its main thread waits for a lock
        while child.poll() is None:
            time.sleep(SIGNAL_POLL_S)
    return child.returncode


def _final_code(code: int) -> int:
    if code not in CRASH_CODES:
        return code
    print_stderr(f"the peer has crashed (exit code {code:#x}); the same command resumes from the last checkpoint")
    return 1
