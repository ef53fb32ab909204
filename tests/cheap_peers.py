"""Makes real peers cheap enough that several tests can share two cores.

A test whose run has no end waits for a timer or for another peer, and a tiny model would take all the CPU time that it
can get meanwhile. So its steps are paced. A run with an end needs all of its steps, and is not.
"""

import contextlib
import math
import time
from unittest import mock

from simulators.forked import peer
from swarm.evaluation import validation_set
from swarm.train.trainer import Trainer

ENDLESS_TOKENS = 10_000_000
STEP_S = 0.05
"""A trainer that is refused a step asks again after as long"""
VALIDATION_TOKENS = (0.0, 1024, 1024)
"""A peer's usual number makes 512 rows of a tiny run, which take longer than all the steps of most tests"""


@contextlib.contextmanager
def cheap_peers():
    """Applies to all peers of this process."""
    start = Trainer.start

    def start_paced(trainer):
        averager = trainer._averager
        takes_whole_steps = trainer.is_whole_model or averager.context.run.averaging.pace.needs_fresh_gradients
        if takes_whole_steps and averager.total_tokens() >= ENDLESS_TOKENS:
            averager.gate.may_read = paced(averager.gate.may_read)
        start(trainer)

    with (
        mock.patch.object(Trainer, "start", start_paced),
        mock.patch.object(validation_set, "VALIDATION_TOKENS", VALIDATION_TOKENS),
    ):
        yield


def paced(may_read):
    last_step_at = -math.inf

    def may_read_at_pace():
        nonlocal last_step_at
        if time.monotonic() < last_step_at + STEP_S or not may_read():
            return False
        last_step_at = time.monotonic()
        return True

    return may_read_at_pace


def cheap_peer(arguments):
    """`python -m swarm.peer`, for `Forked`."""
    with cheap_peers():
        return peer(arguments)
