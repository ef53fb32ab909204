"""The loss that a peer shows keeps up with a short run, and is smooth in a long one."""

from types import SimpleNamespace

import pytest

from swarm.train.meter import TrainingMeter


@pytest.mark.parametrize(("losses", "shown"), [([5.0] * 36 + [1.0] * 4, 1.0), ([2.0] * 999 + [52.0], 3.0), ([], None)])
def test_the_window_grows_with_the_run(losses, shown):
    meter = TrainingMeter()
    for loss in losses:
        meter.record_loss(loss)
    assert meter.loss == shown


def test_speed_of_slow_steps_ignores_the_wait_for_friends_and_bursts_of_records(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr("swarm.train.meter.time", clock)
    meter = TrainingMeter()
    clock.now = 1000.0
    meter.restart_clock()
    for clock.now, tokens in (1059.9, 100), (1060.0, 120):
        meter.record_total(tokens)
    clock.now = 1120.0
    assert meter.tokens_per_s == 2
