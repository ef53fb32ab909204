#!/usr/bin/env python3
"""A swarm of N real peers on this machine."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.cli.support.local_swarm import main
from swarm.host.program import start

if __name__ == "__main__":
    start(main)
