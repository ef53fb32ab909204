"""The interface of a training method. What a method does not override is as in local SGD, which has no speed-up. To
keep that of the default, derive from `FineTune`.

All peers must get the same bits from an outer step (I1). So every operation in it is elementary and rounded by itself
as IEEE 754 says: add, multiply, divide and square root, but never addcmul, lerp or `alpha=`, which may fuse two.

`outer_step` and `merge_base` must also be elementwise. They get tensors, which may be only a window of the fragment.

The default methods import torch only to compute, because `swarm invite` asks for their limits and must start quickly.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, NamedTuple

lazy import torch

from swarm.averaging.methods.pace import AdaptivePace, Pace
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.scaling import Limits
from swarm.config import RunConfig
from swarm.config.run import check_plugin_names
lazy from swarm.averaging.state.global_state import GlobalState
lazy from swarm.averaging.state.layout import FragmentLayout
lazy from swarm.averaging.state.vectors import Vector
lazy from swarm.averaging.state.whitening import Whitening

if TYPE_CHECKING:
    from torch import Tensor


Stepped = tuple["Tensor", tuple["Tensor", ...]]
"""The weights and the buffers after an outer step, each fp32 [numel]"""


class RoundResult(NamedTuple):
    average: Tensor
    """The average of the contributions, fp32 [numel]. The outer step may overwrite it"""
    trained: Collection[int]
    """The tokens of each contribution"""
    tokens_after: int
    """The run's token count including this round"""
    restart: bool = False
    """Whether momentum starts again, since most contributors were replaced (contributor_history.py)"""


class NewRun(NamedTuple):
    """What the defaults of a new run on all weights depend on."""

    given: Collection[str]
    """The keys that the user has set"""
    width: int
    parameters: int
    is_pretrained: bool

    def fill(self, run: RunConfig, section: str, **defaults: Any) -> RunConfig:
        unset = {key: value for key, value in defaults.items() if f"{section}.{key}" not in self.given}
        return replace(run, **{section: replace(getattr(run, section), **unset)})


@dataclass(frozen=True)
class Method(ABC):
    """The arithmetic and the defaults of a training method. It has no state of its own: its buffers are part of the
    global state. Further fields of a subclass are set by the run's `averaging.method_options`."""

    run: RunConfig

    @property
    def num_buffers(self) -> int:
        """The number of flat vectors that the outer step keeps."""
        return 0

    @property
    def buffer_bytes(self) -> int:
        """The bytes that a value of a buffer takes in a download."""
        return 4

    @property
    def limits(self) -> Limits:
        """How much further than one peer several peers may step."""
        return Limits(critical_peers=0.0, round_share=math.inf)

    @property
    def pace(self) -> Pace:
        kind = AdaptivePace if self.run.averaging.pace.follows_peers else Pace
        return kind(self.run, self.limits)

    def with_defaults(self, new: NewRun) -> RunConfig:
        """The run with this method's values for the keys that the user has not set."""
        return self.run

    def inner_scale(self, history: ContributorHistory) -> float:
        """The factor on the scheduled learning rate of the inner steps that follow the newest commit."""
        return 1.0

    def whitening(self, tokens: int, history: ContributorHistory) -> Whitening | None:
        """How a peer whitens its drift after a state with these tokens and contributors, if at all."""
        return None

    @abstractmethod
    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        """Compute the next version. It must not write to `state`, which another peer may be downloading."""

    def merge_base(self, state: GlobalState, layout: FragmentLayout) -> Vector:
        """The weights onto which a peer merges what it has trained while the result that made `state` was under way.
        They depend on nothing else, so the ledger can undo a merge, and can also merge onto a downloaded state."""
        return state.weights


class Absent(Method):
    """Stands for a plug-in that is not installed. A run can be described with it, but its states cannot be used."""

    @property
    def num_buffers(self) -> int:
        check_plugin_names(self.run)
        raise AssertionError("the method is installed")

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        check_plugin_names(self.run)
        raise AssertionError("the method is installed")


def descend(weights: Vector, change: Tensor) -> Tensor:
    """Return `weights - change`. It overwrites `change`, since allocating memory takes longer than the arithmetic."""
    return torch.sub(weights[:], change, out=change)


def learning_rate(run: RunConfig, swarm_tokens: int) -> float:
    """Learning rate of inner steps: linear warm-up, then a cosine, or a plateau and a line, down to a fraction. It
    follows the tokens of the whole swarm, so it does not depend on how many peers there are."""
    train = run.train
    if swarm_tokens < train.warmup_tokens:
        return train.learning_rate * (swarm_tokens + 1) / (train.warmup_tokens + 1)
    floor = train.final_learning_rate
    if train.plateau:
        start = max(train.warmup_tokens, train.plateau * train.total_tokens)
        remaining = (train.total_tokens - swarm_tokens) / max(1, train.total_tokens - start)
        return train.learning_rate * (floor + (1 - floor) * min(1.0, max(0.0, remaining)))
    span = max(1, train.total_tokens - train.warmup_tokens)
    done = min(1.0, (swarm_tokens - train.warmup_tokens) / span)
    return train.learning_rate * (floor + (1 - floor) * 0.5 * (1 + math.cos(math.pi * done)))
