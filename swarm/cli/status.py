"""swarm status: show how your run is doing, also after its peer has ended.

The exit code is 1 if no peer is running. It is 0 for a complete run that was begun with swarm start or swarm join, or
that --run-id names.
"""

import argparse
import json
import shutil
from collections.abc import Sequence
from typing import Any

from swarm.home.control_socket import NotRunning, ask_peer
from swarm.home.home import Home
from swarm.home.saved_run import stored_run_ids
from swarm.host.program import CommandParser, guarded
from swarm.ui.status import fold_fields
from swarm.ui.stored_run import stored_status


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    try:
        status = ask_peer(options.home, "status")
    except NotRunning:
        if not options.home.expanduser().is_dir():
            raise
        home = Home.open(options.home, exclusive=False)
        if not (options.run_id or home.last_run_id):
            raise
        status = stored_status(home, options.run_id)
        _show(status, options)
        if not status["complete"]:
            raise
        return 0
    running = status.get("run_id")
    if options.run_id not in (None, running) and stored_run_ids(options.home.expanduser(), options.run_id) != [running]:
        status = stored_status(Home.open(options.home, exclusive=False), options.run_id)
    _show(status, options)
    return 0


def _show(status: dict[str, Any], options: argparse.Namespace) -> None:
    width = shutil.get_terminal_size().columns
    lines = (line if line.startswith(" ") else fold_fields(line, width) for line in status["lines"])
    print(json.dumps(status) if options.json else "\n".join(lines), flush=True)


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("status", __doc__)
    parser.add_argument("--json", action="store_true", help="print everything on the peer's page as one JSON object")
    parser.add_argument("--run-id", metavar="ID", help="which run, if not the last one")
    parser.add_home()
    return parser
