"""The loss that a peer shows keeps up with a short run, and is smooth in a long one."""

import pytest

from swarm.train.loop.trainer import Trainer


class Idle(Trainer):
    tokens, speed, _train = 0, 0.0, None


@pytest.mark.parametrize(("losses", "shown"), [([5.0] * 36 + [1.0] * 4, 1.0), ([2.0] * 999 + [52.0], 3.0), ([], None)])
def test_the_window_grows_with_the_run(losses, shown):
    trainer = Idle(None, None, None, None)
    for loss in losses:
        trainer._record_loss(loss, 1)
    assert trainer.loss == shown
