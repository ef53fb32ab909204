"""`python -m benches.worth.gated_peer FILE STEP_S MODULE ...` is `python -m MODULE ...`, but takes no step until FILE
exists, and then at most one in STEP_S seconds.

A real run takes hours, so it hardly matters who starts first. In one of minutes, the owner would train much of it while
the friends import torch on the same cores.
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

from benches.tuning.paced_peer import Pace
from swarm.host.program import quiet_libraries
from swarm.peer.supervision.restart import load_libraries


def wait_before_training(gate: Path, step_s: float) -> None:
    from swarm.train.loop.whole import WholeModelTrainer

    train = WholeModelTrainer._train

    def gated(trainer: WholeModelTrainer) -> None:
        while not gate.exists() and not trainer._stop.is_set():
            trainer._idle(0.2)
        inner = trainer._optimizer
        inner.forward_backward = Pace(1.0).slowed(inner.forward_backward, lambda batch: step_s)
        train(trainer)

    WholeModelTrainer._train = gated


if __name__ == "__main__":
    quiet_libraries(False)
    load_libraries()
    wait_before_training(Path(sys.argv.pop(1)), float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
