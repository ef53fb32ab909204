"""Every test that CI does not always run is in exactly one share."""

from types import SimpleNamespace

import pytest

from tests.rotation import NUM_SHARES, SHARE_VARIABLE, TESTS, current_share, mark_share


@pytest.mark.parametrize(
    ("folder", "marker", "rotates"),
    [("unit", "slow", True), ("experiments", "", True), ("unit", "ci", False), ("experiments", "lab", False)],
)
def test_a_slow_test_or_an_experiment_is_in_one_share(folder, marker, rotates):
    added = []
    item = SimpleNamespace(
        nodeid="test_a.py::test_b", path=TESTS / folder, get_closest_marker=marker.__eq__, add_marker=added.append
    )
    for share in range(NUM_SHARES):
        mark_share([item], share)
    assert sorted(added) == (["current_share", *["other_share"] * (NUM_SHARES - 1)] if rotates else [])


def test_the_variable_selects_the_share(monkeypatch):
    monkeypatch.setenv(SHARE_VARIABLE, "7")
    assert current_share() == 7
    monkeypatch.setenv(SHARE_VARIABLE, str(NUM_SHARES))
    with pytest.raises(pytest.UsageError, match="must be a number"):
        current_share()
