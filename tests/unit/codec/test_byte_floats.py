import pytest
import torch

from swarm.codec import byte_floats


def normal(seed, count=20_000):
    return torch.randn(count, generator=torch.Generator().manual_seed(seed))


@pytest.mark.parametrize("scale", [0.0, 1e-40, 1e-9, 1e-4, 1.0, 1e30])
def test_rounded_values_take_one_byte_and_return_with_the_same_bits(scale):
    data = byte_floats.round_(scale * normal(0), normal(1)).numpy().tobytes()
    packed = byte_floats.pack(data)
    assert 4 * len(packed) == len(data) and byte_floats.unpack(packed) == data


@pytest.mark.parametrize("value", [0.3, 2.0**40, 2.0**-60])
def test_other_values_are_sent_as_they_are(value):
    data = torch.tensor([1.0, value]).numpy().tobytes()
    assert byte_floats.pack(data) == data


def test_a_high_momentum_decays_as_without_rounding():
    velocity = torch.full((20_000,), -1e-3)
    weights = 0.02 * normal(0)
    for _ in range(30):
        weights -= velocity.mul_(0.97)
        byte_floats.round_(velocity, weights)
    assert velocity.mean() == pytest.approx(-1e-3 * 0.97**30, rel=0.02)
