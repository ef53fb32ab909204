"""Selects the cases that are left to CI, and the slow tests and experiments that it runs.

CI runs each test function with at least one fixed case, unless it is marked `rotating`. The other slow cases are
divided into shares, of which CI runs one that changes with the commit.
"""

import os
import subprocess
import zlib
from collections import defaultdict
from pathlib import Path

import pytest

NUM_SHARES = 40
SHARE_VARIABLE = "SLOW_TEST_SHARE"
TESTS = Path(__file__).parent


def current_share() -> int | None:
    """Follows from the commit's tree, so that the same files get the same share in any clone. 0 outside a checkout.

    None stands for all shares.
    """
    if chosen := os.environ.get(SHARE_VARIABLE):
        if chosen == "all":
            return None
        if chosen not in map(str, range(NUM_SHARES)):
            raise pytest.UsageError(
                f"{SHARE_VARIABLE} must be a number from 0 to {NUM_SHARES - 1} or 'all', not {chosen!r}"
            )
        return int(chosen)
    try:
        tree = subprocess.check_output(["git", "rev-parse", "HEAD^{tree}"], cwd=TESTS, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(tree, 16) % NUM_SHARES


def mark_repeats(items: list[pytest.Item]) -> None:
    """Of the quick cases of a function that is marked `repeats_in_ci`, mark all but the first as `ci`."""
    marked = [item for item in items if item.get_closest_marker("repeats_in_ci")]
    for cases in _by_function(marked):
        quick = [case for case in cases if not _is_slow(case) and not case.get_closest_marker("ci")]
        for case in quick[1:]:
            case.add_marker("ci")


def mark_share(items: list[pytest.Item], share: int | None) -> None:
    """A case's share depends only on its id, so adding or selecting tests does not move it to another share."""
    for cases in _by_function(items):
        for case in _rotating_cases(cases):
            is_current = share is None or zlib.crc32(case.nodeid.encode()) % NUM_SHARES == share
            case.add_marker("current_share" if is_current else "other_share")


def _by_function(items: list[pytest.Item]) -> list[list[pytest.Item]]:
    functions = defaultdict(list)
    for item in items:
        functions[item.nodeid.partition("[")[0]].append(item)
    return list(functions.values())


def _rotating_cases(cases: list[pytest.Item]) -> list[pytest.Item]:
    """The slow cases of one function. If it has no others, the first one is fixed."""
    slow = [case for case in cases if _is_slow(case)]
    if len(slow) == len(cases) and not slow[0].get_closest_marker("rotating"):
        return slow[1:]
    return slow


def _is_slow(case: pytest.Item) -> bool:
    if case.get_closest_marker("lab"):
        return False
    return bool(case.get_closest_marker("slow")) or case.path.is_relative_to(TESTS / "experiments")
