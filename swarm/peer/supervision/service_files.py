"""A peer as a service of its user: the file that systemd or launchd reads, and the commands that start and stop it."""

import contextlib
import hashlib
import os
import plistlib
import re
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from swarm.errors import SwarmError, one_line
from swarm.host.files import atomic_write
from swarm.host.hardware.sensors import is_wsl
from swarm.host.libraries.installation import hf_command
from swarm.host.own_process import OwnProcess
from swarm.host.program import FINAL_EXIT_CODES, LAUNCHD_VARIABLE

SERVICE_START_S, SERVICE_RESTART_S = 240, 30
LAUNCHD_STOP_S = 7 * 86_400
"""In effect no limit: a stop takes as long as it advances, and the peer ends one that stands still"""
PASSED_VARIABLES = ("HF_HOME", "HF_HUB_CACHE", "HF_TOKEN_PATH", "HF_ENDPOINT", "XDG_CACHE_HOME", "CUDA_VISIBLE_DEVICES")
"""A service does not inherit the shell's environment. HF_TOKEN is left out, since a service file is no place for it"""
NETWORK_VARIABLES = ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY", "NO_PROXY", "SSL_CERT_FILE", "SSL_CERT_DIR")
"""These variables count in lower case too"""


@dataclass(frozen=True)
class Service:
    file: Path
    render: Callable[[OwnProcess, Path], bytes]
    start: list[list[str]]
    stop: list[str]

    def install(self, process: OwnProcess, folder: Path) -> None:
        """Run `process` in `folder` from now on. Raises SwarmError. After a failed write, an earlier service stays;
        after a failed start, no file is left."""
        for word in (*process["args"], str(folder), *process["env"].values()):
            if re.search(r"[\x00-\x1f\x7f\ud800-\udfff]", word):  # a line break would begin another setting
                raise SwarmError(
                    "the service cannot be installed",
                    why=f"{word!r} has a character that a service file cannot hold",
                    do="rename it, or install the service from another folder",
                )
        replaces = self.file.exists()
        try:
            self.file.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(self.file, self.render(process, folder))  # private: it can hold an invitation and a password
            if replaces:
                self._stop()
            for step in self.start:
                _call(step, timeout_s=SERVICE_START_S)
        except (OSError, subprocess.SubprocessError) as error:
            self.remove()
            raise SwarmError(
                "the service cannot be installed",
                why=str(getattr(error, "stderr", "") or one_line(error)).strip(),
                do="without a service manager, as in a container: nohup swarm peer --restart &",
            ) from None

    def remove(self) -> bool:
        """Stop and delete the service. Returns whether it existed."""
        if not self.file.exists():
            return False
        self._stop()
        self.file.unlink()
        return True

    def _stop(self) -> None:
        with contextlib.suppress(OSError, subprocess.SubprocessError):  # it may never have run
            _call(self.stop, timeout_s=None)


def service_of(home: Path, platform: str) -> Service:
    """The service of this home folder."""
    name = "swarm" if home == Path.home() / ".swarm" else f"swarm-{hashlib.sha256(bytes(home)).hexdigest()[:8]}"
    if platform == "darwin":
        file = Path.home() / "Library/LaunchAgents" / f"{name}.plist"
        domain = f"gui/{os.getuid()}"
        return Service(
            file,
            lambda process, folder: _launch_agent(name, process, folder),
            [["launchctl", "bootstrap", domain, str(file)]],
            ["launchctl", "bootout", domain, str(file)],
        )
    file = Path(os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config") / "systemd/user" / f"{name}.service"
    systemctl = ["systemctl", "--user"]
    return Service(
        file,
        _systemd_unit,
        [[*systemctl, "daemon-reload"], [*systemctl, "enable", "--now", file.name]],
        [*systemctl, "disable", "--now", file.name],
    )


def service_notes(platform: str) -> list[str]:
    """What the user should know after installing a service on this system."""
    if platform == "darwin":
        notes = [
            "Since macOS 15, a launch agent may be unable to reach your local network. If this peer finds nobody "
            "there, allow Python under Privacy & Security > Local Network, or run swarm peer in a terminal."
        ]
    elif is_wsl():
        notes = ["A service does not keep WSL running: leave a WSL terminal open."]
    else:
        notes = ["To let it run while you are logged out: loginctl enable-linger"]
    if os.environ.get("HF_TOKEN"):
        notes.append(
            f"The service does not get HF_TOKEN. For a gated or private model, run `{hf_command()} auth login`."
        )
    return notes


def passed_variables() -> dict[str, str]:
    """The part of this environment that a service gets."""
    return {
        name: value
        for name, value in os.environ.items()
        if name in PASSED_VARIABLES or name.upper() in NETWORK_VARIABLES
    }


def _systemd_unit(process: OwnProcess, folder: Path) -> bytes:
    escapes = str.maketrans({"\\": "\\\\", '"': '\\"', "%": "%%", "$": "$$"})
    words = " ".join(f'"{word.translate(escapes)}"' for word in process["args"])
    literal = {**escapes, ord("$"): "$"}  # systemd expands no variables in Environment=
    variables = "".join(f'Environment="{name}={value.translate(literal)}"\n' for name, value in process["env"].items())
    # systemd continues a line that ends with a backslash, and strips spaces at its end
    directory = str(folder).replace("%", "%%") + ("/" if str(folder).endswith(("\\", " ")) else "")
    return f"""\
[Unit]
Description=swarm: trains a language model together with others

[Service]
ExecStart={words}
WorkingDirectory=-{directory}
{variables}StandardOutput=null
StandardError=journal
Restart=on-failure
RestartSec={SERVICE_RESTART_S}
RestartPreventExitStatus={" ".join(map(str, FINAL_EXIT_CODES))}
# Only the peer gets the signal: it needs its network process to hand over its work.
KillMode=mixed
# Saving a large model takes long. The peer itself ends a stop that stands still.
TimeoutStopSec=infinity

[Install]
WantedBy=default.target
""".encode()


def _launch_agent(label: str, process: OwnProcess, folder: Path) -> bytes:
    return plistlib.dumps(
        {
            "Label": label,
            "ProgramArguments": process["args"],
            "WorkingDirectory": str(folder),
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": SERVICE_RESTART_S,
            "ExitTimeOut": LAUNCHD_STOP_S,
            "ProcessType": "Interactive",  # launchd throttles the processor and the disk of all other types
            "EnvironmentVariables": {**process["env"], LAUNCHD_VARIABLE: "1"},
        }
    )


def _call(command: list[str], *, timeout_s: float | None) -> None:
    subprocess.run(command, capture_output=True, text=True, timeout=timeout_s, check=True)
