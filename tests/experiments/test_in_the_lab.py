"""The benchmarks in the lab at their smallest: they measure, their books balance, and nothing of them is left."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from tests.lab import lab_support as support
from tests.lab.lab_support import machine, namespaces
from tests.unit.inference.support import adapted

pytestmark = [*support.needs_a_lab, pytest.mark.alone, pytest.mark.timeout(400)]
SCRIPT = Path(__file__).parents[2] / "scripts" / "bench.py"
LIMIT_S = 240
END_S = 60
LAB = "bench"


@pytest.fixture(autouse=True)
def nothing_stays(folder: Path):
    yield
    left = [process.cmdline() for process in psutil.process_iter() if f"{folder}/" in " ".join(cmdline(process))]
    assert not left
    assert LAB not in machine.labs()
    assert not list(namespaces.NETNS.glob(f"{LAB}.*"))


def cmdline(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.NoSuchProcess:
        return []


def start(folder: Path, *arguments: str) -> subprocess.Popen[str]:
    command = [sys.executable, str(SCRIPT), *arguments, "--out", str(folder / "out.json")]
    return subprocess.Popen(
        command,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        env={**os.environ, "TMPDIR": str(folder)},
    )


def test_speed_up_of_real_peers(folder: Path) -> None:
    adapted(folder / "model")
    (folder / "banking77").mkdir()
    for name in ("train.csv", "test.csv"):
        rows = "".join(f"Is {number} even?,{'is_odd' if number % 2 else 'is_even'}\n" for number in range(100))
        (folder / "banking77" / name).write_text(f"text,category\n{rows}")
    options = ["--model", str(folder / "model"), "--quick", "--real", "150", "--swarms", "2"]
    process = start(folder, "speed-up", str(folder), *options)
    _, errors = process.communicate(timeout=LIMIT_S)
    assert process.returncode == 0, errors
    figures = json.loads((folder / "out.json").read_text())["result"]["real"]["2"]
    assert list(figures["seconds"].values()) == sorted(figures["seconds"].values())
    # padding and shared prefixes count as tokens, but take no time
    assert 0 < min(figures["tokens"]) and max(figures["tokens"]) < 3 * 150 * figures["seconds"]["owner_ended"]


def test_stopped_benchmark_leaves_nothing_behind(folder: Path) -> None:
    process = start(folder, "wan", "--quick")
    deadline = time.monotonic() + END_S
    while not list(folder.glob("bench-*/*/*/peer-0.0.err")):
        assert process.poll() is None and time.monotonic() < deadline
        time.sleep(0.1)
    time.sleep(2)
    process.send_signal(signal.SIGTERM)
    process.communicate(timeout=END_S)
    assert process.returncode == 130
