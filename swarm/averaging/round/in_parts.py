"""Encodes a contribution and reads those of others, part by part.

Neither a large drift nor its quantization error is copied. A commit takes off the drift what was sent, so the error
stays in the working weights and enters the next round. If the method whitens, that is undone before the subtraction.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

import torch

from swarm.averaging.methods import method_of
from swarm.averaging.state import vectors, whitening
from swarm.averaging.state.contribution import OfferedContribution
from swarm.averaging.state.layout import FragmentLayout
from swarm.averaging.state.vectors import Vector
from swarm.codec import quantise
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import QUANTIZED, Codec, codec_of
from swarm.codec.seekable import EncodedPart, KeptPart, PartShape
from swarm.config import RunConfig
from swarm.host.blobs import Blob

KEPT_BITS = 8
"""The bits of values that are kept to take more off the drift than was sent. What they miss stays in the drift"""


class ContributionEncoder:
    """Encodes a contribution part by part. Its constructor and `encode` read the drift, and may raise PeerRefused and
    OSError.

    `keep` stores the bytes that are needed until a commit absorbs the contribution."""

    def __init__(
        self,
        run: RunConfig,
        layout: FragmentLayout,
        contribution: OfferedContribution,
        bits: int,
        keep: Callable[[bytes], Blob],
    ) -> None:
        self._layout = layout
        self._bits = bits
        self._codec = codec_of(run, bits)
        self._keep = keep
        self._feedback_share = run.averaging.error_feedback
        self._offered = contribution.values
        self._inverse: whitening.Transform | None = None
        self._kept: dict[int, KeptPart] = {}
        """The kept parts, by their first blocks"""
        if settings := method_of(run).whitening(contribution.base_tokens, contribution.base_history):
            transform, inverse = whitening.fit(layout, contribution.values, settings)
            self._offered = transform.apply(contribution.values)
            factors = keep(inverse.factors[:].numpy().tobytes())
            self._inverse = replace(inverse, factors=vectors.stored(factors, 0, inverse.factors.numel()))

    def encode(self, start: int, end: int) -> Blob:
        """The bytes to send for the blocks [start, end). Raises ValuesNotFinite."""
        shape = self._layout.part_shape(start, end, self._bits)
        values = self._offered[start * BLOCK_VALUES : end * BLOCK_VALUES]
        wire = self._keep(self._codec.pack(values, shape))
        part = self._kept[start] = self._codec.kept(wire, shape)
        is_coarse = self._bits < KEPT_BITS or self._codec is not QUANTIZED
        if self._feedback_share < 1 and is_coarse:  # the rest of the error must leave the drift too
            if self._feedback_share:
                values = torch.lerp(values, vectors.decoded([part])[:], self._feedback_share)
            kept = self._keep(quantise.quantize_values(values, 0, KEPT_BITS))
            self._kept[start] = EncodedPart(kept, PartShape(shape.num_blocks, 0, KEPT_BITS))
        return wire

    def sent(self) -> SentParts:
        """The parts that were sent. Call it once all are encoded."""
        return SentParts([part for _, part in sorted(self._kept.items())], self._inverse)


class SentParts(NamedTuple):
    """What is kept of a contribution until a commit absorbs it. It holds no decoded values."""

    parts: list[KeptPart]
    inverse: whitening.Transform | None

    def decode(self) -> Vector:
        sent = vectors.decoded(self.parts)
        return sent if self.inverse is None else vectors.buffered(self.inverse.apply(sent))


def open_contributions(
    sent: Mapping[str, Blob], shape: PartShape, keep: Callable[[Blob], Blob], codec: Codec = QUANTIZED
) -> dict[str, Vector]:
    """The values of each contribution to a part, for a reducer that reads them several times in order. `keep` stores
    their quantized bytes meanwhile. Raises BadMessage and OSError."""
    if len(sent) * shape.num_blocks * BLOCK_VALUES <= vectors.SMALL_VALUES // 8:
        return {peer_id: codec.unpack(wire[:], shape) for peer_id, wire in sent.items()}
    parts = {peer_id: codec.kept(wire, shape).open().stored(keep) for peer_id, wire in sent.items()}
    return {peer_id: vectors.buffered(vectors.decoded([part])) for peer_id, part in parts.items()}
