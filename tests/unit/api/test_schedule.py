"""A script's scheduler has the rates of the swarm's position, whether it counts batches, steps or epochs."""

import pytest
import torch
from torch import nn
from torch.optim import lr_scheduler

from swarm.api.loop.loop_run import peak_rate
from swarm.api.loop.schedule import BY_STEPS, OwnSchedule, SwarmSchedule
from swarm.errors import ConfigError

SCHEDULERS = {
    "cosine": lambda optimizer: lr_scheduler.CosineAnnealingLR(optimizer, 20),
    "one cycle": lambda optimizer: lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=20),
    "lambda": lambda optimizer: lr_scheduler.LambdaLR(optimizer, lambda step: step / 20),
    "sequential": lambda optimizer: lr_scheduler.SequentialLR(
        optimizer, [lr_scheduler.LinearLR(optimizer, 0.1, total_iters=5), lr_scheduler.StepLR(optimizer, 4)], [5]
    ),
    "chained": lambda optimizer: lr_scheduler.ChainedScheduler([lr_scheduler.ExponentialLR(optimizer, 0.9)]),
}


def sgd():
    return torch.optim.SGD(nn.Linear(1, 1).parameters(), 0.1, momentum=0.9)


def rates(name, positions, *, epoch=1, per_step=1, follows=True, noted=None, steps_per_epoch=None):
    """The rates of a loop that steps its scheduler `per_step` times after each `epoch` steps, and 20 times in a run."""
    optimizer = sgd()
    scheduler = SCHEDULERS[name](optimizer)
    assert peak_rate(optimizer) == pytest.approx(0.1)
    schedule = SwarmSchedule(scheduler, 20 * epoch // per_step, steps_per_epoch)
    schedule.noted_epochs = noted
    found = []
    for step, position in enumerate(positions):
        if follows:
            schedule.observe(step)
            schedule.move_to(position)
        found.append((optimizer.param_groups[0]["lr"], optimizer.param_groups[0]["momentum"]))
        optimizer.step()
        for _ in range(per_step if (step + 1) % epoch == 0 else 0):
            scheduler.step()
    return found


def rates_alone(name, positions, **loop):
    alone = rates(name, range(max(positions) + 1), follows=False, **loop)
    return [alone[position] for position in positions]


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_of_steps_has_the_rates_of_the_swarms_position(name):
    positions = [3, 4, 4, 4, 9, 10, 19, 19, 19]
    assert rates(name, positions, noted=BY_STEPS) == rates_alone(name, positions)
    assert rates(name, positions)[3:] == rates_alone(name, positions)[3:], "three steps show what it counts"


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_of_epochs_follows_from_the_end_of_its_first_one(name):
    positions = range(0, 160, 3)
    assert rates(name, positions, epoch=8)[8:] == rates_alone(name, positions, epoch=8)[8:]


@pytest.mark.parametrize("known", [{"noted": 20.0}, {"steps_per_epoch": 8}], ids=str)
@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_friend_who_joins_within_an_epoch_has_its_rate_at_once(name, known):
    positions = range(125, 160)
    assert rates(name, positions, epoch=8, **known) == rates_alone(name, positions, epoch=8)


@pytest.mark.parametrize("name", SCHEDULERS)
def test_a_scheduler_of_batches_follows_too(name):
    positions = [0, 1, 2, 3, 6, 6, 9]
    assert rates(name, positions, per_step=2) == rates_alone(name, positions, per_step=2)


def test_a_lone_script_keeps_its_uneven_epochs():
    optimizer = sgd()
    scheduler = lr_scheduler.StepLR(optimizer, 1)
    schedule = SwarmSchedule(scheduler, 40)
    for position in range(40):
        schedule.observe(position)
        schedule.move_to(position)
        assert scheduler.last_epoch == (position > 4) + (position > 30)
        optimizer.step()
        if position in (4, 30):
            scheduler.step()


def test_the_rest_of_an_epoch_after_a_checkpoint_is_not_taken_for_a_whole_one():
    optimizer = sgd()
    scheduler = lr_scheduler.StepLR(optimizer, 1)
    schedule = SwarmSchedule(scheduler, 100)
    for place in range(5, 21):
        assert schedule.epochs is None
        schedule.observe(place)
        schedule.move_to(place, restored=5)
        optimizer.step()
        if place % 10 == 9:
            scheduler.step()
    assert schedule.epochs == 10


def test_steps_that_a_grad_scaler_skips_do_not_look_like_an_epoch():
    schedule = SwarmSchedule(lr_scheduler.StepLR(sgd(), 1), 100)
    for position in range(8):
        schedule.observe(position, is_regular=False)
        schedule.move_to(position)
    assert not schedule.lacks_epochs


def test_a_scheduler_of_a_metric_is_refused():
    with pytest.raises(ConfigError, match="cannot follow the swarm"):
        SwarmSchedule(lr_scheduler.ReduceLROnPlateau(sgd()), 20)


@pytest.mark.parametrize(
    ("make_scheduler", "factor", "reads_position", "counts_own_steps"),
    [
        (None, 1.0, False, False),
        (None, 2.0, False, False),
        (None, 0.5, False, True),
        (None, 0.5, True, False),
        (lr_scheduler.ReduceLROnPlateau, 0.5, False, False),
        (lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [80]), 1.0, True, True),
    ],
)
def test_a_schedule_that_was_not_passed_is_found(make_scheduler, factor, reads_position, counts_own_steps):
    optimizer = sgd()
    _kept = make_scheduler and make_scheduler(optimizer), lr_scheduler.StepLR(sgd(), 1)
    schedule = OwnSchedule(optimizer)
    schedule.reads_position = reads_position
    schedule.after_step()
    optimizer.param_groups[0]["lr"] *= factor
    schedule.before_step()
    assert schedule.counts_own_steps() == counts_own_steps
