"""A new version cannot be released without its stored homes."""

import pytest

from swarm.version import VERSION
from tests.compat.stored_homes import HOMES, NAMES


def releases_up_to(version):
    """Those of its major version. Patch releases store what their release stores, and the first release was 0.1."""
    major, minor = map(int, version.split(".")[:2])
    return [f"{major}.{number}" for number in range(0 if major else 1, minor + 1)]


@pytest.mark.parametrize("kind", ["half", "finished"])
@pytest.mark.parametrize("release", releases_up_to(VERSION))
def test_each_release_has_a_half_finished_home_and_a_finished_one(release, kind):
    name = f"{release}-{kind}"
    is_stored = name in NAMES and (HOMES / f"{name}.tar.xz").exists()
    assert is_stored, f"the home {name} is missing: add it to tests/compat/write_homes.py, and run that"
