"""The messages that peers send each other about one microbatch.

A microbatch is named by its origin and a number that the origin gives it, so a repeated request has no further effect.
A request says "do this microbatch, from this fragment on". The answer is the gradient of the values that were sent, and
the path that the microbatch took. Only its origin may declare it done (microbatch_handler.py).
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import Annotated, Literal, NamedTuple

from pydantic import Field, model_validator

from swarm.config import MAX_FRAGMENTS
from swarm.errors import BadMessage
from swarm.network.wire.records import PeerIdText, Strict

MAX_HOPS = MAX_FRAGMENTS
MAX_SEQUENCES = 4096
MAX_LENGTH = 2**20
MAX_POSITIONS = 1024
"""The most positions whose logits may be asked for at once. Their bytes are limited as well (admission.py)"""
MAX_LOSS = 1e6
"""A loss of more nats per token counts as not finite, which it is about to become"""
PROBE_TOKENS = 128
MAX_SQUARES = 1e60
BUSY = "too many microbatches here"
FULL = 1e6
"""The value of `crowded` for a microbatch that had to be sent again, because no holder of a stage had a free slot"""

Number = Annotated[int, Field(ge=0, le=2**53)]
FragmentIndex = Annotated[int, Field(ge=0, lt=MAX_FRAGMENTS)]
FragmentEnd = Annotated[int, Field(ge=1, le=MAX_FRAGMENTS)]
Bits = Literal[4, 5, 6, 7, 8, 12, 32]
Seconds = Annotated[float, Field(ge=0, le=1e6)]

BLOCK_BITS: tuple[Bits, ...] = (4, 8, 32)
ROTATED_BITS: tuple[Bits, ...] = (4, 5, 6, 7, 8, 12)


class Encoding(NamedTuple):
    """How values cross a boundary between stages. `MicrobatchRequest` describes the fields."""

    bits: Bits
    back_bits: Bits
    rotated: bool = False


BLOCKS = Encoding(8, 8)
LEVELS = (
    Encoding(4, 4, rotated=True),
    Encoding(5, 4, rotated=True),
    Encoding(6, 6, rotated=True),
    Encoding(7, 7, rotated=True),
    Encoding(8, 8, rotated=True),
    Encoding(12, 8, rotated=True),
    Encoding(32, 8),
    Encoding(32, 32),
)
"""The encodings, from the coarsest on. The backward pass is linear, so it tolerates more error than the forward pass"""


class BitLimits(NamedTuple):
    """The encodings that keep a gradient right. `MicrobatchRequest` describes the fields."""

    least_level: int
    allows_blocks: bool


EXACT_LIMITS = BitLimits(len(LEVELS) - 1, allows_blocks=False)


class Hop(Strict):
    """Fragments [start, end) of a microbatch were, or are being, done by this peer."""

    peer_id: PeerIdText
    start: FragmentIndex
    end: FragmentEnd


class MicrobatchRequest(Strict):
    """Asks a peer to continue a microbatch at fragment `start`. microbatch_codec.py describes the body."""

    origin: PeerIdText
    number: Number
    start: FragmentIndex
    sequences: Annotated[int, Field(ge=1, le=MAX_SEQUENCES)]
    length: Annotated[int, Field(ge=1, le=MAX_LENGTH)]
    """The tokens of each sequence. A loss needs at least two"""
    bits: Bits = 8
    """The bits of each value in this message"""
    back_bits: Bits = 8
    """The bits of each value of the gradient in the answer"""
    rotated: bool = False
    """Whether both use codec/activations.py instead of the blocks of codec/quantise.py"""
    train: bool = True
    """False: only the loss or logits are wanted; nothing is trained and nothing kept"""
    is_probe: bool = False
    """Whether this is a probe, which does not `train`. Its one row crosses each boundary both exactly and in this
    encoding (probes/codec_check.py)"""
    least_level: Annotated[int, Field(ge=0, lt=len(LEVELS))] = EXACT_LIMITS.least_level
    """The first of the `LEVELS` in which it may cross a boundary, if it trains"""
    allows_blocks: bool = False
    """Whether it may also cross one in `BLOCKS`"""
    logits: Annotated[int, Field(ge=0, le=MAX_POSITIONS)] = 0
    """The number of last positions of each sequence whose logits are wanted, in place of the loss"""
    segments: Annotated[int, Field(ge=0, le=MAX_SEQUENCES * MAX_LENGTH)] = 0
    """The number of segments in the body, for all sequences together. With 0, each sequence is one causal segment"""
    version: Annotated[int, Field(ge=0, le=2**40)] = 0
    """The lowest version that the fragments may have (`sync` runs, which have one version a step)"""
    step: Number = 0
    """The origin's step that it belongs to, or 0 if the origin has no steps"""
    ahead: Annotated[int, Field(ge=0, le=2)] = 0
    """Steps that its origin may begin while this one is unfinished. With any, its gradients wait for no verdict"""
    counted_tokens: Annotated[int, Field(ge=0, le=MAX_SEQUENCES * MAX_LENGTH)] = 0
    """The tokens that a piece counts as (pieces.py), whose rows may be shorter than the run's. With 0, it counts as
    `tokens`"""
    again: bool = False
    """Whether a peer that was asked before has died or fallen silent. The microbatch has then waited already, and goes
    before the others of its origin. If that claim is false, no other origin waits longer for it (work_queue.py)"""
    through: Annotated[list[PeerIdText], Field(max_length=MAX_HOPS)] = []
    """The only peers that may receive it, because its text is unshared. If the list is empty, any peer may"""
    known: Annotated[list[Hop], Field(max_length=MAX_HOPS)] = []
    """The peers that have done, or are doing, the later fragments: they answer without computing them again"""

    def may_reach(self, peer_id: str) -> bool:
        return not self.through or peer_id in self.through

    @model_validator(mode="after")
    def _is_possible(self) -> MicrobatchRequest:
        if not {self.bits, self.back_bits}.issubset(ROTATED_BITS if self.rotated else BLOCK_BITS):
            raise ValueError("the codec does not support these bits")
        if self.logits and self.train:
            raise ValueError("logits are not trained on")
        if self.is_probe and (self.train or self.logits or self.sequences > 1 or self.length > PROBE_TOKENS):
            raise ValueError("a probe is one short row, which is not trained on")
        if not self.logits and self.length < 2:
            raise ValueError("a sequence needs at least 2 tokens")
        if self.segments and not self.sequences <= self.segments <= self.tokens:
            raise ValueError("a sequence has at least one segment, a segment at least one token")
        return self

    @property
    def key(self) -> tuple[str, int, int]:
        return self.origin, self.number, self.start

    @property
    def encoding(self) -> Encoding:
        return Encoding(self.bits, self.back_bits, self.rotated)

    @property
    def limits(self) -> BitLimits:
        return BitLimits(self.least_level, self.allows_blocks)

    @property
    def tokens(self) -> int:
        return self.sequences * self.length


class MicrobatchAnswer(Strict):
    """The answer to a request. Its body is the gradient of the values that were sent (none if only the loss was
    wanted, or at fragment 0), or the logits."""

    loss: Annotated[float, Field(ge=0, le=MAX_LOSS)]
    """The mean loss over the microbatch's targets in nats per token, or 0 if logits were requested"""
    path: Annotated[list[Hop], Field(min_length=1, max_length=MAX_HOPS)]
    """The peers from the one that answers to the one that computed the loss"""
    finite: bool = True
    """False: somewhere on the path the loss, hidden states or a gradient were not finite. Other peers would most likely
    find the same, so the microbatch is dropped. There is no body then, and the path may end where this was found"""
    squared_error: Annotated[float, Field(ge=0, le=MAX_SQUARES)] = 0.0
    """The squared distance between a probe's two gradients of the weights, summed over the path"""
    squared_norm: Annotated[float, Field(ge=0, le=MAX_SQUARES)] = 0.0
    """The same for the length of the exact one"""
    inside_s: Seconds = 0.0
    """The time from the arrival of the request until the answer was ready. The rest of the caller's wait is transfer"""
    service_s: Seconds = 0.0
    """The time spent computing at this peer alone"""
    waited_s: Seconds = 0.0
    """The time spent waiting for this peer's processor"""
    queue: Annotated[int, Field(ge=0, le=10**6)] = 0
    """The number of microbatches at this peer that wait for its processor"""
    crowded: Annotated[float, Field(ge=0, le=FULL)] = 0.0
    """The number of microbatches that wait for the busiest processor or line of the path. If it is high, the origin
    sends fewer at once"""
    needs_rounding: bool = False
    """Whether exact values would slow down a line of the path"""
    transfer_s: Annotated[Seconds, Field(exclude=True)] = 0.0
    """The time that both bodies spent on the line, without its latency. The caller measures it, so it is not sent"""

    def check(self, microbatch: MicrobatchRequest, peer_id: str, num_fragments: int) -> None:
        """Raise BadMessage unless the path begins with the peer that answers and covers all fragments that were asked
        for, or those that were done of a microbatch that is not finite."""
        edges = [(hop.start, hop.end) for hop in self.path]
        joined = all(one[1] == other[0] for one, other in pairwise(edges))
        first = edges[0][0]
        last = edges[-1][1]
        complete = first == microbatch.start and (last == num_fragments if self.finite else last <= num_fragments)
        if self.path[0].peer_id != peer_id or not joined or not complete or any(a >= b for a, b in edges):
            raise BadMessage("an answer with an impossible path")


class MicrobatchNotice(Strict):
    """Sent to a waiting peer from time to time: the sender is working on the microbatch, and `path` does the rest, as
    far as it is known. As `withdrawn` it says that the answer is no longer needed."""

    origin: PeerIdText
    number: Number
    start: FragmentIndex
    path: Annotated[list[Hop], Field(max_length=MAX_HOPS)] = []


class MicrobatchVerdict(Strict):
    """Sent by a microbatch's origin to each peer of its path: the microbatch is done, and these fragments of it
    count."""

    number: Number
    start: FragmentIndex
    end: FragmentEnd


class Verdicts(Strict):
    verdicts: Annotated[list[MicrobatchVerdict], Field(min_length=1, max_length=256)]
    count: bool = True
    """False: the origin has abandoned these microbatches, and none of their gradients count"""


def path_from(path: Sequence[Hop], fragment: int) -> list[Hop]:
    """The hops of a path from this fragment on; empty if no hop begins there."""
    starts = [hop.start for hop in path]
    return list(path[starts.index(fragment) :]) if fragment in starts else []
