"""A peer: the process around a participant, with its options, signals, pauses, restarts and control socket.

`python -m swarm.peer` starts a run, joins one, or resumes.

After Ctrl+C, SIGTERM or a closed terminal, the peer saves its work. Then its last contribution goes into a round, and
other peers get the states that they lack. A second Ctrl+C ends it at once. SIGUSR1 writes the stack of every thread
to stderr. Exit codes: 0 done, 1 error, 2 wrong usage, 77 not admitted to the run.
"""

import argparse
import os
from collections.abc import Callable

from swarm.host.own_process import take_arguments
from swarm.host.pasted import note_altered_line
from swarm.host.program import guarded
lazy from swarm.config import PeerConfig
lazy from swarm.peer.options import peer_options
lazy from swarm.peer.process import launch
lazy from swarm.peer.process import run as run_peer

__all__ = ["main", "make_parser", "run"]


def main(argv: list[str] | None = None) -> int:
    """The command `swarm peer`. Prints errors, and returns the exit code."""
    return guarded(lambda: _start(take_arguments("swarm peer") if argv is None else argv))


def make_parser() -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = peer_options.make_parser()
    return parser


def run(config: PeerConfig, on_ready: Callable[[], object] = lambda: None) -> int:
    """Run a peer on the main thread until it is done or told to stop, and return the exit code. `on_ready` is called
    once the peer takes part in the swarm. Raises SwarmError."""
    return run_peer(config, on_ready)


def _start(arguments: list[str]) -> int:
    note_altered_line(arguments)
    return launch(peer_options.parse_peer_config(arguments, dict(os.environ)))
