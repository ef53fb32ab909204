"""Laptops, notebook images and macOS, as far as they can be mocked."""

import contextlib
import os
import subprocess
import sys

import pytest

from swarm.host.hardware import stay_awake
from swarm.network.transport import connection_limits
from tests.systems import posix_only
from tests.waiting import wait_until


def test_idle_sleep_is_prevented_only_while_plugged_in(monkeypatch):
    inhibitors, on_battery = [], [False]

    @contextlib.contextmanager
    def running(on_fail):
        inhibitors.append(on_fail)
        yield
        inhibitors.pop()

    monkeypatch.setattr(stay_awake.keep, "running", running)
    monkeypatch.setattr(stay_awake, "is_on_battery", lambda: on_battery[0])
    monkeypatch.setattr(stay_awake, "POWER_POLL_S", 0.01)
    with stay_awake.stay_awake():
        for on_battery[0] in (False, True, False):
            wait_until(lambda: bool(inhibitors) != on_battery[0], timeout_s=30, what="the inhibitor")
    wait_until(lambda: not inhibitors, timeout_s=30, what="its release")


@pytest.mark.parametrize("built_for, is_hidden", [("2.11.0", True), ("2.14.1", False)])
def test_a_torchvision_for_another_torch_is_hidden(tmp_path, built_for, is_hidden):
    for name, fields in [("torch", "Version: 2.14.1+cpu"), ("torchvision", f"Requires-Dist: torch (=={built_for})")]:
        (tmp_path / f"{name}-0.dist-info").mkdir()
        (tmp_path / f"{name}-0.dist-info" / "METADATA").write_text(f"Name: {name}\n{fields}\n")
    (tmp_path / "torchvision.py").touch()
    program = "import importlib.util, swarm; print(importlib.util.find_spec('torchvision') is None)"
    environ = {**os.environ, "PYTHONPATH": os.pathsep.join([str(tmp_path), *sys.path])}
    assert subprocess.check_output([sys.executable, "-c", program], env=environ, text=True).strip() == str(is_hidden)


@posix_only("limit on open files")
@pytest.mark.parametrize("soft, hard, raised", [(256, -1, [4096]), (256, 1024, [1024]), (65536, 65536, [])])
def test_the_limit_of_open_files_is_raised_above_the_number_of_links(monkeypatch, soft, hard, raised):
    import resource

    limits = []
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (soft, hard))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, pair: limits.append(pair[0]))
    connection_limits.raise_open_file_limit()
    assert limits == raised


@posix_only("shell scripts")
def test_under_wsl_a_windows_process_prevents_sleep(tmp_path, monkeypatch):
    program, request = tmp_path / "powershell.exe", tmp_path / "request"
    program.write_text(f'#!/bin/sh\necho "$3" > {request}\nread line\nrm {request}\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(stay_awake, "is_wsl", lambda: True)
    monkeypatch.setattr(stay_awake, "is_on_battery", lambda: False)
    with stay_awake.stay_awake():
        wait_until(lambda: request.exists() and "0x80000001" in request.read_text(), timeout_s=30, what="the request")
    wait_until(lambda: not request.exists(), timeout_s=30, what="its release")
