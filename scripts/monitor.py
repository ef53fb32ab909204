#!/usr/bin/env python3
"""The command `swarm monitor`."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.cli.monitor import COLUMNS, main, make_parser, show, span, summary, table, watch
from swarm.host.program import start

# Earlier releases defined these names here, and programs import them.
__all__ = ["COLUMNS", "main", "make_parser", "show", "span", "summary", "table", "watch"]

if __name__ == "__main__":
    start(main)
