"""What travels in a round: the codec's values, squeezed; and what a stranger may send instead."""

import pytest
import torch
import zstandard
from hypothesis import given, settings
from hypothesis import strategies as st

from swarm.codec import compress, quantise
from swarm.codec.quantise import BLOCK_VALUES
from swarm.errors import BadMessage
from tests.unit.codec.support import round_trip

squeezed_bits = pytest.mark.parametrize("bits", [1, 2, 3, 4, 8])


def normal(num_blocks: int, seed: int = 0) -> torch.Tensor:
    return torch.randn(num_blocks * BLOCK_VALUES, generator=torch.Generator().manual_seed(seed)) * 1e-4


@settings(max_examples=60, derandomize=True, deadline=None)
@given(st.integers(0, 9), st.integers(0, 9), st.sampled_from([1, 2, 3, 4, 8, 32]), st.integers(0, 3))
def test_compression_decodes_like_the_plain_codec(num_fine: int, num_coarse: int, bits: int, seed: int) -> None:
    values, num_blocks = normal(num_fine + num_coarse, seed), num_fine + num_coarse
    values[torch.randperm(len(values))[: len(values) * seed // 3]] = 0.0
    data, said = round_trip(values, num_fine, bits)
    assert torch.equal(
        said, quantise.dequantize_values(quantise.quantize_values(values, num_fine, bits), num_blocks, num_fine, bits)
    )
    assert len(data) <= compress.max_size(num_fine, num_coarse, bits)


@squeezed_bits
def test_compressed_size_matches_the_planned_size(bits: int) -> None:
    data = compress.compress_values(normal(2000), 0, bits)
    assert len(data) == pytest.approx(compress.usual_bytes(0, 2000, bits), rel=0.06)
    assert len(data) < 0.95 * quantise.encoded_bytes(0, 2000, bits)


def test_one_bit_is_half_of_two_and_feedback_says_the_rest() -> None:
    values, owed, told = normal(100), torch.zeros(100 * BLOCK_VALUES), torch.zeros(100 * BLOCK_VALUES)
    sizes = []
    for _ in range(30):
        data, said = round_trip(values + owed, 0, 1)
        owed = values + owed - said
        told += said
        sizes.append(len(data))
    assert float((told / 30 - values).norm() / values.norm()) < 0.06
    assert max(sizes) < 0.6 * quantise.encoded_bytes(0, 100, 2)


@squeezed_bits
def test_compression_never_exceeds_the_plain_size(bits: int) -> None:
    """Bytes that no code makes shorter: whole numbers that are all equally frequent."""
    levels = {1: 4, 2: 4, 3: 16, 4: 16, 8: 255}[bits]
    numbers = torch.randint(0, levels, (600, BLOCK_VALUES), generator=torch.Generator().manual_seed(1)) - (
        levels // 2 - 1
    )
    data = compress.compress_values(numbers.float().view(-1), 0, bits)
    assert len(data) <= compress.max_size(0, 600, bits)


@pytest.mark.slow_repeats
@squeezed_bits
def test_malformed_part_is_refused(bits: int) -> None:
    data = compress.compress_values(normal(6), 2, bits)
    plain = quantise.quantize_values(normal(6), 2, bits)
    bomb = zstandard.ZstdCompressor().compress(bytes(10**9 // 16))
    for wrong in (b"", data[:-1], data[:20], plain, bytes(len(data)), bomb, zstandard.compress(plain[:-1])):
        with pytest.raises(BadMessage):
            compress.decompress_values(wrong, 6, 2, bits)
    for num_blocks, num_fine in ((5, 2), (7, 2), (6, 3)):
        if bits < 8 or num_blocks != 6:
            with pytest.raises(BadMessage):
                compress.decompress_values(data, num_blocks, num_fine, bits)


@settings(max_examples=100, derandomize=True, deadline=None)
@given(st.sampled_from([1, 2, 3, 4, 8]), st.integers(0, 10**6), st.integers(1, 255))
def test_a_byte_that_flipped_is_refused_or_gives_bounded_values(bits: int, place: int, flip: int) -> None:
    data = bytearray(compress.compress_values(normal(5), 1, bits))
    data[place % len(data)] ^= flip
    try:
        values = compress.decompress_values(bytes(data), 5, 1, bits)
    except BadMessage:
        return
    assert values.shape == (5 * BLOCK_VALUES,) and bool((values.abs() <= 128 * quantise.MAX_MAGNITUDE).all())


@pytest.mark.parametrize("bits", [1, 2, 3, 4, 8, 32])
def test_errors_computed_in_place_have_the_same_bits(bits, monkeypatch):
    monkeypatch.setattr(quantise, "STRIDE_BLOCKS", 2)
    values = normal(7)
    (data, said), error = round_trip(values, 3, bits), values.clone()
    assert compress.compress_and_subtract(error, 3, bits) == data and torch.equal(error, values - said)
