"""Builds install commands that match this installation: for an optional package, and for a friend who joins."""

import contextlib
import importlib.machinery
import importlib.metadata
import importlib.util
import io
import json
import re
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit
lazy from urllib.request import url2pathname

from swarm.errors import ConfigError
from swarm.host.environment import CHECKOUT
from swarm.host.presets import preset_path
from swarm.host.program import installed_script
from swarm.host.system import shell_command

ARCHIVE = "my-swarm.tar.gz"
EXAMPLE_DATA = ("examples/appointments.jsonl", "examples/chats.jsonl")
_PROJECT_FILES = (
    *EXAMPLE_DATA,
    "scripts/install",
    "scripts/install.ps1",
    "constraints.txt",
    "setup.cfg",
    "pyproject.toml",
    "README.md",
    "LICENSE",
)
"""What an installable copy needs beside the package; a wheel has them as data_files (setup.cfg)"""
_PRESETS = (
    *(f"runs/{name}" for name in ("bench", "demo", "gpt-jt", "gpt-jt-small")),
    *(f"topologies/{name}" for name in ("gpt-jt", "home-100", "home-asym", "nat", "thin-10", "yardstick")),
)
"""They are listed, because users keep their own run files beside them"""
_WITHOUT_WHEELS = ("miniupnpc",)
_PACKAGE_ENDINGS = (".py", ".json", ".html", ".cpp", ".typed", ".txt")
"""The endings of the package's files. Caches are left out, since they contain local paths"""


def require(package: str, purpose: str, *, distribution: str = "") -> None:
    """Raise ConfigError if an optional package is not installed. `purpose`: the feature that needs it; `distribution`:
    its name for pip, if that differs."""
    if importlib.util.find_spec(package) is None:
        raise ConfigError(
            f"{purpose} needs the package {distribution or package}",
            why="it is not installed"
            + (", and installing it needs a C compiler" if package in _WITHOUT_WHEELS else ""),
            do=install_command(distribution or package),
        )


def install_command(package: str) -> str:
    """The command that adds a package to this installation. Environments made by uv or pipx may have no pip."""
    if (Path(sys.prefix) / "pipx_metadata.json").is_file():
        return shell_command(["pipx", "inject", Path(sys.prefix).name, package])
    # not importlib.util.find_spec: setuptools takes that for an import of pip, and then fails to import itself
    if importlib.machinery.PathFinder.find_spec("pip") is None:
        return shell_command(["uv", "pip", "install", "--python", sys.executable, package])
    command = [sys.executable, "-m", "pip", "install", package]
    if (constraints := Path(sys.prefix) / "swarm-constraints.txt").is_file():  # left by scripts/install
        command += ["-c", str(constraints)]
    return shell_command(command)


def hf_command() -> str:
    """How the user starts the hub's command, which is installed with swarm but is often not on the PATH."""
    script = installed_script("hf")
    return "hf" if shutil.which("hf") or not script.is_file() else shell_command([str(script)])


def as_invitation(join: str) -> str:
    """A join command as people get it. After an installation with uv or pipx, `python` cannot import this package.
    Events keep the form with `python -m`, because programs take it apart."""
    join = join.replace("python -m swarm.peer --new-swarm --rendezvous", "swarm start MODEL DATA --rendezvous", 1)
    return join.replace("python -m swarm.peer --initial-peers", "swarm join --initial-peers", 1)


def install_and_join(join: str) -> str:
    """The join command for a machine without this program or Python. If the origin of this copy is unknown, the command
    is meant to be run in the folder of a copy."""
    command = as_invitation(join).replace("swarm join", "scripts/install join", 1)
    url = public_url()
    return f"git clone {url} my-swarm; my-swarm/{command}" if url else command


def install_on_windows(url: str) -> str:
    """The PowerShell line that installs this program from `url`, or else from the archive in the current folder."""
    fetch = f"git clone {url} my-swarm" if url else f"tar xf {ARCHIVE}"
    return f"{fetch}; powershell -ep Bypass my-swarm/scripts/install.ps1"


def public_url() -> str:
    """Where others can clone this program; empty if that is unknown."""
    return shareable_url(_origin())


def shareable_url(remote: str) -> str:
    """A git remote as others can clone it, without name or password. Empty for one on this machine."""
    match = re.fullmatch(r"(?:https://(?:[^/]*@)?([\w.:-]+)/|(?:ssh://)?git@([\w.-]+)[:/])([\w./~-]+)", remote.strip())
    return f"https://{match[1] or match[2]}/{match[3]}" if match else ""


def installable_copy(folder: Path) -> Path | None:
    """Write an archive of this program to `folder`, from which a friend can install it. None if that fails."""
    if (project := _project_folder()) is None:
        return None
    package = (file for file in CHECKOUT.glob("swarm/**/*") if file.suffix in _PACKAGE_ENDINGS and file.is_file())
    files = {file.relative_to(CHECKOUT).as_posix(): file for file in package}
    files |= {name: project / name for name in _PROJECT_FILES}
    files |= {f"peers/{name}.yaml": preset_path(f"{name}.yaml") for name in _PRESETS}
    with contextlib.suppress(OSError), tarfile.open(folder / ARCHIVE, "w:gz", compresslevel=1) as tar:
        for name, file in sorted(files.items()):
            entry, content = tarfile.TarInfo(f"my-swarm/{name}"), file.read_bytes()  # it names no owner
            entry.size, entry.mtime = len(content), int(file.stat().st_mtime)
            entry.mode = 0o755 if name == "scripts/install" else 0o644
            tar.addfile(entry, io.BytesIO(content))
        return folder / ARCHIVE
    return None


def find_example(data: str) -> str:
    """The installed copy if `data` is an example of the manual and there is no such folder here; else `data`."""
    if Path(data).as_posix() in EXAMPLE_DATA and not Path(data).parent.exists() and (project := _project_folder()):
        return str(project / data)
    return data


def _project_folder() -> Path | None:
    """The checkout, or else the data files of the installed wheel, which are in or above site-packages."""
    candidates = [CHECKOUT, *(prefix / "share" / "swarm-train" for prefix in (CHECKOUT, *CHECKOUT.parents))]
    return next((one for one in candidates if (one / "scripts" / "install").is_file()), None)


def _origin() -> str:
    with contextlib.suppress(OSError, subprocess.TimeoutExpired):
        if ((source := _source()) / ".git").exists():
            command = ["git", "-C", str(source), "config", "remote.origin.url"]
            return subprocess.run(command, capture_output=True, text=True, timeout=5, check=False).stdout
    return str(noted["url"]) if "vcs_info" in (noted := _direct_url()) else ""


def _source() -> Path:
    """The checkout that runs, or else the local folder or wheel that was installed."""
    url = urlsplit(_direct_url().get("url", ""))
    return Path(url2pathname(url.path)) if url.scheme == "file" and not (CHECKOUT / "setup.cfg").exists() else CHECKOUT


def _direct_url() -> dict[str, Any]:
    with contextlib.suppress(OSError, ValueError, importlib.metadata.PackageNotFoundError):
        return dict(json.loads(importlib.metadata.distribution("swarm-train").read_text("direct_url.json") or "{}"))
    return {}
