"""swarm stop: stop the peer on this machine as Ctrl+C does, and wait until it has handed over its work."""

import argparse
import time
from collections.abc import Sequence

from swarm.errors import SwarmError
from swarm.host.control_socket import NotRunning, ask_peer
from swarm.host.program import CommandParser, guarded, runnable
lazy from swarm.peer.group.following import FOLLOWING_FILE

FINISH_S = 300.0


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    status = ask_peer(options.home, "finish")
    then = "swarm status shows the result" if status.get("complete") else "swarm start resumes from here"
    if (options.home.expanduser() / FOLLOWING_FILE).exists():
        then = "swarm follow continues to follow your group"
    print("handing over the peer's work ...", flush=True)
    deadline = time.monotonic() + FINISH_S
    while time.monotonic() < deadline:
        time.sleep(0.2)
        try:
            ask_peer(options.home, "status")
        except NotRunning:
            print(runnable(f"the peer has finished; {then}"))
            return 0
    raise SwarmError(f"the peer has not finished within {FINISH_S:.0f} s", do=f"stop it now: kill {status['pid']}")


def make_parser(command: str = "stop") -> argparse.ArgumentParser:
    parser = CommandParser(command, __doc__)
    parser.add_home()
    return parser
