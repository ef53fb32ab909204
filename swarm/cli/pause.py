"""swarm pause: let the peer on this machine hand over its work, and give back GPU and memory.

    swarm pause       until swarm resume
    swarm pause 2h    for two hours
"""

from __future__ import annotations

import argparse
import contextlib
import time
from collections.abc import Sequence

from swarm.cli.finish import FINISH_S
from swarm.cli.invite import duration_s
from swarm.errors import SwarmError
from swarm.host.program import CommandParser, guarded
from swarm.session.owner_socket import NotRunning, ask_peer


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    status = ask_peer(options.home, "pause", seconds=options.time)
    deadline = time.monotonic() + FINISH_S
    print("it hands over its work ...", flush=True)
    while status["pause"] and status["activity"]["state"] not in ("paused", "complete"):
        if time.monotonic() > deadline:
            raise SwarmError("the peer has not paused yet", do="swarm status shows what it is doing")
        time.sleep(0.2)
        with contextlib.suppress(NotRunning):  # for a moment, while its process is replaced
            status = ask_peer(options.home, "status")
    print(f"paused {status['pause']}")
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("pause", __doc__)
    parser.add_argument("time", nargs="?", type=duration_s, metavar="TIME", help="such as 30min, 2h or 1d")
    parser.add_home()
    return parser
