#!/usr/bin/env python3
"""A swarm of N real peers on this machine."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.host.program import start
from swarm.network.transport.watchdog import PR_SET_PDEATHSIG
from swarm.peer.local_swarm import (
    LEAVE_S,
    START_S,
    TELL_S,
    LocalPeer,
    LocalSwarm,
    agree,
    environment,
    line,
    main,
    make_parser,
    run,
    summary,
)
from swarm.peer.supervision.peer_signals import finish_with_parent

# Earlier releases defined these names here, and programs import them.
__all__ = [
    "LEAVE_S",
    "PR_SET_PDEATHSIG",
    "START_S",
    "TELL_S",
    "LocalPeer",
    "LocalSwarm",
    "agree",
    "environment",
    "finish_with_parent",
    "line",
    "main",
    "make_parser",
    "run",
    "summary",
]

if __name__ == "__main__":
    start(main)
