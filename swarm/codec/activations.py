"""Quantizes hidden states and their gradients to 4 to 12 bits per value, scales included.

In a pretrained model, a few channels and the first token of each text are up to hundreds of times larger than the rest,
so neighboring values cannot share a scale as in quantise.py. This codec instead:

1. Centers and scales each channel, if that saves more bits than the statistics take.
2. Rotates each token, which makes its values nearly normal, and rounds them to levels for a normal distribution.
3. Gives large tokens more bits, wherever they are, and tokens that are zero none.

    message = unit (fp32) | has channels (1 byte) | scale (fp16) of each token | width (uint8) of each token
            | if it has channels: mean (int8) of each channel | scale (uint8) of each channel
            | codes (row_packing.py) | zeros up to `encoded_bytes`

A message depends on no earlier one, so it can be sent to any peer.
"""

import math
import struct
from dataclasses import dataclass

import torch

from swarm.codec.quantise import CPU_DEVICE, MAX_MAGNITUDE
from swarm.codec.rotation import rotate, rotate_back
from swarm.codec.row_packing import MAX_WIDTH, pack_rows, unpack_rows
from swarm.codec.transfer import to_device
from swarm.errors import BadMessage, PeerRefused
from swarm.host.hardware.device_faults import STAGE_CODEC, fault_of

MIN_CHANNELS = 64
"""With fewer channels, the scale and width of a token take too much of a message"""
MIN_WIDTH = 2
"""Even a small token keeps its direction, because spot checks compare gradients token by token"""
BITS_PER_DOUBLING = 0.7
"""Additional bits for a token of twice the size. 1 would minimize the squared error, and 0 the relative error, which
is what passes through a normalization layer"""
OUTLIER_RATIO = 4.0
"""Tokens over this multiple of the median norm are left out of the channel statistics"""
MAX_CHANNEL_SHARE = 0.25
"""The largest share of a message that channel statistics may take"""
MAX_TOKEN_SCALE = 2048.0
LEVEL_SPREAD = math.sqrt(6)
"""For unit variance, nearly optimal levels are the quantiles of a normal distribution with variance 3"""
TINY = 1e-30

_PREFIX = struct.Struct("<f?")
_TOKEN_BYTES = 3
_CHANNEL_BYTES = 2


@dataclass(frozen=True)
class _Header:
    """A validated header, on the CPU. Means and token scales are relative to `unit`."""

    unit: float
    token_scales: torch.Tensor
    widths: torch.Tensor
    channel_means: torch.Tensor
    channel_scales: torch.Tensor
    num_bytes: int


def supports(channels: int) -> bool:
    return channels >= MIN_CHANNELS and channels % 8 == 0


def encoded_bytes(shape: tuple[int, ...], bits: int) -> int:
    return math.prod(shape) * bits // 8


def encode(values: torch.Tensor, bits: int) -> bytes:
    """Encode fp32 `values` [..., channels] on their device. Raises PeerRefused if one is not finite."""
    size = encoded_bytes(values.shape, bits)
    tokens = values.detach().reshape(-1, values.shape[-1])
    if fault_of(tokens.device, STAGE_CODEC):
        tokens = tokens.cpu()
    unit = float(torch.maximum(tokens.amax(), -tokens.amin()))
    if not unit < MAX_MAGNITUDE:  # true for NaN too
        raise PeerRefused("values that are not finite cannot be encoded")
    if unit < TINY:
        return bytes(size)
    tokens = tokens / unit  # so that squares neither overflow nor vanish
    norms = tokens.norm(dim=1).cpu()
    tokens, statistics = _standardize(tokens, norms, max_bytes=MAX_CHANNEL_SHARE * size)
    tokens = rotate(tokens)

    num_tokens, channels = tokens.shape
    rms = (tokens.norm(dim=1) / math.sqrt(channels)).clamp_min(TINY)
    code_bytes = size - _PREFIX.size - num_tokens * _TOKEN_BYTES - len(statistics)
    widths = _allocate_widths(rms.cpu(), norms > 0, total=8 * code_bytes // channels)
    half = _half_levels(widths, tokens.device)
    tokens /= rms[:, None]
    codes = (tokens / LEVEL_SPREAD).erf_().add_(1).mul_(half).floor_().clamp_max_(2 * half - 1)
    packed = pack_rows(codes.to(torch.int16), widths)

    # This scale makes the error orthogonal to the token. The least-squares one would shrink it at every boundary.
    overlap = _to_levels(codes, half).mul_(tokens).mean(dim=1)
    scales = (rms / overlap.clamp_min(0.5)).to(torch.float16)
    header = _PREFIX.pack(unit, bool(statistics)) + _as_bytes(scales) + _as_bytes(widths.to(torch.uint8))
    return b"".join((header, statistics, packed)).ljust(size, b"\0")


def decode(data: bytes, shape: tuple[int, ...], bits: int, *, device: torch.device = CPU_DEVICE) -> torch.Tensor:
    """Return finite fp32 values of this shape, decoded on `device`. Raises BadMessage."""
    if fault_of(device, STAGE_CODEC):
        return decode(data, shape, bits).to(device)
    header = _read_header(data, shape, bits)
    packed = torch.frombuffer(bytearray(memoryview(data)[header.num_bytes :]), dtype=torch.uint8)
    tokens = unpack_rows(to_device(packed, device), header.widths, shape[-1])
    tokens = rotate_back(_to_levels(tokens, _half_levels(header.widths, device)))
    tokens *= to_device(header.token_scales, device)[:, None]
    tokens *= to_device(header.channel_scales, device)
    tokens += to_device(header.channel_means, device)
    tokens *= to_device(header.unit * (header.widths > 0), device)[:, None]
    return tokens.view(shape)


def _standardize(tokens: torch.Tensor, norms: torch.Tensor, *, max_bytes: float) -> tuple[torch.Tensor, bytes]:
    """Return centered and scaled tokens with their encoded statistics, or the same tokens if that is more precise."""
    if _CHANNEL_BYTES * tokens.shape[1] > max_bytes:
        return tokens, b""
    is_used = norms > 0
    is_typical = is_used & (norms <= OUTLIER_RATIO * norms[is_used].median())
    weights = to_device(is_typical / is_typical.sum(), tokens.device)
    means = weights @ tokens
    mean_codes = (127 * means.sign() * means.abs().pow(1 / 3)).round().to(torch.int8)
    centered = tokens - _channel_means(mean_codes)
    variances = (weights @ centered.square()).clamp_min(TINY)
    # The rotation mixes the errors of all channels, and their sum is smallest with the root of the deviation.
    scale_codes = (256 * (variances / variances.amax()).pow(1 / 4) - 1).clamp_min(0).round().to(torch.uint8)
    scales = _channel_scales(scale_codes)
    centered /= scales
    effective_norms = (centered.norm(dim=1) * scales.square().mean().sqrt()).cpu()
    saved_bits = (norms / effective_norms)[is_used].log2().sum()
    if saved_bits <= 8 * _CHANNEL_BYTES:
        return tokens, b""
    return centered, _as_bytes(mean_codes) + _as_bytes(scale_codes)


def _channel_means(codes: torch.Tensor) -> torch.Tensor:
    return (codes.float() / 127).pow(3)


def _channel_scales(codes: torch.Tensor) -> torch.Tensor:
    return (codes.float() + 1) / 256


def _allocate_widths(rms: torch.Tensor, is_used: torch.Tensor, *, total: int) -> torch.Tensor:
    """Divide at most `total` bits per channel among the tokens, giving each bit to the token that needs it most."""
    needs = BITS_PER_DOUBLING * rms.log2()[:, None] - torch.arange(MAX_WIDTH)
    needs[:, :MIN_WIDTH] = math.inf
    needs[~is_used] = -math.inf
    granted = needs.flatten().topk(total, sorted=False).indices // MAX_WIDTH
    return (granted.bincount(minlength=len(rms)) * is_used).to(torch.int16)


def _half_levels(widths: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Half the number of levels of each token, as a column."""
    return to_device((widths - 1.0).exp2(), device)[:, None]


def _to_levels(codes: torch.Tensor, half: torch.Tensor) -> torch.Tensor:
    """Replace fp32 codes in place by the values that they stand for."""
    return codes.add_(0.5 - half).div_(half).erfinv_().mul_(LEVEL_SPREAD)


def _as_bytes(values: torch.Tensor) -> bytes:
    return values.cpu().numpy().tobytes()


def _read_header(data: bytes, shape: tuple[int, ...], bits: int) -> _Header:
    size = encoded_bytes(shape, bits)
    if len(data) != size:
        raise BadMessage("encoded activations have the wrong size", why=f"{len(data)} bytes, expected {size}")
    unit, has_channels = _PREFIX.unpack_from(data)
    offset = _PREFIX.size

    def read(count: int, dtype: torch.dtype) -> torch.Tensor:
        nonlocal offset
        start = offset
        offset += count * dtype.itemsize
        if offset >= size:
            raise BadMessage("encoded activations end within their header")
        return torch.frombuffer(bytearray(data[start:offset]), dtype=dtype)

    num_tokens = math.prod(shape[:-1])
    channels = shape[-1]
    token_scales = read(num_tokens, torch.float16).float()
    widths = read(num_tokens, torch.uint8).to(torch.int16)
    means = _channel_means(read(channels, torch.int8)) if has_channels else torch.zeros(channels)
    scales = _channel_scales(read(channels, torch.uint8)) if has_channels else torch.ones(channels)
    if not (0 <= unit < MAX_MAGNITUDE and token_scales.abs().max() <= MAX_TOKEN_SCALE):  # true for NaN too
        raise BadMessage("encoded activations have an impossible scale")
    if widths.max() > MAX_WIDTH or offset + int(widths.sum()) * channels // 8 > size:
        raise BadMessage("encoded activations have impossible widths")
    return _Header(unit, token_scales, widths, means, scales, offset)
