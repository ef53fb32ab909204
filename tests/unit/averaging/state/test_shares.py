from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from swarm.averaging.decisions.shares import balanced, seconds_per_byte

EQUAL = sorted("abcd" * 4)


def test_a_slow_member_reduces_nothing_and_the_others_keep_their_parts():
    assigned = balanced(EQUAL, {"a": 20, "b": 20, "c": 20, "d": 2}, num_members=4, most=8)
    assert "d" not in assigned
    assert assigned[:12] == EQUAL[:12]


def test_similar_rates_move_no_part():
    assert balanced(EQUAL, {"a": 22, "b": 20, "c": 19, "d": 18}, num_members=4, most=8) == EQUAL


@given(st.lists(st.floats(1, 1e9), min_size=4, max_size=4))
def test_shares_are_limited_and_never_lengthen_a_round(values):
    rates = dict(zip("abcd", values, strict=True))
    assigned = balanced(EQUAL, rates, num_members=4, most=8)
    assert max(Counter(assigned).values()) <= 8
    assert seconds_per_byte(assigned, rates, rates) <= seconds_per_byte(EQUAL, rates, rates)
