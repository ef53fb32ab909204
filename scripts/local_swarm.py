#!/usr/bin/env python3
"""A swarm of N real peers on this machine."""

from swarm.host.program import start
from swarm.session.local_swarm import main, make_parser

__all__ = ["main", "make_parser"]

if __name__ == "__main__":
    start(main)
