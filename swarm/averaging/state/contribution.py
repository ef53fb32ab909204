"""What a peer contributes to one proposal. It is sent to the reducers of the parts, and a commit may absorb it.

OfferedContribution     it is being encoded and sent, and cannot be committed yet
SentContribution        all of it was sent, and only its bytes are kept. A commit may absorb it at any moment
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

import torch

from swarm.averaging.state import vectors
from swarm.averaging.state.contributor_history import ContributorHistory
from swarm.averaging.state.vectors import LazyVector, Vector
from swarm.codec.quantise import BLOCK_VALUES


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
    """What a peer has offered to one round. Each contribution is of one of the classes below."""

    proposal_id: str
    version: int
    """The version that its round makes"""
    tokens: int
    kept: KeptShares = field(default=(), kw_only=True)
    """The kept shares, which are known once it is in a commit. Blocks that are not listed count in full"""

    def record(self) -> OpenContribution:
        """What is remembered of it without its values."""
        return OpenContribution(self.proposal_id, self.version, self.tokens)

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
        """The values that a commit absorbs if it keeps all of the contribution."""
        raise NotImplementedError


@dataclass(frozen=True, eq=False)
class OfferedContribution(Contribution):
    base: str
    """The digest of the version that it leads on from"""
    base_tokens: int
    """The tokens of the whole swarm, in that version"""
    values: Vector = field(repr=False)
    """The drift d, as a vector of fp32"""
    base_history: ContributorHistory = field(default=(), repr=False)
    """The contributor history of that version"""

    def all_values(self) -> Vector:
        return self.values


@dataclass(frozen=True, eq=False)
class SentContribution(Contribution):
    decode_sent: Callable[[], Vector] = field(repr=False)
    """The part of the drift that the sent bytes stand for, fp32 [numel] (round/in_parts.py)"""

    def all_values(self) -> Vector:
        return self.decode_sent()


@dataclass(frozen=True, eq=False)
class EstimatedContribution(SentContribution):
    """One whose values were dropped to save memory. Its tokens are exact, and `decode_sent` returns an estimate."""


def all_sent(contributions: Iterable[Contribution]) -> list[SentContribution]:
    return [one for one in contributions if isinstance(one, SentContribution)]


class OpenContribution(NamedTuple):
    """A part of the drift that was sent to a round. The swarm may commit it while this peer is away."""

    proposal_id: str
    version: int
    tokens: int


@dataclass(frozen=True)
class UnfinishedWork:
    """What a peer has learned of a fragment and no commit has absorbed, in a form that outlives its process (I2)."""

    base: str
    """The digest of the state that the drift is relative to"""
    tokens: int
    drift: Vector = field(repr=False)
    """The global minus the working weights, as a vector of fp32"""
    open_contributions: tuple[OpenContribution, ...]

    def contributions(self) -> Iterator[SentContribution]:
        """The open contributions, with exact tokens. Their values are not stored, and are taken to be their tokens'
        share of the drift: a peer stops training before it leaves, so the last one is usually all of it."""
        for one in self.open_contributions:
            yield SentContribution(*one, partial(vectors.scaled, self.drift, one.tokens / self.tokens))


def open_contributions(
    unsettled: Iterable[OpenContribution], absorbed: Iterable[Contribution], pending_tokens: int
) -> tuple[OpenContribution, ...]:
    """Those of the `unsettled` contributions whose tokens are still pending, because no later one was `absorbed`."""
    newest = max((one.version for one in absorbed), default=0)
    return tuple(one for one in unsettled if one.version > newest and 0 < one.tokens <= pending_tokens)
