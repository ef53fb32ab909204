"""`python -m benches.tuning.paced_peer TOKENS_PER_S COMMAND ...` is `swarm COMMAND ...` on a slower device.

Each forward and backward pass of training is computed, and the thread then sleeps until the pass has taken as long as
it would at this speed. Several peers can thus share a few cores without slowing each other's steps. The time is
proportional to the layers and tokens that are computed, so a whole peer is not charged for the padding and the repeated
prefixes that it skips. Nothing else is slowed down.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Any

from swarm.__main__ import main
from swarm.host.program import quiet_libraries
from swarm.session.restart import load_libraries

FORWARD_SHARE = 0.5
"""of the time of a step: with adapters, the backward pass costs about as much as the forward pass"""


class Pace:
    def __init__(
        self,
        tokens_per_s: float,
        *,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], None] = time.sleep,
    ) -> None:
        self._tokens_per_s, self._clock, self._sleep = tokens_per_s, clock, sleep
        self._paced_s = 0.0

    def slowed(self, function: Callable[..., Any], tokens_of: Callable[..., float]) -> Callable[..., Any]:
        """`tokens_of` is called after `function`, with its arguments. Time spent in other paced calls within it is
        added, as when a peer computes for a stage in the middle of its own step."""

        def call(*args: Any, **kwargs: Any) -> Any:
            began, before_s = self._clock(), self._paced_s
            result = function(*args, **kwargs)
            own_s = tokens_of(*args, **kwargs) / self._tokens_per_s
            self._sleep(max(0.0, began + self._paced_s - before_s + own_s - self._clock()))
            self._paced_s = before_s + self._clock() - began
            return result

        return call


def pace_training(pace: Pace) -> None:
    from swarm.pipeline.compute import StageCompute
    from swarm.train.optim.inner import InnerOptimizer

    shares: dict[Any, float] = {}

    embedded: list[int] = []
    whole_loss = InnerOptimizer._loss

    def counted_loss(inner: Any, microbatch: Any) -> Any:
        embedding = inner._model.get_input_embeddings()
        with embedding.register_forward_pre_hook(lambda _, inputs: embedded.append(inputs[0].numel())):
            return whole_loss(inner, microbatch)

    def of_whole(*_: Any) -> float:
        tokens = sum(embedded)
        embedded.clear()
        return tokens

    def of_stage(compute: Any, inputs: Any, *, start: int, end: int, keep: bool = True, **_: Any) -> float:
        layers = compute.fragments[end - 1].blocks[1] - compute.fragments[start].blocks[0]
        return keep * inputs.shape[:2].numel() * layers / compute.stage.num_blocks

    def of_forward(compute: Any, key: Any, inputs: Any, **options: Any) -> float:
        shares[key] = of_stage(compute, inputs, **options)
        return FORWARD_SHARE * shares[key]

    InnerOptimizer.forward_backward = pace.slowed(InnerOptimizer.forward_backward, of_whole)
    InnerOptimizer._loss = counted_loss
    StageCompute.forward = pace.slowed(StageCompute.forward, of_forward)
    StageCompute.backward = pace.slowed(StageCompute.backward, lambda _, key, __: (1 - FORWARD_SHARE) * shares.pop(key))
    StageCompute.loss = pace.slowed(
        StageCompute.loss, lambda compute, key, inputs, ids, **more: of_stage(compute, inputs, **more)
    )


if __name__ == "__main__":
    quiet_libraries(False)
    load_libraries()
    pace_training(Pace(float(sys.argv.pop(1))))
    main()
