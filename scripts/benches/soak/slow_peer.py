"""`python -m swarm.peer` with a sleep after each inner step, so that a run of hours leaves the machine to others."""

from __future__ import annotations

import functools
import os
import sys
import time
from typing import Any

from swarm import peer
from swarm.peer import process
from swarm.peer.options import peer_options
from swarm.peer.supervision import restart

MODULE = "benches.soak.slow_peer"
STEP_VARIABLE = "SOAK_STEP_S"


def main() -> int:
    step_s = float(os.environ[STEP_VARIABLE])
    peer_command, load_libraries = peer_options.peer_command, restart.load_libraries

    def load_and_slow_down() -> None:
        """Only when the peer is about to train: a paused one must not import torch."""
        load_libraries()
        module: Any = sys.modules[restart.PRELOADED_MODULES[0]]
        module.Participant = functools.partial(module.Participant, on_step=lambda loss, tokens: time.sleep(step_s))

    patched: Any = process
    patched.load_libraries = load_and_slow_down
    options: Any = peer_options  # a pause replaces the process by this command
    options.peer_command = lambda config: [MODULE if word == "swarm.peer" else word for word in peer_command(config)]
    return peer.main()


if __name__ == "__main__":
    sys.exit(main())
