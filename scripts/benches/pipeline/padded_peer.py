"""A stage whose passes take a given time, since two cores cannot compute like four GPUs.

    python -m benches.pipeline.padded_peer SERVICE_S IN_FLIGHT OVERFLOW OPTIONS OF swarm peer

SERVICE_S is the time of a microbatch for one fragment, forward and backward. The next two numbers replace the planned
limits on whole microbatches and on further inputs. The origin prints an event `done` for each microbatch.
"""

import json
import os
import sys
import time
from collections.abc import Hashable
from dataclasses import dataclass
from unittest import mock

import torch

from swarm import peer
from swarm.model.compute.segment_attention import Segments
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.messages import MicrobatchAnswer, MicrobatchVerdict
from swarm.pipeline.origin import Origin
from swarm.train import serving
from swarm.train.memory.memory_planner import MemoryPlanner

BACKWARD_SHARE = 2 / 3
"""Share of a stage's time: a backward pass has twice as many matrix products as a forward pass"""


@dataclass(frozen=True)
class Times:
    """Seconds per microbatch and fragment"""

    forward_s: float
    backward_s: float


class Padded(StageCompute):
    """Real computing that takes at least as long as `times` say."""

    times = Times(0.0, 0.0)

    def forward(
        self,
        key: Hashable,
        values: torch.Tensor,
        *,
        start: int,
        end: int,
        tokens: int,
        keep: bool = True,
        segments: Segments | None = None,
        ids: torch.Tensor | None = None,
    ) -> torch.Tensor:
        until = time.monotonic() + self.times.forward_s * (end - start)
        left = super().forward(key, values, start=start, end=end, tokens=tokens, keep=keep, segments=segments, ids=ids)
        sleep_until(until)
        return left

    def loss(
        self,
        key: Hashable,
        values: torch.Tensor,
        ids: torch.Tensor,
        *,
        start: int,
        end: int,
        keep: bool = True,
        segments: Segments | None = None,
        tokens: int = 0,
    ) -> tuple[float, torch.Tensor | None]:
        """The forward's time and the backward's."""
        until = time.monotonic() + (self.times.forward_s + self.times.backward_s * keep) * (end - start)
        found = super().loss(key, values, ids, start=start, end=end, keep=keep, segments=segments, tokens=tokens)
        sleep_until(until)
        return found

    def backward(self, key: Hashable, gradient: torch.Tensor | None) -> torch.Tensor | None:
        graph = self.graphs[key]
        repeated_s = 0.0 if graph.parts else self.times.forward_s
        until = time.monotonic() + (repeated_s + self.times.backward_s) * len(graph.fragments)
        found = super().backward(key, gradient)
        if gradient is not None:
            sleep_until(until)
        return found


def sleep_until(at: float) -> None:
    time.sleep(max(0.0, at - time.monotonic()))


class ReportingOrigin(Origin):
    def _verdicts(self, number: int, answer: MicrobatchAnswer) -> dict[str, list[MicrobatchVerdict]]:
        event = {"event": "done", "at": time.monotonic(), "credit": self.in_flight_limit.current}
        os.write(sys.stdout.fileno(), json.dumps(event).encode() + b"\n")  # one write, so that lines do not interleave
        return super()._verdicts(number, answer)


def main(service_s: str, in_flight: str, overflow: str, *options: str) -> int:
    Padded.times = Times((1 - BACKWARD_SHARE) * float(service_s), BACKWARD_SHARE * float(service_s))
    with (
        mock.patch.multiple(serving, StageCompute=Padded, Origin=ReportingOrigin),
        mock.patch.multiple(MemoryPlanner, max_in_flight=lambda *_: int(in_flight), overflow=lambda *_: int(overflow)),
    ):
        return peer.main(list(options))


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
