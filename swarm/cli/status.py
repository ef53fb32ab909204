"""swarm status: show what the peer on this machine is doing. The exit code is 1 if none is running."""

from __future__ import annotations

import argparse
import json
import shutil
from collections.abc import Sequence

from swarm.host.program import CommandParser, guarded
from swarm.session.control_socket import ask_peer
from swarm.ui.status import fold_fields


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    status = ask_peer(options.home, "status")
    width = shutil.get_terminal_size().columns
    print(json.dumps(status) if options.json else "\n".join(fold_fields(line, width) for line in status["lines"]))
    return 0


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("status", __doc__)
    parser.add_argument("--json", action="store_true", help="print everything on the peer's page as one JSON object")
    parser.add_home()
    return parser
