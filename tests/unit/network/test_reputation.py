"""Whom a peer works with after it has done some of the others' work again."""

import pytest

from swarm.events import Bus
from swarm.network.access import reputation
from swarm.network.access.reputation import Reputation

A, B, C = "QmAlice", "QmBob", "QmCarol"


class World:
    def __init__(self):
        self.now, self.events = 0.0, []
        self.reputation = Reputation(Bus(self.events.append), clock=lambda: self.now)


@pytest.fixture
def world():
    return World()


def test_one_wrong_result_may_be_an_accident_and_the_second_is_not(world):
    world.reputation.failed(A, "results")
    assert not world.reputation.is_caught(A) and world.reputation.check_rate(A, 0.03) == 1.0 and not world.events
    world.reputation.failed(A, "results")
    assert world.reputation.is_caught(A) and world.reputation.caught() == [A]
    assert "QmAlice"[-6:] in world.events[0].text and "wrong results" in world.events[0].text
    world.reputation.failed(A, "results")
    assert len(world.events) == 1


def test_a_suspect_that_passes_is_like_any_other_again(world):
    world.reputation.failed(A, "results")
    for _ in range(reputation.CLEARED):
        assert world.reputation.check_rate(A, 0.03) == 1.0
        world.reputation.passed(A)
    assert world.reputation.check_rate(A, 0.03) == 0.03
    world.reputation.failed(A, "results")
    assert not world.reputation.is_caught(A)


def test_accusation_only_raises_the_check_rate(world):
    for _ in range(10):
        world.reputation.on_accused(B, [A])
    assert world.reputation.check_rate(A, 0.03) == reputation.ACCUSED_RATE
    assert not world.reputation.is_caught(A) and world.reputation.caught() == []


def test_accusation_and_one_failure_catch_a_peer(world):
    world.reputation.on_accused(B, [A])
    world.reputation.failed(A, "results")
    assert world.reputation.is_caught(A)


def test_an_accuser_that_was_wrong_is_not_heard_again(world):
    world.reputation.on_accused(B, [A])
    for _ in range(reputation.CLEARED):
        world.reputation.passed(A)
    world.reputation.on_accused(B, [A, C])
    assert world.reputation.check_rate(A, 0.03) == world.reputation.check_rate(C, 0.03) == 0.03
    world.reputation.on_accused(C, [A])
    assert world.reputation.check_rate(A, 0.03) == reputation.ACCUSED_RATE


def test_only_repeated_evasion_catches_a_peer(world):
    for _ in range(reputation.EVASIONS - 1):
        world.reputation.evaded(A, "results")
        assert world.reputation.check_rate(A, 0.03) == 1.0
    world.reputation.passed(A)
    world.reputation.evaded(A, "results")
    assert not world.reputation.is_caught(A)
    for _ in range(reputation.EVASIONS - 1):
        world.reputation.evaded(A, "results")
    assert world.reputation.is_caught(A)


def test_a_caught_peer_gets_another_chance_the_next_day(world):
    for _ in range(reputation.FAILURES):
        world.reputation.failed(A, "results")
    world.now = reputation.CAUGHT_S + 1
    assert not world.reputation.is_caught(A) and world.reputation.caught() == []
    assert world.reputation.check_rate(A, 0.03) == 0.03


def test_a_status_names_the_newest_of_many(world):
    many = [f"peer{number}" for number in range(20)]
    for peer_id in many * reputation.FAILURES:
        world.reputation.failed(peer_id, "results")
    assert world.reputation.caught() == many[-8:]


def test_a_crowd_of_accusers_makes_nobody_forget_who_was_caught(world):
    for _ in range(reputation.FAILURES):
        world.reputation.failed(A, "results")
    for number in range(2 * reputation.KEPT_RECORDS):
        world.reputation.on_accused(f"accuser{number}", [f"peer{number}"])
    assert world.reputation.caught() == [A]


def test_an_accusation_that_is_taken_back_ends(world):
    world.reputation.on_accused(B, [A])
    world.reputation.on_accused(B, [C])
    assert world.reputation.check_rate(A, 0.03) == 0.03
    assert world.reputation.check_rate(C, 0.03) == reputation.ACCUSED_RATE
