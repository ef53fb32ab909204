"""What a peer does in the run of a language model. Each role has only the fields that it needs.

    Joining -+-> Connecting                   a rendezvous peer
             +-> ServingResult                it has started with the result of a complete run
             +-> Collecting                   an owner that trains nothing
             +-> Planning -> Holding -> Ready -> Training

A peer keeps its role when the run ends, since it still needs its model for scores and for newcomers.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch

from swarm.peer.assemble import PartBuilder
from swarm.peer.mover import Mover
from swarm.train.held_model import HeldModel
from swarm.train.memory.memory_planner import HoldingPlan


class Role:
    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]:
        """The tensors of a fragment that are in memory."""
        return {}

    def span(self) -> list[int] | None:
        """The fragments [first, end) that it computes, or will compute once it trains."""
        return None

    def placement(self) -> dict[str, Any]:
        """The fields of its status that announce a move to other fragments while it trains."""
        return {}


@dataclass
class Joining(Role):
    plan: HoldingPlan | None = None
    """The plan is announced as soon as it is known, because building the model can take minutes."""

    def span(self) -> list[int] | None:
        return list(self.plan.fragment_span) if self.plan is not None else None


@dataclass
class Planning(Role):
    """The role of a joining peer while it finds out which fragments no other newcomer is about to take."""

    builder: PartBuilder

    def span(self) -> list[int] | None:
        return Joining(self.builder.tentative_plan).span()


class Connecting(Role):
    """The role of a peer that only helps other peers to find each other."""


class ServingResult(Role):
    """The role of a peer that serves a stored result from disk, without a model in memory."""


class Providing(Role):
    """The base of the roles that provide the run's text and base model to newcomers."""


class Collecting(Providing):
    """The role of a peer that keeps a copy of every fragment on disk (collector.py)."""


@dataclass
class Holding(Providing):
    """The role of a peer that has built its part of the model."""

    plan: HoldingPlan
    held_tensors: Mapping[int, Mapping[str, torch.Tensor]]
    """The tensors of each held fragment. It is empty once a mover owns them."""

    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]:
        return self.held_tensors.get(fragment, {})

    def span(self) -> list[int] | None:
        return list(self.plan.fragment_span)


@dataclass
class FollowingRounds(Holding):
    """The base of the roles whose weights follow the rounds and go into checkpoints."""


@dataclass
class CaughtUp(FollowingRounds):
    """The role of a peer that has the swarm's newest state. The next role does not keep `held`, so that a stage can
    free fragments."""

    held: HeldModel
    builder: PartBuilder


@dataclass
class Training(FollowingRounds):
    mover: Mover | None
    """It is None if the peer holds the whole model."""

    def tensors(self, fragment: int) -> Mapping[str, torch.Tensor]:
        return super().tensors(fragment) if self.mover is None else self.mover.tensors(fragment)

    def span(self) -> list[int] | None:
        return super().span() if self.mover is None else self.mover.status_serving()

    def placement(self) -> dict[str, Any]:
        if self.mover is None:
            return {}
        return self.mover.status_fields()
