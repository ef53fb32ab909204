"""`python -m benches.tuning.paced_peer TOKENS_PER_S COMMAND ...` is `swarm COMMAND ...` on a slower device.

Each forward and backward pass of training is computed, and the thread then sleeps until the pass has taken as long as
it would at this speed. Several peers can thus share a few cores without slowing each other's steps. The time is
proportional to the layers and tokens that are computed, so a peer is not charged for the padding and the repeated
prefixes that it skips. The probes of a stage are paced in the same way. Nothing else is slowed down.

A busy machine can make passes take longer than their pace, so both totals are written to standard error.
"""

import atexit
import logging
import sys
import time
from collections.abc import Callable
from typing import Any

from benches.step_hooks import wrap_passes
from swarm.__main__ import main
from swarm.host.program import quiet_libraries
from swarm.peer.supervision.restart import load_libraries
lazy from benches.tuning.stage_causes import StageCauses

FORWARD_SHARE = 0.5
"""of the time of a step: with adapters, the backward pass costs about as much as the forward pass"""

log = logging.getLogger("benches.pace")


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
        self._due_s = 0.0

    def slowed(self, function: Callable[..., Any], tokens_of: Callable[..., float]) -> Callable[..., Any]:
        """`tokens_of` is called after `function`, with its arguments. Time spent in other paced calls within it is
        added, as when a peer computes for a stage in the middle of its own step."""

        def call(*args: Any, **kwargs: Any) -> Any:
            began, before_s = self._clock(), self._paced_s
            result = function(*args, **kwargs)
            own_s = tokens_of(*args, **kwargs) / self._tokens_per_s
            self._sleep(max(0.0, began + self._paced_s - before_s + own_s - self._clock()))
            self._paced_s = before_s + self._clock() - began
            self._due_s += own_s
            log.debug("paced: %.3f s for %.3f s", self._paced_s, self._due_s)
            return result

        return call


def pace_training(pace: Pace) -> None:
    import torch
    from transformers.modeling_layers import GradientCheckpointingLayer

    from swarm.pipeline.compute import StageCompute
    from swarm.train.checks import cpu_precision

    layer_tokens: list[float] = []
    is_probing = False
    forward_tokens: dict[Any, float] = {}
    time_precision = cpu_precision._try
    call_layer = GradientCheckpointingLayer.__call__

    def counted_layer(layer: Any, *args: Any, **kwargs: Any) -> Any:
        result = call_layer(layer, *args, **kwargs)
        tokens = (result[0] if isinstance(result, tuple) else result).shape[:2].numel()
        if torch.is_grad_enabled():
            layer_tokens.append(tokens)
        elif is_probing:
            layer_tokens.append(FORWARD_SHARE * tokens)
        return result

    def paced_probe(function: Callable[..., Any]) -> Callable[..., Any]:
        def probe(*args: Any, **kwargs: Any) -> Any:
            nonlocal is_probing
            is_probing = True
            try:
                return function(*args, **kwargs)
            finally:
                is_probing = False

        return pace.slowed(probe, of_both_passes)

    def unpaced_timing(*args: Any) -> Any:
        """Its model has one layer, so each of its passes would be charged as one through the run's whole model."""
        layer_tokens.clear()  # of the memory plan
        GradientCheckpointingLayer.__call__ = call_layer
        try:
            return time_precision(*args)
        finally:
            GradientCheckpointingLayer.__call__ = counted_layer

    def computed(model: Any) -> float:
        """Since the last call, in tokens of the whole model."""
        tokens = sum(layer_tokens) / model.config.num_hidden_layers
        layer_tokens.clear()
        return tokens

    def of_forward(compute: Any, key: Any, *_: Any, **__: Any) -> float:
        forward_tokens[key] = computed(compute.stage.model)
        return FORWARD_SHARE * forward_tokens[key]

    def of_backward(compute: Any, key: Any, _: Any) -> float:
        repeated = computed(compute.stage.model)  # if its graph was evicted
        return FORWARD_SHARE * repeated + (1 - FORWARD_SHARE) * forward_tokens.pop(key)

    def of_both_passes(compute: Any, *_: Any, **__: Any) -> float:
        return computed(compute.stage.model)

    GradientCheckpointingLayer.__call__ = counted_layer
    cpu_precision._try = unpaced_timing
    wrap_passes(lambda passes: pace.slowed(passes, lambda step, _: computed(step.stage.model)))
    StageCompute.forward = pace.slowed(StageCompute.forward, of_forward)
    StageCompute.backward = pace.slowed(StageCompute.backward, of_backward)
    StageCompute.loss = pace.slowed(StageCompute.loss, of_both_passes)
    StageCompute.probe_forward = paced_probe(StageCompute.probe_forward)
    StageCompute.probe_backward = paced_probe(StageCompute.probe_backward)


def log_stages() -> None:
    """Write the pace, the bits and pieces that a stage chooses, and its time account to standard error."""
    modules = ("bit_tuner", "probes.codec_check", "origin", "time_account")
    for logger in (log, *(logging.getLogger(f"swarm.pipeline.{module}") for module in modules)):
        logger.setLevel(logging.DEBUG)
        logger.addHandler(logging.StreamHandler())
        logger.propagate = False


if __name__ == "__main__":
    quiet_libraries(False)
    load_libraries()
    pace_training(Pace(float(sys.argv.pop(1))))
    log_stages()
    causes = StageCauses()
    causes.install()
    atexit.register(causes.report)
    main()
