"""bitsandbytes' kernel for decoding NF4, which moves 2.5 bytes per weight where plain torch moves 14.5.

bitsandbytes keeps the first code of a byte in the high four bits, and a run keeps it in the low ones. The codes are
hashed, cached and sent to peers as they are, so the kernel gets them unchanged and returns each pair of neighbouring
columns swapped. A product is the same if the columns of its other operand are swapped too.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any

import torch


def decode_swapped(
    codes: torch.Tensor, scales: torch.Tensor, shape: tuple[int, int], *, block: int, dtype: torch.dtype
) -> torch.Tensor:
    """Decode an NF4 matrix (even number of columns), with `swap_pairs` applied. `block`: weights per scale.

    Raises ImportError without bitsandbytes, and whatever it raises on a device that it does not support."""
    library = _library()
    state = library.QuantState(scales.float(), shape=torch.Size(shape), blocksize=block, quant_type="nf4", dtype=dtype)
    values: torch.Tensor = library.dequantize_4bit(codes[: shape[0] * shape[1] // 2, None], state)
    return values


def fused_product(
    inputs: torch.Tensor, codes: torch.Tensor, scales: torch.Tensor, shape: tuple[int, int], *, block: int
) -> torch.Tensor:
    """`inputs @ matrix.T` without writing the decoded matrix, where bitsandbytes has a kernel for that. Rows of the
    matrix must be whole blocks. Raises as `decode_swapped` does."""
    state = _library().QuantState(
        scales.float(), shape=torch.Size(shape), blocksize=block, quant_type="nf4", dtype=inputs.dtype
    )
    matmul_4bit = importlib.import_module("bitsandbytes").matmul_4bit
    outputs: torch.Tensor = matmul_4bit(swap_pairs(inputs), codes[:, None], state)
    return outputs


def has_metal_kernels() -> bool:
    """Whether bitsandbytes has loaded its kernels for Apple's GPU. Without them it silently decodes with plain torch.
    Raises as `decode_swapped` does."""
    return importlib.import_module("bitsandbytes.backends.mps.ops")._get_kernel() is not None


def swap_pairs(values: torch.Tensor) -> torch.Tensor:
    """Swap entries 0 and 1, 2 and 3, ... of the last dimension."""
    return values.reshape(*values.shape[:-1], values.shape[-1] // 2, 2).flip(-1).flatten(-2)


@functools.cache
def _library() -> Any:
    return importlib.import_module("bitsandbytes.functional")
