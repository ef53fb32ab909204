"""The released programs, taken out of this repository's history, beside the one that is tested."""

import subprocess

import pytest

from tests.compat.released import ROOT
from tests.warm_python import warm_starts

FIRST_RELEASE, SECOND_RELEASE, THIRD_RELEASE = "025c8e6", "866728e", "39046dd"
FOURTH_RELEASE = "f63b8fa"
FIFTH_RELEASE = "c1c89aa7"
SIXTH_RELEASE = "be4fa35f"
SEVENTH_RELEASE = "d487cd53"
EIGHTH_RELEASE = "70b60b49"


@pytest.fixture(autouse=True, scope="module")
def quick_starts(warm_executable):
    """Most of these tests and of their fixtures start several programs."""
    with warm_starts(warm_executable):
        yield


@pytest.fixture(scope="session")
def released(tmp_path_factory):
    """A folder with release 025c8e6. `python -m swarm.peer` started in it is the released one."""
    return checkout(FIRST_RELEASE, tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="session")
def second_release(tmp_path_factory):
    """The same for the second release, which has format 2."""
    return checkout(SECOND_RELEASE, tmp_path_factory.mktemp("second-release"))


@pytest.fixture(scope="session")
def third_release(tmp_path_factory):
    """The same for the third release, which has format 3 and the Python API."""
    return checkout(THIRD_RELEASE, tmp_path_factory.mktemp("third-release"))


@pytest.fixture(scope="session")
def fourth_release(tmp_path_factory):
    """The same for the fourth release, which has format 4."""
    return checkout(FOURTH_RELEASE, tmp_path_factory.mktemp("fourth-release"))


@pytest.fixture(scope="session")
def fifth_release(tmp_path_factory):
    """The same for the fifth release, which has format 5."""
    return checkout(FIFTH_RELEASE, tmp_path_factory.mktemp("fifth-release"))


@pytest.fixture(scope="session")
def sixth_release(tmp_path_factory):
    """The same for the sixth release, which has format 6 and long runs."""
    return checkout(SIXTH_RELEASE, tmp_path_factory.mktemp("sixth-release"))


@pytest.fixture(scope="session")
def seventh_release(tmp_path_factory):
    """The same for the seventh release, which has format 7, lookahead and new models."""
    return checkout(SEVENTH_RELEASE, tmp_path_factory.mktemp("seventh-release"))


@pytest.fixture(scope="session")
def eighth_release(tmp_path_factory):
    """The same for the eighth release, which has format 8, states in files and GPT-JT's recipe."""
    return checkout(EIGHTH_RELEASE, tmp_path_factory.mktemp("eighth-release"))


def checkout(commit, folder):
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit, "swarm", "scripts", "peers", "setup.cfg"], capture_output=True
    )
    if archive.returncode != 0:
        said = archive.stderr.decode(errors="replace").strip()
        pytest.skip(f"the released code, commit {commit}, is not in this checkout's history: {said}")
    folder.mkdir(parents=True, exist_ok=True)
    # tarfile warns without a filter, and has none in Debian 12's Python.
    subprocess.run(["tar", "-xf", "-", "-C", folder], input=archive.stdout, check=True)
    return folder
