"""`python -m benches.worth.gated_peer FILE STEP_S MODULE ...` is `python -m MODULE ...`, but takes no step until FILE
exists, and then at most one in STEP_S seconds. At the end it prints its CPU time plus its waits.

A real run takes hours, so it hardly matters who starts first. In one of minutes, the owner would train much of it while
the friends import torch on the same cores.
"""

import json
import runpy
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil

from benches.step_hooks import wrap_passes
from benches.tuning.paced_peer import Pace
from swarm.host.program import quiet_libraries
from swarm.peer.supervision.restart import load_libraries


@dataclass
class Stopwatch:
    clock: Callable[[], float]
    seconds: float = 0.0

    def timed(self, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any) -> Any:
            began = self.clock()
            result = function(*args)
            self.seconds += self.clock() - began
            return result

        return call


def cpu_seconds() -> float:
    """Of this process and its network daemon."""
    return time.process_time() + sum(sum(child.cpu_times()[:2]) for child in psutil.Process().children())


def wait_before_training(gate: Path, step_s: float) -> None:
    from swarm.model.compute.compile_trials import CompileTrials
    from swarm.train.loop.trainer import Trainer

    train = Trainer._train

    def gated(trainer: Trainer) -> None:
        while not gate.exists() and not trainer._stop.is_set():
            trainer._idle(0.2)
        wrap_passes(lambda passes: Pace(1.0).slowed(passes, lambda step, batch: step_s))
        waits = Stopwatch(time.monotonic)
        trainer._idle = waits.timed(trainer._idle)
        compilation = Stopwatch(time.thread_time)
        CompileTrials._speedup = compilation.timed(CompileTrials._speedup)
        began = cpu_seconds()
        train(trainer)
        seconds = cpu_seconds() - began + waits.seconds - compilation.seconds
        print(json.dumps({"event": "own_time", "seconds": seconds}), flush=True)

    Trainer._train = gated


if __name__ == "__main__":
    quiet_libraries(False)
    load_libraries()
    wait_before_training(Path(sys.argv.pop(1)), float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
