"""A peer: the process around a participant, with its options, signals, pauses, restarts and control socket.

`python -m swarm.peer` starts a run, joins one, or resumes.

After the first Ctrl+C (or SIGTERM, or a closed terminal) the peer finishes: its last contribution goes into a round,
and other peers get the states that they lack. The second one ends it at once. SIGUSR1 writes the stack of every thread
to stderr. Exit codes: 0 done, 1 error, 2 wrong usage, 77 not admitted to the run.
"""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any

from swarm._moved import moved_attribute
from swarm.host.pasted import note_altered_line
from swarm.host.program import guarded, quiet_libraries

if TYPE_CHECKING:
    from swarm.peer.options.peer_options import make_parser
    from swarm.peer.process import ECHO_S, POLL_S, run, run_and_report, show_preview
    from swarm.peer.process import run_and_report as live
    from swarm.peer.supervision.peer_signals import CalledOff, Stop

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
    "show_preview",
]


def main(argv: list[str] | None = None) -> int:
    return guarded(lambda: _start(sys.argv[1:] if argv is None else argv))


def _start(arguments: list[str]) -> int:
    from swarm.peer.options.peer_options import parse_peer_config
    from swarm.peer.process import launch

    note_altered_line(arguments)
    return launch(parse_peer_config(arguments, dict(os.environ)))


if not TYPE_CHECKING:  # type checkers would accept every attribute

    def __getattr__(name: str) -> Any:
        """Import on first use, so that commands that only need the control socket start quickly."""
        return moved_attribute(__name__, name)


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
