"""`python -m benches.worth.gated_peer FILE STEP_S MODULE ...` is `python -m MODULE ...`, but takes no step until FILE
exists, and then at most one in STEP_S seconds. At the end it prints its CPU time and its waits, by cause.

A real run takes hours, so it hardly matters who starts first. In one of minutes, the owner would train much of it while
the friends import torch on the same cores.
"""

import json
import runpy
import sys
from pathlib import Path

from benches.step_hooks import wrap_passes
from benches.tuning.paced_peer import Pace
from benches.worth.causes import Causes
from swarm.host.program import quiet_libraries
from swarm.peer.supervision.restart import load_libraries


def wait_before_training(gate: Path, step_s: float) -> None:
    from swarm.evaluation.online.evaluator import Evaluator
    from swarm.model.compute import compiled
    from swarm.model.compute.compile_trials import CompileTrials
    from swarm.train.boundary import Boundary
    from swarm.train.step.fragment_set import FragmentSet
    from swarm.train.trainer import Trainer

    train = Trainer._train

    def gated(trainer: Trainer) -> None:
        while not gate.exists() and not trainer._stop.is_set():
            trainer._idle(0.2)
        causes = Causes()
        wrap_passes(lambda passes: Pace(1.0).slowed(causes.timed("passes", passes), lambda step, batch: step_s))
        FragmentSet.step = causes.timed("optimizer", FragmentSet.step)
        Boundary.run_pending = causes.timed("rounds", Boundary.run_pending)
        Evaluator._held_model = causes.timed("validation", Evaluator._held_model)
        Evaluator._fill = causes.timed("validation", Evaluator._fill)
        CompileTrials._speedup = causes.timed("compilation", CompileTrials._speedup)
        if trainer._stream is not None:
            trainer._stream.next_batch = causes.timed("text", trainer._stream.next_batch)
        trainer._idle = causes.waiting(trainer._idle)
        train(trainer)
        seconds = causes.seconds()
        seconds.pop("compilation", None)
        print(json.dumps({"event": "own_time", "seconds": seconds}), flush=True)

    Trainer._train = gated
    compiled.set_cache = lambda folder: None  # the peers share torch's own, so that only the first one compiles


if __name__ == "__main__":
    quiet_libraries(False)
    load_libraries()
    wait_before_training(Path(sys.argv.pop(1)), float(sys.argv.pop(1)))
    runpy.run_module(sys.argv.pop(1), run_name="__main__")
