"""Compares results, such as a model's gradients, with those of a reference that rounds differently."""

from collections.abc import Sequence

import torch

HALF_TOLERANCE = 0.05
"""The relative error that 16 bits may cause in a small model with random weights"""
MATRIX_SLACK = 5
"""How many times the tolerance of the whole result a single matrix gets, since its rounding errors vary more"""


def relative_error(found: Sequence[torch.Tensor], expected: Sequence[torch.Tensor]) -> float:
    """The norm of the difference over that of `expected`, for all tensors together."""
    difference = torch.stack([torch.dist(*pair) for pair in zip(found, expected, strict=True)]).norm()
    return float(difference / torch.stack([one.norm() for one in expected]).norm()) if difference else 0.0


def mismatch(found: Sequence[torch.Tensor], expected: Sequence[torch.Tensor], tolerance: float) -> str:
    """Describe an error above the tolerance, or return "".

    Each matrix is also compared by itself. The gradients of queries and keys are a tiny part of the whole, but an
    optimizer gives them full steps. Vectors are not, because the gradient of a key's bias is only rounding noise."""
    if not (error := relative_error(found, expected)) <= tolerance:
        return f"by {error:.1%}"
    for one, reference in zip(found, expected, strict=True):
        if one.ndim >= 2 and not (error := relative_error([one], [reference])) <= MATRIX_SLACK * tolerance:
            return f"by {error:.1%} in one matrix"
    return ""
