"""A fixed orthogonal transform that spreads each channel of a vector over all channels.

It flips signs in a pseudo-random pattern, and applies a two-dimensional DCT-IV to the vector as a nearly square grid.
Unlike a Hadamard transform, that works for any size. The transform is part of the wire format.
"""

import functools
import hashlib
import math

import numpy as np
import torch

from swarm.codec.transfer import to_device


def rotate(vectors: torch.Tensor) -> torch.Tensor:
    """Rotate each row of an fp32 matrix."""
    return _transform(vectors * to_device(_signs(vectors.shape[1]), vectors.device))


def rotate_back(vectors: torch.Tensor) -> torch.Tensor:
    return _transform(vectors).mul_(to_device(_signs(vectors.shape[1]), vectors.device))


def _transform(vectors: torch.Tensor) -> torch.Tensor:
    """The DCT-IV, which is its own inverse."""
    size = vectors.shape[1]
    rows = next(factor for factor in range(math.isqrt(size), 0, -1) if size % factor == 0)
    columns = size // rows
    left = to_device(_flat_dct(rows), vectors.device).view(rows, rows)
    right = to_device(_flat_dct(columns), vectors.device).view(columns, columns)
    return (left @ (vectors.reshape(-1, rows, columns) @ right)).reshape(vectors.shape)


@functools.cache
def _flat_dct(size: int) -> torch.Tensor:
    centers = np.arange(size) + 0.5
    matrix = math.sqrt(2 / size) * np.cos(np.outer(centers, centers) * math.pi / size)
    return torch.from_numpy(matrix.astype(np.float32).ravel())


@functools.cache
def _signs(size: int) -> torch.Tensor:
    # Unlike a library's random generator, a hash gives the same signs in every version.
    digest = np.frombuffer(hashlib.shake_128(b"swarm rotation").digest(size), dtype=np.uint8)
    return torch.from_numpy(np.where(digest & 1, 1, -1).astype(np.float32))
