"""swarm pause: pause the peer on this machine. It hands over its work and frees its GPU and memory.

swarm pause       until swarm resume
swarm pause 2h    for two hours
"""

import argparse
from collections.abc import Sequence

from swarm.cli.invite import duration_s
from swarm.home.control_socket import ask_peer
from swarm.host.program import CommandParser, guarded, print_stderr
from swarm.peer.supervision.peer_waits import StopProgress, await_pause

OTHERS_WAIT = "note: the run needs your text, so the others wait until this pause is over"


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    if ask_peer(options.home, "pause", seconds=options.time).get("text_is_needed"):
        print_stderr(OTHERS_WAIT)
    print("handing over the peer's work ...", flush=True)
    print(f"paused {await_pause(options.home, StopProgress(print_stderr))}")
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("pause", __doc__)
    parser.add_argument("time", nargs="?", type=duration_s, metavar="TIME", help="such as 30min, 2h or 1d")
    parser.add_home()
    return parser
