import math
from dataclasses import replace

import pytest

from swarm.averaging.decisions.opening import (
    FOLLOW_ROLLBACK_S,
    HEAD_S,
    OpeningDecision,
    OpeningView,
    RoundQueue,
    decide,
)

FIRST = OpeningView(due_s=0.0, place=0)


@pytest.mark.parametrize(
    ("changes", "decision"),
    [
        ({}, OpeningDecision.OPEN),
        ({"place": None, "due_s": 1e6}, OpeningDecision.NOT_REACHABLE),
        ({"awaits_invitation": True, "due_s": 1e6}, OpeningDecision.AWAITS_INVITATION),
        ({"may_follow_rollback": True}, OpeningDecision.FOLLOWS_ROLLBACK),
        ({"may_follow_rollback": True, "due_s": FOLLOW_ROLLBACK_S}, OpeningDecision.OPEN),
        ({"has_just_failed": True}, OpeningDecision.HAS_FAILED),
    ],
)
def test_the_first_opener_waits_only_for_a_reason(changes, decision):
    assert decide(replace(FIRST, **changes)) is decision


@pytest.mark.parametrize(
    ("changes", "wait_s"),
    [
        ({"place": 2}, 6.0),
        ({"place": 2, "crowd_factor": 4.0}, 24.0),
        ({"place": 1, "usual_round_s": 60.0}, 180.0),
        ({"place": 1, "usual_round_s": 60.0, "is_queued": True}, 3.0),
        ({"is_own_line_busy": True}, 3.0),
    ],
)
def test_a_later_opener_waits_for_those_before_it(changes, wait_s):
    assert decide(replace(FIRST, due_s=wait_s - 0.1, **changes)) is OpeningDecision.OTHERS_FIRST
    assert decide(replace(FIRST, due_s=wait_s, **changes)) is OpeningDecision.OPEN


def test_the_fragment_that_has_waited_longest_is_the_head_until_it_has_failed_for_too_long():
    queue = RoundQueue()
    queue.requeue(0, began_at=5.0)
    queue.requeue(1, began_at=2.0)
    assert queue.head([0, 1], 10.0) == queue.head([0, 1], 10.0 + HEAD_S) == 1
    assert queue.head([0, 1], 11.0 + HEAD_S) == 0


@pytest.mark.parametrize("spares_line", [False, True])
def test_only_a_failed_round_is_repeated_at_once(spares_line):
    queue = RoundQueue()
    queue.on_round(0, 7, transfer_s=10.0, now=0.0)
    assert queue.free_at(1, 7, spares_line=spares_line) >= 10
    assert queue.free_at(0, 8, spares_line=spares_line) >= 10
    assert queue.free_at(0, 7, spares_line=spares_line) == -math.inf


def test_rounds_that_spare_the_line_use_half_of_its_time():
    queue = RoundQueue()
    now = 0.0
    for number in range(100):
        queue.on_round(number % 2, number // 2, transfer_s=10.0, now=now)
        queue.requeue(number % 2, began_at=now)
        assert queue.free_at(0, 1000, spares_line=False) < now
        now = queue.free_at(0, 1000, spares_line=True)
    assert now == pytest.approx(2000, rel=0.05)


def test_a_fragment_that_was_overtaken_does_not_wait_for_the_rest_after_each_round():
    """A member that does not hold it opens the other fragment after every rest, so it would never get a round."""
    queue = RoundQueue()
    queue.requeue(0, began_at=-200.0)
    queue.requeue(1, began_at=-100.0)
    for version, now in enumerate([10.0, 20.0, 30.0, 50.0, 70.0], 1):
        queue.on_round(1, version, transfer_s=10.0, now=now)
        queue.requeue(1, began_at=now)
    assert queue.free_at(0, 1, spares_line=True) == now + 10 < queue.free_at(1, 6, spares_line=True)


def test_members_that_have_joined_simultaneous_rounds_in_different_orders_agree_on_the_next_one():
    heads = set()
    for order in ([0, 1], [1, 0]):
        queue = RoundQueue()
        for place, fragment in enumerate(order):
            queue.on_round(fragment, 1, transfer_s=10.0, now=0.1 * place)
        for place, fragment in enumerate(order):
            queue.requeue(fragment, began_at=0.1 * place)
        heads.add(queue.head([0, 1], 30.0))
    assert heads == {0}
