"""Compares the plans for memory and disk with what rounds really take."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the counters are in /proc")


@pytest.mark.nightly
@pytest.mark.parametrize(
    "options",
    [
        "--values 12 --peers 2 --rounds 2 --method lookahead",
        pytest.param("--values 12 --peers 2 --rounds 2 --level buffered", marks=pytest.mark.slow),
    ],
)
def test_peak_and_writes_stay_within_the_plans(options):
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(ROOT / "scripts")])}
    command = [sys.executable, "-m", "benches.scale.large_rounds", *options.split()]
    found = json.loads(subprocess.check_output(command, env=environment, timeout=600))
    assert len(found["digests"]) == 1
    assert found["peak_bytes"] <= found["planned_bytes"]
    assert found["written_bytes"] == pytest.approx(found["planned_written_bytes"], rel=0.05)
