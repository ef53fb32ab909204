"""What a peer has learnt that no commit has absorbed, and what commits change in its working weights.

The ledger changes when a round's results arrive. Working weights change between two microbatches, which are many
seconds apart on a slow machine; until then the change is owed to them. They are constant during a microbatch, so what
was learnt before it can be read at any time. So rounds do not wait for training, and a peer whose microbatches take
longer than a round is still in every round.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch

from swarm.averaging.state.buckets import add_from_flat
from swarm.averaging.state.layout import FragmentLayout
from swarm.host.hardware.device import is_single_threaded
from swarm.model.compute import split_bf16

BeforeWrite = Callable[[], None]
"""called before working weights change"""


class Drift:
    """What a peer of a `local` run learns: the distance between working and global weights."""

    def __init__(
        self,
        layout: FragmentLayout,
        parameters: Mapping[str, torch.nn.Parameter],
        before_write: BeforeWrite = lambda: None,
    ) -> None:
        self._layout, self._parameters, self._before_write = layout, parameters, before_write
        self._owed: torch.Tensor | None = None
        """what is to be added to the working weights, fp32 [numel]"""
        self._replacement: torch.Tensor | None = None
        """what is to replace the working weights before that, fp32 [numel]"""

    @property
    def needs_training_thread(self) -> bool:
        """Whether `snapshot` must run at a boundary, because no other thread may use the device."""
        return any(is_single_threaded(self._parameters[slot.name].device) for slot in self._layout.slots[:1])

    def snapshot(self, out: torch.Tensor) -> None:
        """Copy what an inner step changes to `out`, zeros in fp32 [numel]."""
        self._layout.flatten(self._parameters, out)

    def pseudo_gradient(self, global_weights: torch.Tensor, snapshot: torch.Tensor | None = None) -> torch.Tensor:
        """The pseudo-gradient G - w, fp32 [numel] on the CPU, in the place of `snapshot`; without one, of the present
        weights. What is owed to w counts as written."""
        working = self._layout.flatten(self._parameters) if snapshot is None else snapshot
        if self._replacement is not None:
            working.copy_(self._replacement)
        if self._owed is not None:
            working.add_(self._owed)
        return torch.sub(global_weights, working, out=working)

    def move(self, old: torch.Tensor, new: torch.Tensor) -> None:
        self._owe(new - old)

    def absorb(self, values: torch.Tensor, tokens: int) -> None:
        self._owe(values.clone() if self._owed is None else values)

    def release(self, values: torch.Tensor, tokens: int) -> None:
        self._owe(-values)

    def discard(self, global_weights: torch.Tensor) -> None:
        """The weights are overwritten rather than moved, since they may not be finite."""
        self._replacement, self._owed = global_weights, None

    def write_pending_updates(self) -> None:
        """Write what is owed, between two microbatches. Where that fails, as on a full GPU, the rest stays owed."""
        if self._replacement is not None:
            self._before_write()
            with torch.no_grad():
                for name, values in self._layout.views(self._replacement):
                    split_bf16.write_all_fp32(self._parameters[name], values)
            self._replacement = None
        if self._owed is None:
            return
        self._before_write()
        parameters = [self._parameters[slot.name] for slot in self._layout.slots]
        with torch.no_grad():  # what bfloat16 rounds off is drift, and goes into the next round
            if parameters and all(map(split_bf16.is_cpu_fp32, parameters)):  # in place, so it cannot run out of memory
                torch._foreach_add_([*parameters], self._layout.views_like(self._owed, parameters))
            else:
                add_from_flat(zip((slot.start for slot in self._layout.slots), parameters, strict=True), self._owed)
        self._owed = None

    def _owe(self, change: torch.Tensor) -> None:
        self._owed = change if self._owed is None else self._owed.add_(change)


class GradientAccumulator:
    """What a peer of a `sync` run learns: the sum of its gradients since the last commit, each times its tokens. Its
    working weights are the global ones, and `move` runs between two microbatches, so nothing is owed to them."""

    def __init__(
        self,
        layout: FragmentLayout,
        parameters: Mapping[str, torch.nn.Parameter],
        before_write: BeforeWrite = lambda: None,
    ) -> None:
        self._layout, self._parameters, self._before_write = layout, parameters, before_write
        self._sum = torch.zeros(layout.numel)
        self._tokens = 0

    def add(self, gradients: Mapping[str, torch.Tensor], tokens: int) -> None:
        """`gradients` are those of the mean loss over `tokens`."""
        self._sum += self._layout.flatten(gradients) * tokens
        self._tokens += tokens

    def snapshot(self, out: torch.Tensor) -> None:
        out.copy_(self._sum)

    def pseudo_gradient(self, global_weights: torch.Tensor, snapshot: torch.Tensor | None = None) -> torch.Tensor:
        return (self._sum.clone() if snapshot is None else snapshot).div_(max(1, self._tokens))

    def move(self, old: torch.Tensor, new: torch.Tensor) -> None:
        self._before_write()
        with torch.no_grad():
            for name, values in self._layout.views(new):
                self._parameters[name].copy_(values)

    def absorb(self, values: torch.Tensor, tokens: int) -> None:
        self._tokens -= tokens
        self._sum = self._sum - values * tokens if self._tokens else torch.zeros_like(self._sum)

    def release(self, values: torch.Tensor, tokens: int) -> None:
        self._tokens += tokens
        self._sum = self._sum + values * tokens

    def discard(self, global_weights: torch.Tensor) -> None:
        self._sum, self._tokens = torch.zeros_like(self._sum), 0

    def write_pending_updates(self) -> None:
        pass


class NoDrift:
    """For a spare copy, which follows the rounds of its fragment and has no working weights."""

    def snapshot(self, out: torch.Tensor) -> None:
        pass

    def pseudo_gradient(self, global_weights: torch.Tensor, snapshot: torch.Tensor) -> torch.Tensor:
        return snapshot

    def move(self, old: torch.Tensor, new: torch.Tensor) -> None:
        pass

    def absorb(self, values: torch.Tensor, tokens: int) -> None:
        pass

    def release(self, values: torch.Tensor, tokens: int) -> None:
        pass

    def discard(self, global_weights: torch.Tensor) -> None:
        pass

    def write_pending_updates(self) -> None:
        pass
