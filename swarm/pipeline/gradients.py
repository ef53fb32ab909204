"""Counts the gradients of microbatches until an inner step takes them.

The gradients of each microbatch wait separately until its origin has decided which of the peers that worked on it count
(microbatch_handler.py). Only then does `accumulate` add them up, so each microbatch enters each fragment exactly once.
It is weighted by the targets that its mean loss is over, so that a step has the gradient of the mean over all its
targets. Tokens are counted as well, because the swarm's progress is measured in them.

Gradients are added before their verdict in two cases. If the origin runs ahead, waiting would make the gradients of the
last layers late, which harms training most. And each waiting microbatch takes as much memory as the trained weights,
which a stage may lack. If the verdict turns out negative, the stage has trained on rows that another holder trained on
as well. Tokens always wait for the verdict, so progress and credit stay exact.
"""

from collections.abc import Callable, Collection, Hashable
from dataclasses import dataclass, field

import torch

from swarm.pipeline.graphs import all_finite
from swarm.pipeline.microbatch_codec import MicrobatchNotFinite


@dataclass
class _PendingGradients:
    """The gradients of one microbatch that waits for its origin's verdict."""

    tokens: int
    targets: int
    gradients: dict[int, dict[str, torch.Tensor]] = field(repr=False)
    is_separate: bool = True
    """False once the gradients have been added up"""
    on_confirmed: Callable[[], None] | None = None


@dataclass
class _Sum:
    """The sum for one parameter. A single gradient is kept as it is, because runs with little memory mostly have no
    second one; several are added up in fp32, each times its targets."""

    values: torch.Tensor
    targets: int
    several: bool = False

    def plus(self, values: torch.Tensor, targets: int) -> _Sum:
        total = self.values if self.several else self.values.to(torch.float32) * self.targets
        return _Sum(total.add_(values, alpha=targets), self.targets + targets, several=True)

    def mean(self, all_targets: int) -> torch.Tensor:
        """The mean over `all_targets`, some of which may have had no gradient for this parameter."""
        if self.several:
            return self.values.div_(all_targets)
        return self.values if self.targets == all_targets else self.values * (self.targets / all_targets)


class MicrobatchGradients:
    """Keeps the gradients of microbatches until a step uses them. Use it on the training thread only.

    `held`: the fragments that this peer holds; they may change."""

    def __init__(self, held: Collection[int]) -> None:
        self._held = held
        self._pending: dict[Hashable, _PendingGradients] = {}
        self._sums: dict[int, dict[str, _Sum]] = {}
        self._tokens: dict[int, int] = {}
        self._summed_tokens: dict[int, int] = {}
        self._targets: dict[int, int] = {}
        self._on_accumulated: list[Callable[[], None]] = []
        self.is_mid_step = False
        """Whether the microbatch that was counted last belongs to a step of which others are still in flight here"""

    def subscribe(self, on_accumulated: Callable[[], None]) -> None:
        """Register a callback. `on_accumulated` is called after each `accumulate` and `add_early`."""
        self._on_accumulated.append(on_accumulated)

    def __len__(self) -> int:
        """The number of microbatches that wait for their verdict."""
        return len(self._pending)

    def add_pending(
        self, key: Hashable, gradients: dict[int, dict[str, torch.Tensor]], *, tokens: int, targets: int
    ) -> None:
        """Keep a microbatch's gradients until its verdict. `gradients`: fragment -> name -> gradient of the
        microbatch's mean loss over its `targets`."""
        self._pending[key] = _PendingGradients(tokens, targets, gradients)

    def defer(self, key: Hashable, on_confirmed: Callable[[], None]) -> None:
        """Wait for the verdict of a microbatch whose gradients will be computed later."""
        self._pending[key] = _PendingGradients(0, 0, {}, on_confirmed=on_confirmed)

    def accumulate(self, key: Hashable) -> None:
        """Count the gradients of a microbatch, which is done."""
        pending = self._pending.pop(key)
        if pending.on_confirmed is not None:
            pending.on_confirmed()
        if pending.is_separate:
            self._add_up(pending)
        for fragment in pending.gradients.keys() & set(self._held):
            self._tokens[fragment] = self.tokens(fragment) + pending.tokens
        self._notify()

    def add_early(self, key: Hashable) -> None:
        """Let the next step use the gradients of a microbatch, whatever its verdict will be. Raises
        MicrobatchNotFinite."""
        if not self._add_unconfirmed(self._pending[key]):
            raise MicrobatchNotFinite("a gradient that is not finite")
        self.is_mid_step = False
        self._notify()

    def _notify(self) -> None:
        for on_accumulated in self._on_accumulated:
            on_accumulated()

    def limit_separate(self, count: int) -> None:
        """Add up the oldest gradients that wait for a verdict, until at most `count` microbatches have their own."""
        separate = [pending for pending in self._pending.values() if pending.is_separate]
        for pending in separate[: max(0, len(separate) - count)]:
            self._add_unconfirmed(pending)

    def _add_unconfirmed(self, pending: _PendingGradients) -> bool:
        """Returns False, and drops the gradients, if they are not finite."""
        pending.is_separate = False
        if is_finite := all_finite([values for own in pending.gradients.values() for values in own.values()]):
            self._add_up(pending)
        pending.gradients = {fragment: {} for fragment in pending.gradients}
        return is_finite

    def _add_up(self, pending: _PendingGradients) -> None:
        for fragment, gradients in pending.gradients.items():
            if fragment not in self._held:  # this peer gave it up while the verdict took long
                continue
            sums = self._sums.setdefault(fragment, {})
            for name in list(gradients):
                values = gradients.pop(name)  # one after the other, so that there are never two copies of all
                sums[name] = sums[name].plus(values, pending.targets) if name in sums else _Sum(values, pending.targets)
            self._targets[fragment] = self.targets(fragment) + pending.targets
            self._summed_tokens[fragment] = self.summed_tokens(fragment) + pending.tokens

    def forget(self, key: Hashable) -> None:
        """Drop the gradients of a microbatch that other peers have done, or whose origin is gone."""
        self._pending.pop(key, None)

    def tokens(self, fragment: int) -> int:
        """Tokens that were confirmed since the gradients were last taken."""
        return self._tokens.get(fragment, 0)

    def summed_tokens(self, fragment: int) -> int:
        """Tokens of the gradients that are added up and not taken yet, confirmed or not."""
        return self._summed_tokens.get(fragment, 0)

    def take_late_tokens(self, fragment: int) -> int:
        """Remove and return the confirmed tokens beyond those of the sum. An earlier step has used their gradients."""
        late = max(0, self.tokens(fragment) - self.summed_tokens(fragment))
        self._tokens[fragment] = self.tokens(fragment) - late
        return late

    def targets(self, fragment: int) -> int:
        """Targets of the gradients that are added up and not taken yet."""
        return self._targets.get(fragment, 0)

    def take(self, fragment: int) -> tuple[dict[str, torch.Tensor], int]:
        """Return the fragment's gradients and its confirmed tokens, and begin the next sum. The gradients are of the
        mean over all targets, by name, in fp32; those of a single microbatch are in their original type."""
        self._summed_tokens.pop(fragment, None)
        targets = self._targets.pop(fragment, 0)
        sums = self._sums.pop(fragment, {})
        return {name: total.mean(max(1, targets)) for name, total in sums.items()}, self._tokens.pop(fragment, 0)
