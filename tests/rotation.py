"""Divides the slow tests and the experiments into shares, of which CI runs one that changes with the commit."""

import os
import subprocess
import zlib
from pathlib import Path

import pytest

NUM_SHARES = 40
SHARE_VARIABLE = "SLOW_TEST_SHARE"
TESTS = Path(__file__).parent


def current_share() -> int:
    """Follows from the commit's tree, so that the same files get the same share in any clone. 0 outside a checkout."""
    if chosen := os.environ.get(SHARE_VARIABLE):
        if chosen not in map(str, range(NUM_SHARES)):
            raise pytest.UsageError(f"{SHARE_VARIABLE} must be a number from 0 to {NUM_SHARES - 1}, not {chosen!r}")
        return int(chosen)
    try:
        tree = subprocess.check_output(["git", "rev-parse", "HEAD^{tree}"], cwd=TESTS, stderr=subprocess.DEVNULL)
    except (OSError, subprocess.CalledProcessError):
        return 0
    return int(tree, 16) % NUM_SHARES


def mark_share(items: list[pytest.Item], share: int) -> None:
    """A test's share depends only on its id, so adding or selecting tests does not move the others."""
    for item in items:
        is_slow = item.get_closest_marker("slow") or item.path.is_relative_to(TESTS / "experiments")
        if is_slow and not item.get_closest_marker("lab"):
            item.add_marker(
                "current_share" if zlib.crc32(item.nodeid.encode()) % NUM_SHARES == share else "other_share"
            )
