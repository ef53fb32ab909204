"""Runs tests/gpu in processes that have the stand-in GPU."""

import subprocess
import sys
from pathlib import Path

import pytest

from swarm.testing.gpu.launch import StandIn, why_unavailable

pytestmark = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())


@pytest.mark.timeout(1200)
@pytest.mark.parametrize(
    "kind, marks",
    [
        ("cuda", "not slow"),
        ("mps", "not slow"),
        pytest.param("cuda", "slow or not slow", marks=pytest.mark.slow),
        pytest.param("mps", "slow or not slow", marks=pytest.mark.slow),
        pytest.param("xpu", "slow or not slow", marks=pytest.mark.slow),
    ],
)
@pytest.mark.ci
def test_gpu_tests_pass_on_the_stand_in(kind, marks):
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", marks, "tests/gpu"],
        cwd=Path(__file__).parent.parent,
        env=StandIn(kind).environment(),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
