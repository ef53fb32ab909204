"""What a peer has learnt of a fragment and no commit has absorbed, in a form that outlives its process (I2)."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch

from swarm.averaging.state.contribution import Contribution, SetAsideContribution
from swarm.codec.quantise import QuantisedVector


class OpenContribution(NamedTuple):
    """A part of the drift that was sent to a round. The swarm may commit it while this peer is away."""

    proposal_id: str
    version: int
    tokens: int


@dataclass(frozen=True)
class UnfinishedWork:
    base: str
    """digest of the state that the drift is relative to"""
    tokens: int
    drift: torch.Tensor = field(repr=False)
    """global minus working weights, fp32 [numel]"""
    feedback: QuantisedVector | None = field(repr=False)
    open_contributions: tuple[OpenContribution, ...]

    def contributions(self) -> Iterator[SetAsideContribution]:
        """The open contributions, with exact tokens. Their values are not stored, and are taken to be their tokens'
        share of the drift: a peer stops training before it leaves, so the last one is usually all of it."""
        for one in self.open_contributions:
            yield SetAsideContribution(*one, partial(torch.mul, self.drift, one.tokens / self.tokens))


def open_contributions(
    unsettled: Iterable[OpenContribution], absorbed: Iterable[Contribution], pending_tokens: int
) -> tuple[OpenContribution, ...]:
    """Those of the `unsettled` contributions whose tokens are still pending, because no later one was `absorbed`."""
    newest = max((one.version for one in absorbed), default=0)
    return tuple(one for one in unsettled if one.version > newest and 0 < one.tokens <= pending_tokens)
