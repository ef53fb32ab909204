"""CI always runs one case of each test function, and every other case in exactly one share."""

from types import SimpleNamespace

import pytest

from tests.rotation import NUM_SHARES, SHARE_VARIABLE, TESTS, current_share, mark_repeats, mark_share

ALWAYS = NUM_SHARES


def case(nodeid, marks, folder="unit"):
    marks = marks.split()
    return SimpleNamespace(
        nodeid=nodeid, path=TESTS / folder, marks=marks, get_closest_marker=marks.__contains__, add_marker=marks.append
    )


def count_shares(cases):
    """For each case, the number of shares in which CI runs it."""
    for share in range(NUM_SHARES):
        mark_share(cases, share)
    return [NUM_SHARES - one.marks.count("other_share") for one in cases]


@pytest.mark.parametrize(
    ("folder", "marks_of_cases", "expected"),
    [
        ("unit", ["slow", "slow", "slow"], [ALWAYS, 1, 1]),
        ("unit", ["slow", "", "ci"], [1, ALWAYS, ALWAYS]),
        ("unit", ["slow rotating", "slow rotating"], [1, 1]),
        ("experiments", ["", ""], [ALWAYS, 1]),
        ("experiments", ["rotating"], [1]),
        ("experiments", ["lab", "lab"], [ALWAYS, ALWAYS]),
    ],
)
def test_only_further_cases_and_marked_functions_rotate(folder, marks_of_cases, expected):
    cases = [case(f"test_a.py::test_b[{number}]", marks, folder) for number, marks in enumerate(marks_of_cases)]
    assert count_shares(cases) == expected


def test_each_function_has_its_own_fixed_case():
    nodeids = ["test_a.py::test_b[0]", "test_a.py::test_c", "test_d.py::test_b[0]", "test_a.py::test_b[[1]]"]
    assert count_shares([case(nodeid, "slow") for nodeid in nodeids]) == [ALWAYS, ALWAYS, ALWAYS, 1]


@pytest.mark.parametrize(
    ("function_marks", "marks_of_cases", "quick"),
    [("", ["", ""], [0, 1]), ("repeats_in_ci", ["", "", ""], [0]), ("repeats_in_ci", ["slow", "ci", "", ""], [2])],
)
def test_repeated_cases_leave_the_quick_tests_but_not_ci(function_marks, marks_of_cases, quick):
    cases = [case(f"test_a.py::test_b[{n}]", f"{function_marks} {marks}") for n, marks in enumerate(marks_of_cases)]
    mark_repeats(cases)
    assert [number for number, one in enumerate(cases) if not {"ci", "slow"} & set(one.marks)] == quick
    assert count_shares(cases) == [1 if marks == "slow" else ALWAYS for marks in marks_of_cases]


def test_all_shares_can_be_selected(monkeypatch):
    monkeypatch.setenv(SHARE_VARIABLE, "all")
    cases = [case(f"test_a.py::test_b[{number}]", "slow rotating") for number in range(10)]
    mark_share(cases, current_share())
    assert all("current_share" in one.marks for one in cases)


def test_the_variable_selects_the_share(monkeypatch):
    monkeypatch.setenv(SHARE_VARIABLE, "7")
    assert current_share() == 7
    monkeypatch.setenv(SHARE_VARIABLE, str(NUM_SHARES))
    with pytest.raises(pytest.UsageError, match="must be a number"):
        current_share()
