"""Sparse rounds after SparseLoCo (https://arxiv.org/abs/2508.15706), as two plug-ins for swarm.

A peer sends only the largest values of each chunk of its drift, with two bits each. The rest is sent in later rounds.
This error feedback acts like an outer momentum, so the outer step has none. Its method has no speed-up.

The example differs from the paper in two ways, because of how a round works. What a peer has not sent stays in its
working weights instead of a separate buffer, and `averaging.error_feedback` is its decay. And peers receive the average
instead of each other's contributions, so the average is made sparse too.
"""

from dataclasses import dataclass, replace

import numpy as np
import torch

from swarm.averaging.methods.base import Method, NewRun, RoundResult, Stepped
from swarm.averaging.methods.long_run import LongRun
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.codec.quantise import BLOCK_VALUES
from swarm.codec.round_codec import Codec
from swarm.codec.seekable import PartShape
from swarm.config import RunConfig
from swarm.config.averaging import AveragingMethod

CHUNK = 4096
INDEX_BITS = 12
SPARSELOCO = AveragingMethod("SparseLoCo", "swarm_sparseloco:SparseLoCo")


@dataclass(frozen=True)
class SparseLoCo(Method):
    """SGD without momentum on the average of the peers' drifts."""

    rate: float = 1.0

    def with_defaults(self, new: NewRun) -> RunConfig:
        """A new model gets the inner optimizer of a long run, since a fine-tune's learning rate is too low for it."""
        if new.is_pretrained:
            return self.run
        return replace(self.run, train=LongRun(self.run).with_defaults(new).train)

    def outer_step(self, state: GlobalState, result: RoundResult, layout: FragmentLayout) -> Stepped:
        # Two operations, since a fused one would round differently on some processors.
        return state.weights[:] - result.average * self.rate, ()


class TopK(Codec):
    """Keeps the `k` largest of each 4,096 values.

    Each chunk becomes two magnitudes in fp32, and 16 bits for each value that is kept: its index, its sign, and which
    of the magnitudes it has. Peers choose different values, so their average keeps `average_k`.
    """

    def __init__(self, k: int = 128, average_k: int = 384) -> None:
        if not 1 <= k <= average_k <= CHUNK:
            raise ValueError(f"k and average_k must be 1 <= k <= average_k <= {CHUNK}")
        self.k = k
        self.average_k = average_k

    def encode(self, values: torch.Tensor, shape: PartShape) -> bytes:
        return _encode(values, self.k)

    def encode_average(self, values: torch.Tensor, shape: PartShape) -> bytes:
        return _encode(values, self.average_k)

    def decode(self, data: bytes, shape: PartShape) -> torch.Tensor:
        chunks = _num_chunks(shape)
        magnitudes = np.frombuffer(data, "<f4", 2 * chunks).reshape(chunks, 2)
        codes = np.frombuffer(data, "<u2", offset=magnitudes.nbytes).reshape(chunks, -1)
        indices = codes % CHUNK
        if not (indices[:, 1:] > indices[:, :-1]).all():  # with an index twice, the result would depend on the order
            raise ValueError("the indices do not increase")
        kept = np.take_along_axis(magnitudes, codes >> INDEX_BITS & 1, axis=1)
        is_negative = codes >> INDEX_BITS & 2
        values = np.zeros((chunks, CHUNK), np.float32)
        np.put_along_axis(values, indices, np.where(is_negative, -kept, kept), axis=1)
        return torch.from_numpy(values).flatten()[: shape.num_blocks * BLOCK_VALUES]

    def max_bytes(self, shape: PartShape) -> int:
        return _num_chunks(shape) * (8 + 2 * self.average_k)

    def usual_bytes(self, shape: PartShape) -> int:
        return _num_chunks(shape) * (8 + 2 * self.k)


def _num_chunks(shape: PartShape) -> int:
    return -(-shape.num_blocks * BLOCK_VALUES // CHUNK)


def _encode(values: torch.Tensor, k: int) -> bytes:
    chunks = np.pad(values.numpy(), (0, -len(values) % CHUNK)).reshape(-1, CHUNK)
    indices = np.sort(np.argpartition(np.abs(chunks), -k, axis=1)[:, -k:], axis=1)
    kept = np.take_along_axis(chunks, indices, axis=1)
    sizes = np.abs(kept)
    is_large = sizes > sizes.mean(axis=1, keepdims=True)
    # The values below the mean get their own mean as a magnitude, and so do those above it.
    magnitudes = [(sizes * group).sum(axis=1) / np.maximum(1, group.sum(axis=1)) for group in (~is_large, is_large)]
    codes = indices + ((is_large + 2 * (kept < 0)) << INDEX_BITS)
    return np.stack(magnitudes, axis=1).astype("<f4").tobytes() + codes.astype("<u2").tobytes()
