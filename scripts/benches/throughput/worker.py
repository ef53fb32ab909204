"""One system of the throughput benchmark, in a process of its own: `worker.py peer|trl`.

It answers each line of JSON with one. A job (an object) is prepared, and answered with facts about it. Then each "next"
runs one step or round of it, and is answered with its CPU time and its count of tokens or values, until "stop".
"""

import gc
import json
import os
import resource
import sys
import time
from collections.abc import Sequence
from typing import Any


class Lockstep:
    """The worker's end of the conversation."""

    def __init__(self) -> None:
        self._answers = os.fdopen(os.dup(sys.stdout.fileno()), "w")
        os.dup2(sys.stderr.fileno(), sys.stdout.fileno())  # libraries print
        self._began = 0.0

    def ask(self, answer: object) -> Any:
        """Answers the last request, and returns the next one: None at the end of the input."""
        print(json.dumps(answer), file=self._answers, flush=True)
        return json.loads(sys.stdin.readline() or "null")

    def ready(self, **facts: float) -> bool:
        """The job is prepared. Returns whether to take a step."""
        goes_on = bool(self.ask(facts) == "next")
        self.restart_clock()
        return goes_on

    def restart_clock(self) -> None:
        self._began = time.process_time()

    def done(self, count: int, cpu_s: float | None = None) -> bool:
        """A step is over. Returns whether to take another. `cpu_s`: the time that counts, by default all of it."""
        cpu_s = time.process_time() - self._began if cpu_s is None else cpu_s
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
        return self.ready(count=count, cpu_s=cpu_s, peak_bytes=peak_bytes)


def main(arguments: Sequence[str]) -> int:
    import torch

    torch.set_num_threads(1)
    if arguments[0] == "trl":
        from benches.throughput.trl_steps import JOBS
    else:
        from benches.throughput.peer_steps import JOBS
    lockstep = Lockstep()
    job = json.loads(sys.stdin.readline() or "null")
    while job is not None:
        JOBS[job.pop("job")](lockstep, **job)
        gc.collect()
        job = lockstep.ask(None)
    return 0


if __name__ == "__main__":
    if sys.argv[1] == "trl":
        sys.exit(main(sys.argv[1:]))
    from swarm.host.program import start  # it prepares the process as for any command

    start(main)
