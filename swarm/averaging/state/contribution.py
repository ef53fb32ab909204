"""What a peer contributes to one proposal. It is sent to the reducers of the parts, and a commit may absorb it.

OfferedContribution     it is being encoded and sent, and cannot be committed yet
SentContribution        all of it was sent: a commit may absorb it at any moment
SetAsideContribution    only what was sent can be decoded again, and the bytes are an eighth of the values
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import vectors
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.codec.quantise import BLOCK_VALUES, QuantisedVector
from swarm.config import RunConfig


class KeptShare(NamedTuple):
    """The share of a contribution that a reducer has used, in the blocks [start, end)."""

    start: int
    end: int
    share: float


KeptShares = tuple[KeptShare, ...]


def mean_share(kept: KeptShares) -> float:
    """The share of the whole contribution that was used."""
    return sum((one.end - one.start) * one.share for one in kept) / sum(one.end - one.start for one in kept)


@dataclass(frozen=True, eq=False)
class Contribution:
    """Each contribution is of one of the classes below."""

    proposal_id: str
    version: int
    """the version that its round makes"""
    tokens: int
    kept: KeptShares = field(default=(), kw_only=True)
    """known once it is in a commit; blocks that are not listed count in full"""

    def absorbed_values(self) -> Vector:
        """What a commit with this contribution takes off the drift, fp32 [numel]."""
        values = self.all_values()
        held_back = [one for one in self.kept if one.share < 1]
        if not held_back:
            return values

        def read(start: int, end: int) -> torch.Tensor:
            window = values[start:end].clone()
            for first, last, share in held_back:
                window[max(0, first * BLOCK_VALUES - start) : max(0, last * BLOCK_VALUES - start)].mul_(share)
            return window

        return read(0, len(values)) if isinstance(values, torch.Tensor) else LazyVector(values.numel(), read)

    def all_values(self) -> Vector:
        """`absorbed_values` if all of the contribution is kept."""
        raise NotImplementedError

    def set_aside(self) -> SetAsideContribution | None:
        """The contribution without its values, or None if it was not sent in full and so cannot be committed."""
        raise NotImplementedError


@dataclass(frozen=True, eq=False)
class OfferedContribution(Contribution):
    base: str
    """digest of the version that it leads on from"""
    base_tokens: int
    """of the whole swarm, in that version"""
    values: Vector = field(repr=False)
    """d, fp32 [numel]"""
    feedback: QuantisedVector | None = field(repr=False)
    base_history: ContributorHistory = field(default=(), repr=False)
    """of that version"""

    def to_encode(self, run: RunConfig, layout: FragmentLayout) -> torch.Tensor:
        """The values, as the method prepares them, plus the error feedback: a new tensor, fp32 [numel]. It needs no
        lock, so training continues meanwhile."""
        values = method_of(run).prepare(self.values[:], layout, self.base_tokens, self.base_history)
        return values if self.feedback is None else self.feedback.add_to(values, run.averaging.error_feedback)

    def all_values(self) -> Vector:
        return self.values

    def set_aside(self) -> None:
        return None


@dataclass(frozen=True, eq=False)
class SentContribution(Contribution):
    values: Vector = field(repr=False)
    """d, fp32 [numel]"""
    decode_sent: Callable[[], Vector] = field(repr=False)
    """decodes again what was sent, fp32 [numel]"""
    quantisation_error: QuantisedVector | None = field(repr=False)
    """the offered values minus the decoded ones: the next feedback, once this is in a commit"""
    feedback: QuantisedVector | None = field(default=None, repr=False)
    """the feedback that was added to the values before they were encoded"""

    def all_values(self) -> Vector:
        return self.values

    def set_aside(self) -> SetAsideContribution:
        return SetAsideContribution(self.proposal_id, self.version, self.tokens, self.decode_sent, kept=self.kept)


@dataclass(frozen=True, eq=False)
class SetAsideContribution(Contribution):
    """A commit takes off the drift what was sent, and what quantising lost stays there."""

    decode_sent: Callable[[], Vector] = field(repr=False)

    def all_values(self) -> Vector:
        return self.decode_sent()

    def set_aside(self) -> SetAsideContribution:
        return self


@dataclass(frozen=True, eq=False)
class EstimatedContribution(SetAsideContribution):
    """One whose values were dropped to save memory. Its tokens are exact, and `decode_sent` returns an estimate."""


def all_set_aside(contributions: Iterable[Contribution]) -> list[SetAsideContribution]:
    """Those that were sent in full, without their values."""
    return [aside for contribution in contributions if (aside := contribution.set_aside()) is not None]


class OpenContribution(NamedTuple):
    """A part of the drift that was sent to a round. The swarm may commit it while this peer is away."""

    proposal_id: str
    version: int
    tokens: int


@dataclass(frozen=True)
class UnfinishedWork:
    """What a peer has learnt of a fragment and no commit has absorbed, in a form that outlives its process (I2)."""

    base: str
    """digest of the state that the drift is relative to"""
    tokens: int
    drift: Vector = field(repr=False)
    """global minus working weights, fp32 [numel]"""
    feedback: QuantisedVector | None = field(repr=False)
    open_contributions: tuple[OpenContribution, ...]

    def contributions(self) -> Iterator[SetAsideContribution]:
        """The open contributions, with exact tokens. Their values are not stored, and are taken to be their tokens'
        share of the drift: a peer stops training before it leaves, so the last one is usually all of it."""
        for one in self.open_contributions:
            yield SetAsideContribution(*one, partial(vectors.scaled, self.drift, one.tokens / self.tokens))


def open_contributions(
    unsettled: Iterable[OpenContribution], absorbed: Iterable[Contribution], pending_tokens: int
) -> tuple[OpenContribution, ...]:
    """Those of the `unsettled` contributions whose tokens are still pending, because no later one was `absorbed`."""
    newest = max((one.version for one in absorbed), default=0)
    return tuple(one for one in unsettled if one.version > newest and 0 < one.tokens <= pending_tokens)
