#!/usr/bin/env python3
"""The command `swarm demo`."""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))  # for a Python outside of .venv

from swarm.cli import demo
from swarm.cli.demo import Clock, main, make_parser, result, sent, train
from swarm.host.program import start
from swarm.peer.local_swarm import LocalSwarm

# Earlier releases defined these names here, and programs import them.
__all__ = ["QUIET_S", "START_S", "Clock", "main", "make_parser", "progress", "quickstart", "result", "sent", "train"]

START_S = demo.PEER_START_S
QUIET_S = demo.SILENCE_S
quickstart = demo.run


def progress(swarm: LocalSwarm, until: int) -> str:
    return demo.progress(swarm, until, demo.MAX_TRAINING_S)


if __name__ == "__main__":
    start(main)
