#!/usr/bin/env python3
"""The command `swarm export`."""

from swarm.cli.export import main, make_parser
from swarm.host.program import start

__all__ = ["main", "make_parser"]

if __name__ == "__main__":
    start(main)
