"""The rotated codec is precise on values like those of pretrained models, and safe on any bytes."""

import random
import struct

import pytest
import torch

from swarm.codec import activations
from swarm.codec.row_packing import pack_rows, unpack_rows
from swarm.errors import BadMessage
from swarm.pipeline.messages import ROTATED_BITS
from swarm.pipeline.microbatch_codec import MicrobatchNotFinite, decode_values, encode_values, values_bytes


def normal(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def round_trip(values, bits, rotated=True):
    return decode_values(encode_values(values, bits, rotated=rotated), values.shape, bits, rotated=rotated)


def like_pretrained(text_starts):
    values = normal(200, 576)
    values[:, 7] += 80
    values[:, 300] *= 30
    values[text_starts, 100] = 20_000
    return values


@pytest.mark.parametrize("text_starts", [[0], [0, 31, 32, 150], list(range(0, 200, 20))])
def test_large_channels_and_first_tokens_leave_the_others_precise(text_starts):
    values = like_pretrained(text_starts)
    errors = round_trip(values, 4) - values
    assert errors.std(dim=1).median() < 0.15
    assert errors[text_starts].norm() < 0.005 * values[text_starts].norm()
    assert (round_trip(values, 4, rotated=False) - values).std(dim=1).median() > 0.6


@pytest.mark.parametrize("shape", [(1, 1, 64), (1, 2, 72), (3, 5, 8 * 37), (2, 16, 64), (1, 40, 4096)])
@pytest.mark.parametrize("bits", ROTATED_BITS)
def test_size_includes_scales_and_stays_within_the_memory_plan(shape, bits):
    values = normal(*shape) + 3
    size = len(encode_values(values, bits, rotated=True))
    assert size == values.numel() * bits // 8 == values_bytes(shape, bits, rotated=True)
    assert size <= values_bytes(shape, 8) or bits > 8
    assert (round_trip(values, bits) - values).norm() < 4.5 / 2**bits * values.norm()


@pytest.mark.parametrize("magnitude", [1e-25, 1.0, 1e25])
def test_values_of_any_magnitude_are_not_shrunk(magnitude):
    values = normal(64, 256)
    decoded = round_trip(values * magnitude, 4) / magnitude
    assert (decoded * values).sum() / values.square().sum() == pytest.approx(1, abs=5e-4)


def test_padding_stays_zero_and_leaves_its_bits_to_other_tokens():
    values = normal(100, 128) + 5
    values[40:] = 0
    decoded = round_trip(values, 4)
    assert not decoded[40:].any()
    assert (decoded - values).std() < 0.01
    assert not round_trip(torch.zeros(3, 64), 4).any()


def test_equal_tokens_are_decoded():
    for values in torch.ones(50, 64), normal(1, 64).expand(50, 64):
        assert (round_trip(values, 4) - values).std() < 0.01


def test_small_tokens_keep_their_direction():
    values = normal(64, 128) * torch.logspace(-5, 0, 64)[:, None]
    assert torch.cosine_similarity(round_trip(values, 4), values).min() > 0.85


def test_rows_of_every_width_are_unpacked_exactly():
    widths = torch.arange(16, dtype=torch.int16)
    codes = (torch.arange(24) * 2731 - 1) % 2 ** widths.long()[:, None]
    packed = pack_rows(codes.to(torch.int16), widths)
    assert len(packed) == 3 * widths.sum()
    assert torch.equal(unpack_rows(torch.tensor(list(packed), dtype=torch.uint8), widths, 24), codes.float())


def test_wire_format_is_unchanged():
    header = struct.pack("<f?5e5B", 2.0, True, 1, 0.5, 2, 1, 1, 7, 8, 0, 2, 3)
    decoded = activations.decode(header + bytes(n * 37 % 256 for n in range(340)), (5, 72), 8)
    assert decoded[:, 5].tolist() == pytest.approx([-0.04254, -0.16998, 0.0, 0.56286, -1.36976], abs=1e-4)


@pytest.mark.parametrize("value", [float("nan"), float("inf"), -1e35])
def test_values_that_are_not_finite_are_refused(value):
    values = normal(4, 64)
    values[2, 3] = value
    with pytest.raises(MicrobatchNotFinite):
        encode_values(values, 4, rotated=True)


@pytest.mark.parametrize(
    ("offset", "patch", "message"),
    [
        (0, struct.pack("<f", float("nan")), "scale"),
        (0, struct.pack("<f", 1e38), "scale"),
        (4, b"\1", "header"),
        (5, struct.pack("<e", float("nan")), "scale"),
        (5, struct.pack("<e", -60_000), "scale"),
        (13, bytes([16, 0, 0, 0]), "widths"),
        (13, bytes([8, 8, 8, 8]), "widths"),
        (128, b"\0", "size"),
    ],
)
def test_impossible_header_is_refused(offset, patch, message):
    bits = 8 if message == "widths" else 4
    data = bytearray(activations.encode(normal(4, 64), bits))
    data[offset : offset + len(patch)] = patch
    with pytest.raises(BadMessage, match=message):
        activations.decode(bytes(data), (4, 64), bits)


def test_damaged_message_is_refused_or_finite():
    rng = random.Random(0)
    intact = activations.encode(normal(20, 64) + 9, 5)
    num_refused = 0
    for _ in range(200):
        data = bytearray(intact)
        for _ in range(10):
            data[rng.randrange(len(data))] = rng.randrange(256)
        try:
            assert activations.decode(bytes(data), (20, 64), 5).isfinite().all()
        except BadMessage:
            num_refused += 1
    assert 0 < num_refused < 200
