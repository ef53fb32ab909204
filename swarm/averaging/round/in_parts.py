"""Encodes and reads the contributions to a large fragment, with at most one decoded part in memory.

Neither the drift nor its quantization error is copied. A commit takes off the drift what was sent, so the error stays
in the working weights and enters the next round. If the method whitens, that is undone before the subtraction.
"""

from __future__ import annotations

from collections.abc import Callable

from swarm.averaging.commits.apply import Applier
from swarm.averaging.commits.context import Context
from swarm.averaging.commits.messages import RoundProposal
from swarm.averaging.methods import method_of
from swarm.averaging.state import vectors, whitening
from swarm.averaging.state.contribution import OfferedContribution
from swarm.averaging.state.vectors import Vector
from swarm.codec import compress, quantise
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.seekable import PartShape, SeekablePart, to_seekable
from swarm.host.blobs import Blob, LazyBytes, sha256_of


def encode_contribution(
    applier: Applier, proposal: RoundProposal, contribution: OfferedContribution
) -> tuple[dict[int, Blob], Callable[[], Vector]]:
    """The bytes of each part, and `decode_sent` for the ledger. Raises PeerRefused and OSError."""
    layout = applier.layout
    offered = contribution.values
    transform = None
    if settings := method_of(applier.run).whitening(contribution.base_tokens, contribution.base_history):
        transform = whitening.Transform.fit(layout, offered, bound=settings.bound)
        offered = transform.apply(offered)
    kept = []
    encoded: dict[int, Blob] = {}
    for index, part in enumerate(proposal.parts):
        shape = layout.part_shape(part.start, part.end, proposal.bits)
        span = slice(part.start * BLOCK_VALUES, part.end * BLOCK_VALUES)
        wire = compress.compress_values(offered[span], shape.num_fine, shape.bits)
        kept.append(SeekablePart(applier.context.lasting.keep(to_seekable(wire, shape))))
        encoded[index] = _as_wire(kept[-1], len(wire), sha256_of(wire))
    sent = vectors.decoded(kept)
    if transform is not None:
        sent = transform.inverse(applier.context.lasting.keep).apply(sent)
    return encoded, lambda: sent


def check_part(data: Blob, shape: PartShape) -> None:
    """Raises BadMessage unless `data` can be decoded."""
    raw = compress.from_wire(data[:], *shape)
    for start, end in vectors.windows(shape.num_blocks * BLOCK_VALUES):
        quantise.dequantise_range(raw, start, end, *shape)


def open_part(context: Context, data: Blob, shape: PartShape) -> Vector:
    """The values of a contribution, for a reducer that reads many short ranges in order."""
    part = SeekablePart(context.transient.keep(to_seekable(data[:], shape)))
    return vectors.buffered(vectors.decoded([part]))


def _as_wire(part: SeekablePart, num_bytes: int, sha256: str) -> LazyBytes:
    return LazyBytes(num_bytes, lambda size, offset: part.to_wire()[offset : offset + size], sha256)
