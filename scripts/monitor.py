#!/usr/bin/env python3
"""The command `swarm monitor`."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.cli.monitor import main
from swarm.host.program import start

if __name__ == "__main__":
    start(main)
