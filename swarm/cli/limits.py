"""swarm limits: show or change the limits of the peer on this machine while it runs.

    swarm limits --max-upload 8mbit --on-battery pause
    swarm limits --hours off

`off` removes a limit. A change persists after a restart, unless the peer is started with a different value than before.
"""

import argparse
from collections.abc import Sequence

from swarm.cli.pause import OTHERS_WAIT
from swarm.config import PeerConfig
from swarm.home.control_socket import ask_peer
from swarm.host.program import CommandParser, guarded, print_stderr
from swarm.peer.options.peer_options import LIMITS_HELP
from swarm.units import format_bytes
lazy from swarm.private_data.hours_check import hours_note


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    changes = {key: getattr(options, key) for key in LIMITS_HELP if getattr(options, key) is not None}
    status = ask_peer(options.home, "limits", changes=changes)
    for key, value in status["limits"].items():
        shown = f"{format_bytes(value)}/s" if key == "max_upload" and value else value or "off"
        print(f"--{key.replace('_', '-'):<17}{shown}")
    if "hours" in changes and (note := hours_note(PeerConfig(home=str(options.home), hours=status["limits"]["hours"]))):
        print_stderr(f"warning: {note}")
    if status["pause"]:
        print(f"paused {status['pause']}")
        if status.get("text_is_needed"):
            print_stderr(OTHERS_WAIT)
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("limits", __doc__)
    for key, (metavar, text) in LIMITS_HELP.items():
        parser.add_argument(f"--{key.replace('_', '-')}", metavar=metavar, help=text)
    parser.add_home()
    return parser
