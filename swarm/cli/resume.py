"""swarm resume: end the pause of the peer on this machine."""

import argparse
from collections.abc import Sequence

from swarm.home.control_socket import ask_peer
from swarm.host.program import CommandParser, guarded, runnable


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    reason = ask_peer(options.home, "resume")["pause"]
    print(runnable(f"still paused {reason}; swarm limits changes that") if reason else "resumed")
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("resume", __doc__)
    parser.add_home()
    return parser
