"""`python -m swarm.peer`: start a run, join one, or resume.

After the first Ctrl+C (or SIGTERM, or a closed terminal) the peer finishes: its last contribution goes into a round,
and other peers get the states that they lack. The second one ends it at once. SIGUSR1 writes the stack of every thread
to stderr. Exit codes: 0 done, 1 error, 2 wrong usage, 77 not admitted to the run.
"""

from __future__ import annotations

import os
import sys

from swarm.host.pasted import note_altered_line
from swarm.host.program import guarded, quiet_libraries
from swarm.session.peer_options import make_parser, parse_peer_config
from swarm.session.peer_session import ECHO_S, POLL_S, launch, run, run_and_report, show_preview
from swarm.session.peer_signals import CalledOff, Stop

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

live = run_and_report


def main(argv: list[str] | None = None) -> int:
    return guarded(lambda: _start(sys.argv[1:] if argv is None else argv))


def _start(arguments: list[str]) -> int:
    note_altered_line(arguments)
    return launch(parse_peer_config(arguments, dict(os.environ)))


if __name__ == "__main__":
    sys.exit(main())
