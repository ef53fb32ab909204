"""A peer of swarm that reports the duration of each inner step, for `bench.py overlap`: timed_peer.py [--sleeps] FLAGS

    {"event": "step", "seconds": S, "rounds": N, "turns": M, "turning": T}

`rounds` counts the fragments that awaited a result when the step began. `turns` counts the pauses of training to
contribute or to apply a result, and `turning` is their seconds. With --sleeps, the peer trains only the first sequence
of each batch and sleeps in place of the rest, which leaves the CPU to other peers.
"""

from __future__ import annotations

import contextlib
import json
import os
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from benches.step_hooks import wrap_passes
from swarm import peer
from swarm.averaging.state.ledger import Ledger
from swarm.data.base.batch import Batch
from swarm.participant import participant
from swarm.train.step.training_step import TrainingStep

SLEEPS = "--sleeps"


class Steps:
    """One peer's rounds, as its training thread sees them. Ledgers are used only between two steps."""

    def __init__(self, *, clock: Callable[[], float], tell: Callable[[dict[str, Any]], None]) -> None:
        self._clock, self._tell = clock, tell
        self._under_way: set[Ledger] = set()
        self._turns = self._rounds = 0
        self._turning_s = 0.0
        self._at: float | None = None

    def contributed(self, ledger: Ledger) -> None:
        self._under_way.add(ledger)

    def applied(self, ledger: Ledger) -> None:
        """Not on the training thread: it writes to its weights later."""
        self._under_way.discard(ledger)

    @contextlib.contextmanager
    def turn(self) -> Iterator[None]:
        """Training stands still."""
        began = self._clock()
        try:
            yield
        finally:
            self._turns += 1
            self._turning_s += self._clock() - began

    def stepped(self, loss: float, tokens: int) -> None:
        now = self._clock()
        if self._at is not None:
            self._tell(
                {
                    "event": "step",
                    "seconds": round(now - self._at, 5),
                    "rounds": self._rounds,
                    "turns": self._turns,
                    "turning": round(self._turning_s, 5),
                }
            )
        self._at, self._turns, self._turning_s, self._rounds = now, 0, 0.0, len(self._under_way)


def install(steps: Steps) -> None:
    """Install the hooks that report this process's steps and rounds."""
    contribute, apply, settle = Ledger.contribute, Ledger.apply, Ledger.write_pending_updates

    def contributing(ledger: Ledger, *args: Any, **options: Any) -> Any:
        steps.contributed(ledger)
        with steps.turn():
            return contribute(ledger, *args, **options)

    def applying(ledger: Ledger, *args: Any, **options: Any) -> None:
        steps.applied(ledger)
        apply(ledger, *args, **options)

    def settling(ledger: Ledger) -> None:
        with steps.turn():
            settle(ledger)

    class Timed(participant.Participant):
        def __init__(self, *args: Any, **options: Any) -> None:
            super().__init__(*args, **options, on_step=steps.stepped)

    changed: Any = Ledger
    changed.contribute, changed.apply, changed.write_pending_updates = contributing, applying, settling
    changed = participant
    changed.Participant = Timed


def sleep_most_of_it() -> None:
    """Inner steps of this process hardly compute from now on, and last as long as before."""

    def of_one_sequence(passes: Any, step: TrainingStep, batch: Batch) -> Any:
        first, *others = batch.split(1)
        began = time.monotonic()
        result = passes(step, first)
        time.sleep(len(others) * (time.monotonic() - began))
        return result

    wrap_passes(lambda passes: partial(of_one_sequence, passes))


def tell(event: dict[str, Any]) -> None:
    """Uses a single write, so that lines do not interleave."""
    os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")


if __name__ == "__main__":
    install(Steps(clock=time.monotonic, tell=tell))
    flags = sys.argv[1:]
    if SLEEPS in flags:
        flags.remove(SLEEPS)
        sleep_most_of_it()
    sys.exit(peer.main(flags))
