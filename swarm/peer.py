"""`python -m swarm.peer`: start a run, join one, or resume.

After the first Ctrl+C (or SIGTERM, or a closed terminal) the peer finishes: its last contribution goes into a round,
and other peers get the states that they lack. The second one ends it at once. SIGUSR1 writes the stack of every thread
to stderr. Exit codes: 0 done, 1 error, 2 wrong usage, 77 not admitted to the run.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import signal
import sys
import traceback
from collections.abc import Callable
from typing import NoReturn

from swarm.config import PeerConfig
from swarm.errors import SwarmError
from swarm.events import Failed
from swarm.host.pasted import plain_arguments
from swarm.host.program import guarded, quiet_libraries
from swarm.new_run.early_checks import check_early
from swarm.new_run.moved_text import run_of_moved_text
from swarm.session import every_gpu, peer_options, restart
from swarm.session.peer_options import make_parser
from swarm.session.peer_session import ECHO_S, POLL_S, PeerSession
from swarm.session.peer_signals import STOPS, CalledOff, Stop
from swarm.session.rendezvous_session import is_rendezvous_without_run, serve_as_rendezvous
from swarm.ui.journal import json_line
from swarm.ui.trackers import check_trackers

__all__ = [
    "ECHO_S",
    "POLL_S",
    "CalledOff",
    "Stop",
    "live",
    "main",
    "make_parser",
    "quiet_libraries",
    "run",
    "run_and_report",
]


def main(argv: list[str] | None = None) -> int:
    return guarded(lambda: _start(sys.argv[1:] if argv is None else argv))


def _start(arguments: list[str]) -> int:
    note_altered_line(arguments)
    return launch(peer_options.parse_peer_config(arguments, dict(os.environ)))


def note_altered_line(arguments: list[str]) -> None:
    if plain_arguments(arguments) != arguments:
        print("note: a chat program has changed this line; long dashes are read as --", file=sys.stderr, flush=True)


def launch(config: PeerConfig) -> int:
    """Do all that `swarm peer` does after it has read its options, and return the exit code. Raises SwarmError."""
    if run_id := run_of_moved_text(config):
        print(f"note: there is no {config.data}; {run_id} resumes with its own copy of the text", file=sys.stderr)
        config = dataclasses.replace(restart.resume_config(config), run_id=run_id)
    if warning := check_early(config):
        print(warning, file=sys.stderr, flush=True)
    check_trackers(config.report_to)
    quiet_libraries(config.verbose)
    if (parent := os.environ.get(restart.PARENT_VARIABLE, "")).isdecimal():
        restart.end_with(int(parent))
    if config.check:
        return show_preview(dataclasses.replace(config, device="cuda") if config.device == "all" else config)
    if config.device == "all":
        return every_gpu.run_on_each(config, every_gpu.gpu_devices())
    if config.restart:
        return restart.supervise(config, run_and_report)
    code = run_and_report(config)
    return _replace_process(config) if code == restart.PAUSED else code


def _replace_process(config: PeerConfig) -> NoReturn:
    """Replace this process by one that waits for the end of the pause. Nothing else frees the memory of torch and the
    GPU's driver."""
    signal.pthread_sigmask(signal.SIG_BLOCK, STOPS)  # until the new program can answer them
    command = peer_options.peer_command(restart.resume_config(config))
    os.execve(command[0], command, peer_options.without_settings(os.environ))


def show_preview(config: PeerConfig) -> int:
    """Print what a new run would do. Raises SwarmError for one that could not start."""
    print("checking the model and the text ...", file=sys.stderr, flush=True)
    from swarm.new_run.preview import preview_run  # imports torch

    for line in preview_run(config):
        print(line, flush=True)
    return 0


def run_and_report(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """The same as `run`, but prints errors and returns the exit code."""
    try:
        return run(config, on_ready)
    except SwarmError as error:
        return _report(error, config)
    except Exception as error:
        do = "run again with -v, and report what it shows; the same command resumes"
        return _report(SwarmError(f"unexpected error: {type(error).__name__}: {error}", do=do), config)


live = run_and_report


def _report(error: SwarmError, config: PeerConfig) -> int:
    if config.verbose:
        traceback.print_exc()
    print(error, file=sys.stderr)
    if config.ui == "json":
        kind = next(cls.__name__ for cls in type(error).__mro__ if cls.__module__ == SwarmError.__module__)
        with contextlib.suppress(OSError):  # the reader may have gone
            print(json_line(Failed(kind, error.what, error.why, error.do)), end="", flush=True)
    return error.exit_code


def run(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer until it is done or told to stop; returns the exit code. `on_ready` is called once it takes part in
    the swarm. The code is `restart.PAUSED` if it has left for a pause, whose end the next call waits for. Raises
    SwarmError."""
    if is_rendezvous_without_run(config):
        return serve_as_rendezvous(config, on_ready)
    with PeerSession(config) as session:
        return session.take_part(on_ready)


if __name__ == "__main__":
    sys.exit(main())
