"""Sets up the process of a peer: the early checks, a supervisor or child processes, and the report of its errors.

peer.py has what happens within that process. Neither imports torch until training starts, so that a peer answers
within a second, and is small during a pause.
"""

import dataclasses
import os
import signal
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from swarm.config import PeerConfig
from swarm.config.consent import NeedsConsent
from swarm.data.files.listing import end_listing, listing_once
from swarm.errors import SwarmError
from swarm.features import run_callbacks
from swarm.host import system
from swarm.host.files import explain_os_error, is_disk_full
from swarm.host.processes import STOPS
from swarm.host.program import quiet_libraries
from swarm.launch.early_checks import check_early
from swarm.launch.moved_text import run_of_moved_text
from swarm.peer.options import peer_options
from swarm.peer.peer import Peer
from swarm.peer.process_shell import code_after_stop, report_error
from swarm.peer.rendezvous import is_rendezvous_without_run, serve_as_rendezvous
from swarm.peer.supervision import child_peer, every_gpu, restart
from swarm.peer.supervision.peer_signals import on_stop_signals
from swarm.peer.supervision.restart import PAUSED
from swarm.ui.trackers import check_trackers
lazy from swarm.launch.preview import preview_run


@listing_once()
def launch(config: PeerConfig) -> int:
    """Do what `swarm start`, `swarm join` and `swarm peer` do with their options.

    Returns:
        The exit code. The errors of a peer that has started are printed, and become exit codes too.

    Raises:
        SwarmError: The options or the files that they name are unusable.
    """
    if ready_file := os.environ.pop(child_peer.READY_VARIABLE, ""):  # The parent has done the checks.
        quiet_libraries(config.verbose)
        _end_with_parents()
        return run_and_report(config, Path(ready_file).touch)
    if run_id := run_of_moved_text(config):
        print(f"note: there is no {config.data}; {run_id} resumes with its own copy of the text", file=sys.stderr)
        config = dataclasses.replace(restart.resume_config(config), run_id=run_id)
    if warning := check_early(config):
        print(warning, file=sys.stderr, flush=True)
    check_trackers(config.report_to)
    quiet_libraries(config.verbose)
    _end_with_parents()
    for callback in run_callbacks():
        callback.on_launch(config)
    if config.check:
        return show_preview(dataclasses.replace(config, device="cuda") if config.device == "all" else config)
    if config.device == "all":
        return every_gpu.run_on_each(config, every_gpu.gpu_devices())
    if system.IS_WINDOWS:
        return child_peer.run_as_child(config)
    if config.restart:
        return restart.supervise(config, run_and_report)
    code = run_and_report(config)
    return _replace_process(config) if code == PAUSED else code


def _end_with_parents() -> None:
    for parent in filter(str.isdecimal, os.environ.get(restart.PARENT_VARIABLE, "").split()):
        restart.end_with(int(parent))


def _replace_process(config: PeerConfig) -> NoReturn:
    """Replace this process by one that waits for the end of the pause. Nothing else frees the memory of torch and the
    GPU's driver."""
    on_stop_signals(lambda number, frame: os._exit(code_after_stop()))  # Other threads can still receive them.
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # The new program unblocks them when it can answer.
    config = dataclasses.replace(config, relay=None)  # The home folder has it, or a newer choice.
    waiting = peer_options.peer_process(restart.resume_config(config), os.environ)
    os.execve(sys.executable, waiting["args"], waiting["env"])


def show_preview(config: PeerConfig) -> int:
    """Print what a new run would do. Raises SwarmError for one that could not start."""
    print("checking the model and the text ...", file=sys.stderr, flush=True)
    for line in preview_run(config):
        print(line, flush=True)
    return 0


def run_and_report(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer as `run` does, but print errors and return the exit code."""
    try:
        return run(config, on_ready)
    except SwarmError as error:
        return report_error(error, config)
    except Exception as error:
        if isinstance(error, OSError) and is_disk_full(error):
            return report_error(explain_os_error(error, f"cannot write {error.filename or 'a file'}"), config)
        do = "run again with -v, and report what it shows; the same command resumes"
        return report_error(SwarmError(f"unexpected error: {type(error).__name__}: {error}", do=do), config)


def run(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer on the main thread until it is done or told to stop.

    Args:
        config: The peer's options.
        on_ready: It is called once the peer takes part in the swarm.

    Returns:
        The exit code. It is `PAUSED` if the peer has left for a pause, for whose end the next call waits.

    Raises:
        SwarmError: The peer could not join, or could not go on.
    """
    if is_rendezvous_without_run(config):
        end_listing()
        return serve_as_rendezvous(config, on_ready)
    peer = Peer(config, run_callbacks())
    try:
        with peer:
            code = peer.take_part(on_ready)
    except NeedsConsent as refusal:
        if not peer.ask(refusal):
            raise
        agreed: dict[str, Any] = {refusal.option: True}
        return run(dataclasses.replace(config, **agreed), on_ready)
    if code == PAUSED and peer.is_asked_to_stop:  # The request has come while the peer closed its page and its log.
        return code_after_stop()
    return code
