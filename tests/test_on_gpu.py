"""Runs tests/gpu in processes that have the stand-in GPU."""

import subprocess
import sys
from pathlib import Path

import pytest

from swarm.testing.gpu.launch import StandIn, why_unavailable
from tests.seeds import nightly

pytestmark = pytest.mark.skipif(bool(why_unavailable()), reason=why_unavailable())


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("level", ["not nightly", nightly("nightly")])
@pytest.mark.parametrize("kind", ["cuda", "mps", "xpu"])
@pytest.mark.slow
def test_gpu_tests_pass_on_the_stand_in(kind, level):
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-m", level, "tests/gpu"],
        cwd=Path(__file__).parent.parent,
        env=StandIn(kind).environment(),
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr
