"""The scripts that install swarm, on mocked machines. Nothing is downloaded: uv, curl and pip are mocks."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent
UV = '[ "$2" = dir ] && echo "$HOME/.local/bin" || echo "uv $*" >> "$HOME/calls"'
TOOLS = ("sh", "bash", "awk", "sed", "grep", "cat", "dirname", "mkdir", "cp", "cksum", "tail", "rm")
RADEON, RYZEN = ("0x1002", "0x744c", 2**34), ("0x1002", "0x1638", 2**29)
ARC, UHD = ("0x8086", "0xe20b", 0), ("0x8086", "0x9bc4", 0)


class Machine:
    """A home folder, and a PATH with nothing but mocks and the basic tools."""

    def __init__(self, home):
        self.home = home
        self.program("uname", "echo Linux")
        self.program("nvidia-smi", "exit 9")
        self.program("uv", UV)
        self.program("swarm", 'echo "swarm $*" >> "$HOME/calls"', folder=".local/bin")
        for name in TOOLS:
            (home / "bin" / name).symlink_to(shutil.which(name))

    def program(self, name, text, folder="bin"):
        file = self.home / folder / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(f"#!/bin/sh\n{text}\n")
        file.chmod(0o755)

    def add_cards(self, cards):
        for number, card in enumerate(cards):
            folder = self.home / "drm" / f"card{number}" / "device"
            folder.mkdir(parents=True)
            for name, value in zip(("vendor", "device", "mem_info_vram_total"), card, strict=True):
                (folder / name).write_text(f"{value}\n")

    def run(self, script, *arguments):
        environ = {"HOME": self.home, "PATH": self.home / "bin", "DRM_FOLDER": self.home / "drm"}
        environ["SWARM_VENV"] = self.home / "venv"
        command = [ROOT / "scripts" / script, *arguments]
        return subprocess.run(command, env=environ, cwd=self.home, capture_output=True, text=True)

    @property
    def calls(self):
        return (self.home / "calls").read_text().splitlines() if (self.home / "calls").exists() else []


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.mark.parametrize(
    "nvidia, cards, build",
    [
        ("", [], "cpu"),
        ("", [RYZEN, UHD], "cpu"),
        ("", [RADEON, ARC], "rocm7.2"),
        ("", [UHD, ARC], "xpu"),
        ("580.65.06, 8.6", [RADEON], "default"),
        ("550.54, 8.6", [], "cu126"),
        ("580.65.06, 6.1", [], "cu126"),
        ("580.65.06, 6.1\n580.65.06, 12.0", [], "default"),
        ("NVIDIA-SMI has failed", [], "cpu"),
    ],
)
def test_the_build_of_torch_suits_the_gpu(machine, nvidia, cards, build):
    machine.program("nvidia-smi", f"echo '{nvidia}'")
    machine.add_cards(cards)
    assert machine.run("install").returncode == 0
    assert """--with torch==2.13.*; sys_platform == "linux" """ in machine.calls[0]
    backend = "" if build == "default" else f"--torch-backend {build} "
    assert machine.calls[0].endswith(f"<3.14 {backend}swarm-train[all] @ {ROOT.as_uri()}")


@pytest.mark.parametrize(
    "system, is_arm, words",
    [
        ("Darwin", 1, ""),
        ("Darwin", 0, "Intel Macs"),
        ("MINGW64_NT-10.0", 0, "wsl --install"),
    ],
)
def test_only_supported_systems_get_an_installation(machine, system, is_arm, words):
    machine.program("uname", f"echo {system}")
    machine.program("sysctl", f"echo {is_arm}")
    done = machine.run("install")
    assert words in done.stderr and bool(done.returncode) == bool(words) == (not machine.calls)
    assert "--torch-backend" not in "".join(machine.calls)


@pytest.mark.parametrize(
    "source, url",
    [
        ("https://git.example/ada/swarm", "git+https://git.example/ada/swarm"),
        ("git+https://git.example/swarm@v1", "git+https://git.example/swarm@v1"),
        ("git@git.example:ada/swarm.git", "git+ssh://git@git.example/ada/swarm.git"),
        ("my copy.whl", "{home}/my%20copy.whl"),
    ],
)
def test_install_takes_a_git_url_or_a_wheel_and_joins(machine, source, url):
    (machine.home / "my copy.whl").touch()
    assert machine.run("install", "--light", source, "join", "word", "--name", "ada").returncode == 0
    assert machine.calls[0].endswith(f" swarm-train @ {url.format(home=machine.home.as_uri())}")
    assert machine.calls[1:] == ["uv tool update-shell", "swarm join word --name ada"]


@pytest.mark.parametrize("arguments", [["swarm-train"], ["absent.whl"], ["--torch"], ["--gpu"], [".", "word"]])
def test_wrong_arguments_install_nothing(machine, arguments):
    done = machine.run("install", *arguments)
    assert done.returncode == 1 and arguments[-1] in done.stderr and not machine.calls


def test_uv_is_installed_if_it_is_missing(machine):
    os.rename(machine.home / "bin" / "uv", machine.home / "uv")
    assert "uv cannot be downloaded" in machine.run("install").stderr
    machine.program("curl", """echo 'cp "$HOME/uv" "$UV_INSTALL_DIR"'""")
    assert machine.run("install").returncode == 0 and machine.calls[0].startswith("uv tool install")


def test_a_failed_installation_does_not_join(machine):
    machine.program("uv", "exit 2")
    done = machine.run("install", "join", "word")
    assert done.returncode == 1 and "installing failed" in done.stderr and not machine.calls


@pytest.mark.parametrize("installed, is_kept", [("2.14.1+rocm7.2", True), ("2.12.0+rocm7.2", False)])
def test_setup_chooses_the_build_again_if_the_installed_version_is_not_allowed(machine, installed, is_kept):
    metadata = machine.home / "site" / "torch-0.dist-info" / "METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(f"Name: torch\nVersion: {installed}\n")
    python = f'[ "$2" = pip ] && echo "$*" >> "$HOME/calls" || PYTHONPATH="$HOME/site" exec "{sys.executable}" "$@"'
    machine.program("python", python, folder="venv/bin")
    machine.add_cards([RADEON])
    assert machine.run("setup", "light").returncode == 0
    *torch, rest = machine.calls
    assert rest.endswith("-e . bitsandbytes")
    assert [call.rpartition("/")[2] for call in torch] == ([] if is_kept else ["rocm7.2"])


@pytest.mark.parametrize("command", ["start", "join"])
@pytest.mark.parametrize("prefix, package", [([], "."), (["all"], ".[all]")])
def test_start_and_join_install_once_and_run_in_the_callers_folder(machine, command, prefix, package):
    machine.program("python", 'echo "$PWD: $*" >> "$HOME/calls"', folder="venv/bin")
    for _ in range(2):
        assert machine.run(command, *prefix, "--name", "ada").returncode == 0
    *_, install, first, second = machine.calls
    assert install.endswith(f"install -e {package}")
    assert first == second == f"{machine.home}: -m swarm {command} --name ada"


def test_setup_tries_the_gpu_build_again_until_its_index_answers(machine):
    pip = 'echo "$*" >> "$HOME/calls"; case "$*" in *rocm*) [ -f "$HOME/online" ] ;; esac'
    machine.program("python", f'[ "$2" = pip ] || exit 1\n{pip}', folder="venv/bin")
    machine.add_cards([RADEON])
    for is_online, attempts in [(False, 1), (False, 2), (True, 3), (True, 3)]:
        if is_online:
            (machine.home / "online").touch()
        assert machine.run("setup", "light").returncode == 0
        assert sum("rocm" in call for call in machine.calls) == attempts
    assert "--retries 5" in machine.calls[0] and "--upgrade" in machine.calls[-1]
