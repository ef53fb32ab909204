"""The loss that a peer shows keeps up with a short run, and is smooth in a long one."""

import pytest

from swarm.train.loop.meter import TrainingMeter


@pytest.mark.parametrize(("losses", "shown"), [([5.0] * 36 + [1.0] * 4, 1.0), ([2.0] * 999 + [52.0], 3.0), ([], None)])
def test_the_window_grows_with_the_run(losses, shown):
    meter = TrainingMeter()
    for loss in losses:
        meter.record_loss(loss)
    assert meter.loss == shown
