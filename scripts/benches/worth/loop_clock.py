"""Times the plain loop while real peers train, since the speed of a shared core drifts by more than they differ."""

import contextlib
import itertools
import threading
import time
from collections import Counter
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor

from benches.worth.corpus import Corpus, Loop
from swarm.train.trainer import lower_thread_priority

PAUSE_S = 2.0
RATE = 0.003
STEPS = 50_000
"""With the pauses, they last for a day"""


class LoopClock:
    def __init__(self, corpus: Corpus, step_sizes: Collection[int]) -> None:
        """It compiles a loop for each number of tokens in a step."""
        self._loops = {size: corpus.steps(corpus.first_model(), Loop(STEPS * size, RATE, size)) for size in step_sizes}
        self._seconds = Counter[int]()
        self._tokens = Counter[int]()
        self._thread = ThreadPoolExecutor(1, initializer=lower_thread_priority)
        for steps in self._loops.values():
            self._thread.submit(next, steps).result()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Take a step of each loop in turn, with pauses and with the priority of a peer's training."""
        stop = threading.Event()
        timing = self._thread.submit(self._time_until, stop)
        try:
            yield
        finally:
            stop.set()
        timing.result()

    def token_seconds(self) -> list[tuple[int, float]]:
        """For each size of a step, the CPU time of a token."""
        return [(size, self._seconds[size] / tokens) for size, tokens in self._tokens.items()]

    def _time_until(self, stop: threading.Event) -> None:
        for size, steps in itertools.cycle(self._loops.items()):
            began = time.thread_time()
            next(steps)
            self._seconds[size] += time.thread_time() - began
            self._tokens[size] += size
            if len(self._tokens) == len(self._loops) and stop.wait(PAUSE_S):
                return
