"""swarm stop: stop the peer on this machine as Ctrl+C does, and wait until it has saved its work and left."""

import argparse
from collections.abc import Sequence

from swarm.home.control_socket import ask_peer
from swarm.host.program import CommandParser, guarded, print_stderr, runnable
from swarm.peer.supervision.peer_waits import StopProgress, await_stop
lazy from swarm.groups.following import FOLLOWING_FILE


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    status = ask_peer(options.home, "finish")
    then = "swarm status shows the result" if status.get("complete") else "swarm start resumes from here"
    if (options.home.expanduser() / FOLLOWING_FILE).exists():
        then = "swarm follow continues to follow your group"
    print("handing over the peer's work ...", flush=True)
    await_stop(options.home, StopProgress(print_stderr))
    print(runnable(f"the peer has finished; {then}"))
    return 0


def make_parser(command: str = "stop") -> argparse.ArgumentParser:
    parser = CommandParser(command, __doc__)
    parser.add_home()
    return parser
