import pytest
import torch

from swarm.config import TrainConfig
from swarm.model.compute import split_bf16
from swarm.train.optim.adafactor import Adafactor

TRAIN = TrainConfig(weight_decay=0.0)


def changes(gradients, scale=1.0):
    weight = torch.nn.Parameter(torch.zeros(gradients[0].shape))
    optimizer = Adafactor([weight], TRAIN)
    for gradient in gradients:
        weight.data.zero_()
        optimizer.step([gradient], 1.0, scale=scale)
        yield weight.data.clone()


@pytest.mark.parametrize("shape", [(12, 8), (3, 4, 8)])
def test_a_gradient_of_rank_one_gets_a_third_of_the_step_of_adamw(shape):
    gradient = torch.outer(torch.linspace(-1, 2, 12), torch.linspace(-3, 1, 8)).view(shape)
    for change in changes([gradient] * 3, scale=0.5):
        torch.testing.assert_close(change, -gradient.sign() / 3)


def test_other_directions_get_the_whole_step_of_adamw():
    gradient = torch.tensor([[1.0, 1.0]] * 7 + [[1.0, -1.0]])
    (change,) = changes([gradient])
    torch.testing.assert_close(change, -torch.cat([gradient[:7] / 3, gradient[7:]]))


def test_the_update_is_clipped_when_the_gradient_grows():
    gradient = torch.ones(4, 4)
    *_, grown, shrunk = changes([gradient] * 10 + [100 * gradient, gradient])
    torch.testing.assert_close(grown, -gradient / 3)
    assert shrunk.abs().max() < 0.1


def test_rows_and_columns_without_a_gradient_stay():
    gradient = torch.zeros(4, 4)
    gradient[1, 2] = 1e-3
    nothing, change = changes([torch.zeros(4, 4), gradient])
    assert not nothing.any() and torch.equal(change != 0, gradient != 0)


def test_slices_of_rows_do_not_change_the_step(monkeypatch):
    gradients = torch.randn(3, 9, 8, generator=torch.Generator().manual_seed(0)).bfloat16()
    whole = list(changes(gradients))
    monkeypatch.setattr(split_bf16, "VALUES_AT_ONCE", 20)
    torch.testing.assert_close(list(changes(gradients)), whole)
