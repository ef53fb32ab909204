"""bitsandbytes' kernel for decoding NF4, which moves 2.5 bytes per weight where plain torch moves 14.5.

bitsandbytes keeps the first code of a byte in the high four bits, and a run keeps it in the low ones. A GPU's codes
are converted once, when they are loaded. They then have the type int8 instead of uint8, so that every view and copy
tells its layout. Whatever hashes, stores or sends a model's frozen tensors takes them through `in_stored_layout`.
"""

import importlib
from typing import Any

import torch

from swarm.host.libraries.bitsandbytes_import import import_bitsandbytes


def in_kernel_layout(codes: torch.Tensor) -> torch.Tensor:
    """Codes of either layout in that of bitsandbytes."""
    return codes if codes.dtype == torch.int8 else _swap_nibbles(codes).view(torch.int8)


def in_stored_layout(tensor: torch.Tensor) -> torch.Tensor:
    """Undo `in_kernel_layout`. Any other frozen tensor is returned as it is."""
    return _swap_nibbles(tensor.view(torch.uint8)) if tensor.dtype == torch.int8 else tensor


def dequantize(
    codes: torch.Tensor, scales: torch.Tensor, shape: tuple[int, int], *, block: int, dtype: torch.dtype
) -> torch.Tensor:
    """Decode an NF4 matrix (even number of columns). `block`: weights per scale.

    Raises ImportError without bitsandbytes, and whatever it raises on a device that it does not support."""
    library = _library()
    state = library.QuantState(scales.float(), shape=torch.Size(shape), blocksize=block, quant_type="nf4", dtype=dtype)
    values: torch.Tensor = library.dequantize_4bit(_packed(codes)[: shape[0] * shape[1] // 2], state)
    return values


def fused_product(
    inputs: torch.Tensor, codes: torch.Tensor, scales: torch.Tensor, shape: tuple[int, int], *, block: int
) -> torch.Tensor:
    """Compute `inputs @ matrix.T` without writing the decoded matrix, where bitsandbytes has a kernel for that. Rows of
    the matrix must be whole blocks. Raises as `dequantize` does."""
    state = _library().QuantState(
        scales.float(), shape=torch.Size(shape), blocksize=block, quant_type="nf4", dtype=inputs.dtype
    )
    outputs: torch.Tensor = import_bitsandbytes().matmul_4bit(inputs, _packed(codes), state)
    return outputs


def has_metal_kernels() -> bool:
    """Whether bitsandbytes has loaded its kernels for Apple's GPU. Without them it silently decodes with plain torch.
    Raises as `dequantize` does."""
    import_bitsandbytes()
    return importlib.import_module("bitsandbytes.backends.mps.ops")._get_kernel() is not None


def _packed(codes: torch.Tensor) -> torch.Tensor:
    return in_kernel_layout(codes).view(torch.uint8)[:, None]


def _swap_nibbles(codes: torch.Tensor) -> torch.Tensor:
    return (codes << 4).bitwise_or_(codes >> 4)


def _library() -> Any:
    return import_bitsandbytes().functional
