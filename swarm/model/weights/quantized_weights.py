"""Decodes the weights of models that are published in a quantized format, while they are read.

    mxfp4   the experts of gpt-oss. NAME_blocks has two 4-bit floats per byte, and NAME_scales a power of two for each
            32 of them. They are stored as [experts, out, in], and the model has them as [experts, in, out]
    fp8     Ministral 3 and others. NAME has 8-bit floats, and NAME_scale_inv a factor for each block of the matrix

An export has the decoded values in a plain floating-point type.
"""

import functools
import math
from collections.abc import Collection, Sequence

import torch
from transformers import PreTrainedConfig

from swarm.model.weights.stored_tensor import StoredTensor

DECODED_METHODS = ("mxfp4", "fp8")
MXFP4_GROUP = 32
_BLOCKS, _SCALES, _FP8_SCALES = "_blocks", "_scales", "_scale_inv"
_MAGNITUDES = (0.0, 0.5, 1.0, 1.5, 2.0, 3.0, 4.0, 6.0)
_E2M1 = (*_MAGNITUDES, *(-value for value in _MAGNITUDES))
_EXPONENT_BIAS = 127


def quantization_method(config: PreTrainedConfig) -> str | None:
    """The name of the model's quantization, or None if it has plain weights."""
    settings = getattr(config, "quantization_config", None)
    return None if settings is None else str(settings.get("quant_method"))


def fp8_block(config: PreTrainedConfig) -> Sequence[int] | None:
    """The rows and columns that share a scale; None if the config does not say."""
    settings = getattr(config, "quantization_config", None) or {}
    return settings.get("weight_block_size")


def stored_value_bytes(config: PreTrainedConfig, name: str, tensor: torch.Tensor) -> float:
    """The approximate size of each value of a parameter in the files of a checkpoint with this config."""
    method = quantization_method(config)
    if method == "mxfp4" and tensor.ndim == 3:
        return 1 / 2 + 1 / MXFP4_GROUP
    if method == "fp8" and tensor.ndim > 1 and ".layers." in name:
        return 1
    return 2 if method or config.dtype in (torch.bfloat16, torch.float16) else 4


def group_stored_names(keys: Collection[str]) -> dict[str, tuple[str, ...]]:
    """The name of each decoded tensor -> the stored tensors that it is made of, with the scales last."""
    groups: dict[str, tuple[str, ...]] = {key: (key,) for key in keys if not key.endswith("activation_scale")}
    for key in keys:
        if key.endswith(_BLOCKS) and (name := key.removesuffix(_BLOCKS)) + _SCALES in keys:
            groups[name] = groups.pop(key) + groups.pop(name + _SCALES)
        elif key + _FP8_SCALES in keys:
            groups[key] += groups.pop(key + _FP8_SCALES)
    return groups


def decode(stored: Sequence[torch.Tensor], dtype: torch.dtype, block: Sequence[int] | None) -> torch.Tensor:
    """The tensor of one group of `group_stored_names`. A plain one keeps its type. `block`: the config's `fp8_block`.
    Raises ValueError."""
    values = stored[0]
    if len(stored) == 1:
        if values.is_floating_point() and values.itemsize == 1:
            raise ValueError("a tensor in FP8 has no scales")
        return values
    if values.dtype != torch.uint8:
        return _decode_fp8(values, stored[1], block).to(dtype)
    decoded = torch.empty(_mxfp4_shape(values.shape, stored[1].shape), dtype=dtype)
    for matrix, blocks, scales in zip(decoded, values, stored[1], strict=True):
        matrix.copy_(_decode_mxfp4(blocks, scales))
    return decoded


class Mxfp4Tensor:
    """Experts that stay in their file. One at a time is decoded, since a layer of gpt-oss-20b has 3.2 GB in fp32.

    The constructor raises ValueError if they do not belong together."""

    def __init__(self, blocks: StoredTensor, scales: StoredTensor) -> None:
        self.shape = _mxfp4_shape(blocks.shape, scales.shape)
        self._stored = blocks, scales

    def read(self, start: int, end: int) -> torch.Tensor:
        """The values [start, end) of the flattened tensor, in fp32. Raises ConfigError."""
        size = math.prod(self.shape[1:])
        parts = [
            _read_expert(*self._stored, first // size)[max(0, start - first) : end - first]
            for first in range(start - start % size, end, size)
        ]
        if end == math.prod(self.shape):
            _read_expert.cache_clear()
        return torch.cat([torch.empty(0), *parts])


@functools.lru_cache(1)
def _read_expert(blocks: StoredTensor, scales: StoredTensor, expert: int) -> torch.Tensor:
    def read(stored: StoredTensor) -> torch.Tensor:
        size = math.prod(stored.shape[1:])
        return stored.read(expert * size, (expert + 1) * size).view(stored.shape[1:])

    return _decode_mxfp4(read(blocks), read(scales)).flatten()


def _mxfp4_shape(blocks: Sequence[int], scales: Sequence[int]) -> tuple[int, int, int]:
    if len(scales) != 3 or tuple(blocks) != (*scales, MXFP4_GROUP // 2):
        raise ValueError(f"blocks of the shape {list(blocks)} and scales of the shape {list(scales)} are not MXFP4")
    experts, outputs, groups = scales
    return experts, groups * MXFP4_GROUP, outputs


def _decode_mxfp4(blocks: torch.Tensor, scales: torch.Tensor) -> torch.Tensor:
    """[out, groups, 16] and [out, groups] -> [in, out]. All products are exact, so peers get the same bits."""
    powers = torch.tensor([2.0 ** (code - _EXPONENT_BIAS) for code in range(255)] + [math.nan])
    codes = blocks.to(torch.uint8).flatten(1).T.contiguous()  # transposing bytes is much faster than their values
    nibbles = torch.stack([codes & 15, codes >> 4], dim=1)
    values = torch.tensor(_E2M1).index_select(0, nibbles.flatten().int()).view(-1, MXFP4_GROUP, len(blocks))
    return values.mul_(powers[scales.int()].T.contiguous()[:, None]).flatten(0, 1)


def _decode_fp8(values: torch.Tensor, scales: torch.Tensor, block: Sequence[int] | None) -> torch.Tensor:
    """The last block of a row or a column may be partial, so the shapes alone do not give the size of the blocks."""
    factors = scales.float().view(scales.shape if scales.ndim >= 2 else (*scales.shape, 1, 1))
    shape = values.shape[-2:]
    grid = factors.shape[-2:]
    if block is None or grid == (1, 1):
        block = [max(1, size // count) for size, count in zip(shape, grid, strict=True)]
    needed = tuple(math.ceil(size / step) for size, step in zip(shape, block, strict=True))
    if not (values.is_floating_point() and scales.is_floating_point()) or needed != grid:
        raise ValueError(
            f"scales of the shape {list(scales.shape)} do not fit FP8 values of {list(values.shape)} in blocks of "
            f"{list(block)}"
        )
    decoded = values.float()
    columns = factors.repeat_interleave(block[1], dim=-1)[..., : shape[1]]
    for rows, row_factors in zip(torch.split(decoded, block[0], -2), torch.split(columns, 1, -2), strict=True):
        rows.mul_(row_factors)
    return decoded
