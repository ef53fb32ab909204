"""Encodes microbatches: segments and token ids, then hidden states or their gradient, in 4 to 12 bits or as fp32.

    body = segments (prefix and length, 4 bytes each, signed; row after row, whose ends follow from the lengths)
         | token ids (2 bytes each, 4 if the vocabulary is larger) | encoded values (none at fragment 0)
    answer = encoded gradient, or logits as fp32

The values and the gradient of a probe are a pair: its row as fp32, and then its variant in the request's encoding.

Segments are sent because each stage makes its own attention mask, and token ids because the last stage needs the
targets; together they take a thousandth of the bytes of the hidden states. Values are either `rotated`
(codec/activations.py) or in blocks (codec/quantise.py), which are cheaper but need 8 bits in a pretrained model.

Values have full rank. A low-rank path sent 96 times fewer bytes, but a small model ended at a loss of 2.03 instead of
1.73, and pretrained models have no such path.
"""

import numpy as np
import torch

from swarm.codec import activations, quantise
from swarm.codec.quantise import BLOCK_VALUES, CPU_DEVICE
from swarm.data.base.batch import Batch, Segment, is_valid_row
from swarm.errors import BadMessage, PeerRefused
from swarm.pipeline.messages import Encoding, MicrobatchRequest

WIDE_VOCABULARY = 2**16
SEGMENT_BYTES = 8
MAX_LOGITS_BYTES = 2**22
"""Cap on one answer: enough for four positions of the largest vocabularies (256,000 tokens)"""


class MicrobatchNotFinite(PeerRefused):
    """The loss, hidden states or a gradient of a microbatch are not finite. No peer is to blame, so it is answered and
    not refused (messages.py)."""


def encode_batch(batch: Batch, *, vocabulary: int) -> bytes:
    """Segments and token ids."""
    flat = [segment for row in batch.segments or () for segment in row]
    return np.array(flat, dtype="<i4").tobytes() + encode_tokens(batch.tokens, vocabulary=vocabulary)


def decode_segments(data: bytes, shape: tuple[int, int]) -> tuple[tuple[Segment, ...], ...]:
    """The segments of each row. `shape`: [sequences, length]. Raises BadMessage unless they make such rows."""
    rows: list[tuple[Segment, ...]] = []
    row: list[Segment] = []
    filled = 0
    flat = np.frombuffer(data, dtype="<i4").reshape(-1, 2).tolist()
    for prefix, length in flat:
        row.append((prefix, length))
        filled += length
        if filled >= shape[1]:
            rows.append(tuple(row))
            row, filled = [], 0
    if row or len(rows) != shape[0] or not all(is_valid_row(one, shape[1]) for one in rows):
        raise BadMessage("the segments do not match the rows", why=f"{len(flat)} in {shape[0]} rows of {shape[1]}")
    return tuple(rows)


def encode_tokens(tokens: torch.Tensor, *, vocabulary: int) -> bytes:
    """Encode token ids for the wire. `tokens`: int64 [sequences, length]."""
    if vocabulary <= WIDE_VOCABULARY:
        return tokens.to(torch.int32).to(torch.uint16).numpy().tobytes()
    return tokens.to(torch.int32).numpy().tobytes()


def decode_tokens(data: bytes, shape: tuple[int, int], *, vocabulary: int) -> torch.Tensor:
    """Decode token ids. int64 [sequences, length]. Raises BadMessage for a wrong size, or an id that the model does not
    have."""
    if len(data) != tokens_bytes(shape, vocabulary=vocabulary):
        raise BadMessage("the token ids have the wrong size", why=f"{len(data)} bytes for {shape[0]} x {shape[1]} ids")
    dtype = torch.uint16 if vocabulary <= WIDE_VOCABULARY else torch.int32
    tokens = torch.frombuffer(bytearray(data), dtype=dtype).to(torch.int64).view(shape)
    if int(tokens.max()) >= vocabulary or int(tokens.min()) < 0:
        raise BadMessage("a token id is outside the vocabulary", why=f"its vocabulary is {vocabulary}")
    return tokens


def tokens_bytes(shape: tuple[int, int], *, vocabulary: int) -> int:
    return shape[0] * shape[1] * (2 if vocabulary <= WIDE_VOCABULARY else 4)


def encode_values(values: torch.Tensor, bits: int, *, rotated: bool = False) -> bytes:
    """Encode activations or gradients for the wire. `values`: fp32 of any shape, on any device. Raises
    MicrobatchNotFinite if one is not finite."""
    flat = values.detach().reshape(-1)
    rest = -len(flat) % BLOCK_VALUES
    try:
        if rotated:
            return activations.encode(values, bits)
        return quantise.quantize_values(torch.cat([flat, flat.new_zeros(rest)]) if rest else flat, 0, bits)
    except PeerRefused:  # the codec raises it for no other reason
        raise MicrobatchNotFinite("values that are not finite") from None


def decode_values(
    data: bytes, shape: tuple[int, ...], bits: int, *, rotated: bool = False, device: torch.device = CPU_DEVICE
) -> torch.Tensor:
    """Decode activations or gradients. fp32 of this shape, on `device`. Raises BadMessage for a wrong size, or values
    that are not finite."""
    if rotated:
        return activations.decode(data, shape, bits, device=device)
    numel = torch.Size(shape).numel()
    return quantise.dequantize_values(data, -(-numel // BLOCK_VALUES), 0, bits, device=device)[:numel].view(shape)


def encode_pair(values: torch.Tensor, bits: int, *, rotated: bool) -> bytes:
    """The two variants of a probe, [2, length, hidden]. Raises MicrobatchNotFinite."""
    return encode_values(values[:1], 32) + encode_values(values[1:], bits, rotated=rotated)


def decode_pair(
    data: bytes, shape: tuple[int, ...], bits: int, *, rotated: bool, device: torch.device = CPU_DEVICE
) -> torch.Tensor:
    """Decode a probe's exact and rounded values. `shape` is that of one variant. Raises BadMessage."""
    size = values_bytes(shape, 32)
    exact = decode_values(data[:size], shape, 32, device=device)
    return torch.cat([exact, decode_values(data[size:], shape, bits, rotated=rotated, device=device)])


def values_bytes(shape: tuple[int, ...], bits: int, *, rotated: bool = False) -> int:
    """The exact size. That of blocks is an upper bound for both codecs with at most these bits."""
    if rotated:
        return activations.encoded_bytes(shape, bits)
    return quantise.encoded_bytes(0, -(-torch.Size(shape).numel() // BLOCK_VALUES), bits)


def decode_microbatch(
    microbatch: MicrobatchRequest,
    body: bytes,
    *,
    vocabulary: int,
    hidden: int,
    device: torch.device = CPU_DEVICE,
    has_reference: bool = False,
) -> tuple[Batch, torch.Tensor | None]:
    """A request's batch and its hidden states on `device`; None at fragment 0. With `has_reference`, those of the
    reference model follow as further sequences of a microbatch that trains. Raises BadMessage."""
    size = (microbatch.sequences, microbatch.length)
    ids = microbatch.segments * SEGMENT_BYTES
    values = ids + tokens_bytes(size, vocabulary=vocabulary)
    tokens = decode_tokens(body[ids:values], size, vocabulary=vocabulary)
    batch = Batch(tokens, decode_segments(body[:ids], size) if ids else None)
    if microbatch.start:
        shape = (size[0] * (2 if has_reference and microbatch.train else 1), size[1], hidden)
        decode = decode_pair if microbatch.is_probe else decode_values
        return batch, decode(body[values:], shape, microbatch.bits, rotated=microbatch.rotated, device=device)
    if len(body) > values:
        raise BadMessage("hidden states before the first fragment")
    return batch, None


def decode_gradient(
    data: bytes, microbatch: MicrobatchRequest, *, hidden: int, device: torch.device = CPU_DEVICE
) -> torch.Tensor:
    """The gradient in the answer to a request. Raises BadMessage."""
    shape = (microbatch.sequences, microbatch.length, hidden)
    decode = decode_pair if microbatch.is_probe else decode_values
    return decode(data, shape, microbatch.back_bits, rotated=microbatch.rotated, device=device)


def transcode_gradient(data: bytes, microbatch: MicrobatchRequest, wanted: Encoding, *, hidden: int) -> bytes:
    return encode_values(decode_gradient(data, microbatch, hidden=hidden), wanted.back_bits, rotated=wanted.rotated)


def answer_bytes(microbatch: MicrobatchRequest, *, vocabulary: int, hidden: int) -> int:
    """The size of the answer's body."""
    if not (microbatch.train or microbatch.is_probe):
        return logits_bytes(microbatch, vocabulary=vocabulary)
    if not microbatch.start:
        return 0
    shape = (microbatch.sequences, microbatch.length, hidden)
    exact = values_bytes(shape, 32) if microbatch.is_probe else 0
    return exact + values_bytes(shape, microbatch.back_bits, rotated=microbatch.rotated)


def logits_bytes(microbatch: MicrobatchRequest, *, vocabulary: int) -> int:
    return values_bytes((microbatch.sequences, microbatch.logits, vocabulary), 32)


def decode_logits(data: bytes, microbatch: MicrobatchRequest, *, vocabulary: int) -> torch.Tensor:
    """Decode logits. fp32 [sequences, positions, vocabulary]. Raises BadMessage."""
    return decode_values(data, (microbatch.sequences, microbatch.logits, vocabulary), 32)
