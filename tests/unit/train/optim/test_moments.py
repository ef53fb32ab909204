import torch

from swarm.train.optim.moments import MOMENTS_BLOCK, EightBitMoments


def test_eight_bits_keep_small_values_without_inflating_their_updates():
    gradients = torch.randn(16 * MOMENTS_BLOCK, generator=torch.Generator().manual_seed(0)) ** 3
    gradients[:MOMENTS_BLOCK] = 0
    moments = EightBitMoments(gradients)
    moments.write(0, gradients, gradients.square())
    first, second = moments.read(0, len(gradients))
    assert (first - gradients).norm() < 0.02 * gradients.norm()
    assert (second - gradients.square()).norm() < 0.02 * gradients.square().norm()
    assert (first.abs() <= 1.5 * second.sqrt()).all()
