"""Who gets no parts, and for how long."""

import pytest

from swarm.averaging.decisions.unlinked import UNLINKED_S, UnlinkedReducers

APART = {"a": {"b"}, "b": {"a"}, "c": set()}


@pytest.mark.parametrize(
    ("missing", "reducers"),
    [
        (APART, "c"),
        pytest.param({"a": {"b", "c"}, "b": set(), "c": set()}, "abc", id="one accuses all"),
        pytest.param({"a": {"b", "c"}, "b": {"a", "c"}, "c": {"a", "b"}}, "abc", id="all are late"),
        pytest.param({"a": {"b"}, "c": set()}, "abc", id="one is gone"),
    ],
)
def test_only_two_that_miss_each_other_lose_their_parts(missing, reducers):
    unlinked = UnlinkedReducers()
    unlinked.note(missing, 0)
    assert [peer for peer in "abc" if unlinked.may_reduce(peer, 1)] == list(reducers)


def test_unlinked_reducers_are_retried_with_backoff():
    unlinked = UnlinkedReducers()
    for now, until in [(0, UNLINKED_S), (1, UNLINKED_S), (UNLINKED_S, 3 * UNLINKED_S)]:
        unlinked.note(APART, now)
        assert not unlinked.may_reduce("a", until - 1) and unlinked.may_reduce("a", until)
