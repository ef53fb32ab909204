"""Tests on the stand-in GPU (swarm/testing/gpu). A process either has the device or not, so these files are collected
only in a process that has it, which tests/test_on_gpu.py starts. To run some of them:

    python -m swarm.testing.gpu python -m pytest tests/gpu -k memory
    python -m swarm.testing.gpu --kind mps python -m pytest tests/gpu/apple
    python -m swarm.testing.gpu --kind xpu python -m pytest tests/gpu/intel
"""

import gc

import pytest

from swarm.testing.gpu.launch import active

collect_ignore_glob = {
    "cuda": ["apple/*", "intel/*"],
    "mps": ["test_*", "intel/*"],
    "xpu": ["test_*", "apple/*"],
    None: ["*"],
}[active() and active().kind]


@pytest.fixture(autouse=True)
def unmeasured(monkeypatch):
    """The precision that one test's device check has chosen does not apply to the next test."""
    monkeypatch.setattr("swarm.model.compute.autocast._measured", {})
    monkeypatch.setattr("swarm.host.hardware.device_faults._problems", {})


@pytest.fixture(autouse=True)
def default_home(tmp_path_factory, monkeypatch):
    """Where chat and evaluate remember the device check."""
    monkeypatch.setenv("SWARM_HOME", str(tmp_path_factory.getbasetemp() / "default-home"))


@pytest.fixture
def meter():
    """The device's counters, without garbage of earlier tests. Changes to its memory or capability are undone."""
    from swarm.testing.gpu.meter import meter

    gc.collect()
    before = meter.total_bytes, meter.fraction, meter.capability
    yield meter
    meter.total_bytes, meter.fraction, meter.capability = before
