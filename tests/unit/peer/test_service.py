"""A peer as a service, with stand-ins for systemctl and launchctl; and its log."""

import plistlib
import shlex
import sys

import pytest

from swarm.cli import service
from swarm.config import PeerConfig, load_run
from swarm.events import Check
from swarm.home.home import Home
from swarm.home.saved_run import save_run
from swarm.host.own_process import ARGUMENTS_VARIABLE
from swarm.host.presets import run_file
from swarm.host.program import guarded
from swarm.peer.options.peer_options import parse_peer_config
from swarm.ui import log_file
from tests.full_disk import FullDisk


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("systemctl", "launchctl"):
        (tmp_path / name).write_text(f'#!/bin/sh\necho "$@" >> {tmp_path}/calls\n')
        (tmp_path / name).chmod(0o755)
    for name in ("HOME", "PATH", "XDG_CONFIG_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    with Home.open(tmp_path / "my 100% home") as opened:
        save_run(load_run(run_file(None)), opened)
    return str(opened.path)


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_the_service_resumes_the_run_with_the_options(home, tmp_path, monkeypatch, platform):
    monkeypatch.setattr(sys, "platform", platform)
    assert service.main(["install", "--home", home, "--hours", "22-7", "--phone"]) == 0
    [file] = [*tmp_path.rglob("*.service"), *tmp_path.rglob("*.plist")]
    if platform == "linux":
        command = [word % () for word in shlex.split(file.read_text().split("ExecStart=")[1].splitlines()[0])]
        arguments = file.read_text().split(f"{ARGUMENTS_VARIABLE}=")[1].splitlines()[0].removesuffix('"') % ()
    else:
        command = plistlib.loads(file.read_bytes())["ProgramArguments"]
        arguments = plistlib.loads(file.read_bytes())["EnvironmentVariables"][ARGUMENTS_VARIABLE]
    expected = PeerConfig(home=home, hours="22-7", phone=True, wait_for_owner="yes", mdns="off")  # see conftest.py
    assert command[1:] == ["-P", "-m", "swarm", "peer"] and parse_peer_config(shlex.split(arguments), {}) == expected
    assert service.main(["remove", "--home", home]) == 0 and not file.exists()
    assert (tmp_path / "calls").read_text().count(file.name) == 2, "started and stopped"


def test_launchd_neither_throttles_a_peer_nor_restarts_it_after_a_final_error(home, tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    service.main(["install", "--home", home])
    agent = plistlib.loads(next(tmp_path.rglob("*.plist")).read_bytes())
    assert agent["ProcessType"] == "Interactive" and guarded(lambda: 2) == 2
    for name, value in agent["EnvironmentVariables"].items():
        monkeypatch.setenv(name, value)
    assert [guarded(lambda code=code: code) for code in (0, 1, 2, 77, 130)] == [0, 1, 0, 0, 0]


@pytest.mark.parametrize(
    ("platform", "setting"), [("linux", b"TimeoutStopSec=infinity"), ("darwin", b"<integer>604800</integer>")]
)
def test_a_service_manager_does_not_cut_a_long_stop_short(tmp_path, platform, setting):
    assert setting in service.service_of(tmp_path, platform).render({"args": ["swarm"], "env": {}}, tmp_path)


def test_failed_installation_leaves_no_unit_file(home, tmp_path, capsys):
    assert service.main(["install", "--home", home, "--new-swarm"]) == 2
    with Home.open(home):
        assert service.main(["install", "--home", home]) == 1
    (tmp_path / "systemctl").unlink()
    assert service.main(["install", "--home", home]) == 1 and "nohup" in capsys.readouterr().err
    assert not list(tmp_path.rglob("*.service"))


def test_full_disk_leaves_the_earlier_service_running(home, tmp_path):
    assert service.main(["install", "--home", home]) == 0
    [file] = tmp_path.rglob("*.service")
    before = file.read_text(), (tmp_path / "calls").read_text()
    with FullDisk(tmp_path):
        assert service.main(["install", "--home", home, "--hours", "22-7"]) == 1
    assert (file.read_text(), (tmp_path / "calls").read_text()) == before


def test_the_log_does_not_grow_for_ever(tmp_path, monkeypatch):
    monkeypatch.setattr(log_file, "LOG_BYTES", 1000)
    log = log_file.LogFile(tmp_path)
    for number in range(500):
        log.show(Check("step", f"{number} %s", 0.0))
    log.close()
    assert sum(file.stat().st_size for file in tmp_path.iterdir()) <= 3000
    assert (tmp_path / "peer.log").read_text().endswith("499 %s\n")


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_folder_name_cannot_add_a_setting(home, tmp_path, monkeypatch, capsys, platform):
    monkeypatch.setattr(sys, "platform", platform)
    (tmp_path / "a\nRestart=no").mkdir()
    monkeypatch.chdir(tmp_path / "a\nRestart=no")
    assert service.main(["install", "--home", home]) == 1 and "cannot hold" in capsys.readouterr().err
    assert not [*tmp_path.rglob("*.service"), *tmp_path.rglob("*.plist")]


@pytest.mark.parametrize(
    "platform, is_wsl, words",
    [
        ("linux", False, "enable-linger"),
        ("linux", True, "does not keep WSL running"),
        ("darwin", False, "local network"),
    ],
)
def test_a_service_gets_the_hubs_folder_but_no_token(home, tmp_path, monkeypatch, capsys, platform, is_wsl, words):
    monkeypatch.setattr(sys, "platform", platform)
    monkeypatch.setattr("swarm.peer.supervision.service_files.is_wsl", lambda: is_wsl)
    monkeypatch.setenv("HF_HOME", "/mnt/my $models")
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    monkeypatch.setenv("all_proxy", "socks5://127.0.0.1:1080")
    assert service.main(["install", "--home", home]) == 0
    [text] = [file.read_text() for file in (*tmp_path.rglob("*.service"), *tmp_path.rglob("*.plist"))]
    assert "HF_HOME" in text and "/mnt/my $models" in text and "hf_secret" not in text
    assert "socks5://127.0.0.1:1080" in text
    printed = " ".join(capsys.readouterr().out.split())
    assert words in printed and "hf auth login" in printed
