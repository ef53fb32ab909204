"""Emulates stages of a given speed by sleeping, since two cores cannot compute like four GPUs.

`Padded` computes, and then sleeps until the given time is over. `Emulated` only sleeps, so activations can be as wide
as those of a large model. Packing values and late wake-ups made turns of 150 ms take 230 ms, so `Calibrated` subtracts
each excess from the following turns.
"""

from __future__ import annotations

import time
from collections.abc import Hashable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from swarm.model.compute.segment_attention import Segments
from swarm.model.fragments import FragmentSpec
from swarm.model.stage import Stage
from swarm.pipeline.compute import StageCompute
from swarm.pipeline.work_queue import WorkQueue, _Item

MOST_OWED_S = 1.0
"""Limits the correction, so that a machine that is too slow still shows in the results"""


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


class Emulated(StageCompute):
    """No computing: hidden states are passed on as they come, gradients too, and the loss is 1."""

    times = Times(0.0, 0.0)
    turns_s = 0.0
    """Total intended duration of this process's turns"""
    owed_s = 0.0
    """Total excess of their actual duration"""

    def __init__(
        self,
        stage: Stage,
        fragments: dict[int, FragmentSpec],
        parameters: Mapping[str, torch.nn.Parameter],
        **options: Any,
    ) -> None:
        super().__init__(stage, fragments, parameters, **options)
        self._hidden = stage.model.config.get_text_config().hidden_size
        self._under_way: dict[Hashable, tuple[int, int, int]] = {}
        self._noise: dict[tuple[int, ...], torch.Tensor] = {}

    @property
    def in_flight(self) -> int:
        return len(self._under_way) + len(self.gradients)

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
        self._sleep(self.times.forward_s * (end - start))
        if keep:
            self._under_way[key] = start, end, tokens
        return values if start else self._embedded(tuple(values.shape))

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
        left = self.forward(key, values, start=start, end=end, tokens=tokens or ids.numel(), keep=keep)
        return 1.0, self.backward(key, left) if keep else None

    def backward(self, key: Hashable, gradient: torch.Tensor | None) -> torch.Tensor | None:
        start, end, tokens = self._under_way.pop(key)
        self._sleep(self.times.backward_s * (end - start))
        self.gradients.add_pending(key, {fragment: {} for fragment in range(start, end)}, tokens=tokens, targets=tokens)
        return gradient if start else None

    def forget(self, key: Hashable) -> None:
        self.gradients.forget(key)
        self._under_way.pop(key, None)

    @staticmethod
    def _sleep(seconds: float) -> None:
        Emulated.turns_s += seconds
        time.sleep(max(0.0, seconds - Emulated.owed_s))

    def _embedded(self, shape: tuple[int, ...]) -> torch.Tensor:
        if shape not in self._noise:
            self._noise[shape] = torch.randn(*shape, self._hidden, generator=torch.Generator().manual_seed(0))
        return self._noise[shape]


class Calibrated(WorkQueue):
    """A work queue whose turns with `Emulated` take their intended time on average."""

    def _run(self, item: _Item, *, busy: bool) -> None:
        began, before_s = time.monotonic(), Emulated.turns_s
        super()._run(item, busy=busy)
        wanted_s = Emulated.turns_s - before_s
        if wanted_s:
            took_s = time.monotonic() - began
            Emulated.owed_s = min(max(0.0, Emulated.owed_s + took_s - wanted_s), MOST_OWED_S)


def sleep_until(at: float) -> None:
    time.sleep(max(0.0, at - time.monotonic()))
