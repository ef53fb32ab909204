"""Slow is not gone: who is waited for, for how long, and who is believed."""

import pytest

from swarm.averaging.round.deadlines import BELIEVED, MIN_REPLY_S, OPENING_S, RoundDeadlines
from swarm.averaging.state import policy

SIZE = 128_000
USUAL_S = 11.0
"""10 s and the bytes on a thin line"""


def quick(patience: RoundDeadlines, rounds: int = policy.MIN_TIMED_ROUNDS) -> RoundDeadlines:
    for _ in range(rounds):
        patience.all_answered(0.1)
        patience.committed(0.3)
    return patience


def test_first_deadline_follows_the_size() -> None:
    patience = RoundDeadlines(SIZE)
    assert patience.push_s() == pytest.approx(USUAL_S)
    assert patience.max_silence_s(USUAL_S) == patience.longest_s(USUAL_S) == USUAL_S + OPENING_S


def test_the_silent_are_not_waited_for_once_answers_are_known_to_be_quick() -> None:
    patience = quick(RoundDeadlines(SIZE))
    push_s = patience.push_s()
    assert patience.max_silence_s(push_s) == MIN_REPLY_S < patience.longest_s(push_s) <= push_s + OPENING_S


def test_deadline_doubles_after_a_slow_member_misses_it() -> None:
    patience = quick(RoundDeadlines(SIZE))
    first = patience.push_s()
    found = []
    for _ in range(4):
        patience.on_no_show("slow")
        found.append(patience.push_s() / first)
    assert found == [2, 4, 8, 16]
    assert patience.max_silence_s(first) == MIN_REPLY_S, "the silent are waited for no longer"


def test_two_late_members_double_the_deadline_once() -> None:
    patience = quick(RoundDeadlines(SIZE))
    first = patience.push_s()
    patience.on_no_show("slow")
    patience.on_no_show("slower")
    assert patience.push_s() == 2 * first
    patience.on_no_show("slow")
    patience.on_no_show("new")
    assert patience.push_s() == 4 * first, "and what was learnt of one is not forgotten for another"


def test_deadline_shrinks_to_its_minimum_when_all_are_in_time() -> None:
    patience = quick(RoundDeadlines(SIZE))
    first = patience.push_s()
    patience.on_no_show("slow")
    patience.all_answered(0.1)
    assert first < patience.push_s() < 2 * first
    quick(patience, 50)
    assert patience.push_s() == first


def test_repeatedly_absent_peer_stops_extending_the_deadline() -> None:
    patience = RoundDeadlines(SIZE)
    first = patience.push_s()
    for _ in range(BELIEVED):
        assert patience.believes("liar")
        patience.on_no_show("liar")
        assert patience.push_s() <= policy.MAX_WAIT_S, "whatever anybody says"
    assert not patience.believes("liar") and patience.believes("other")
    assert patience.push_s() == first, "the others do not pay for it"
    patience.answered("liar")
    assert patience.believes("liar")
