"""Prevents idle sleep of a computer that is plugged in. Its screen still locks, and closing the lid suspends it."""

import contextlib
import logging
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator

from wakepy import keep

from swarm.host.hardware.sensors import is_on_battery, is_wsl

POWER_POLL_S = 30.0
POWERSHELL = "/mnt/c/Windows/System32/WindowsPowerShell/v1.0/powershell.exe"
"""A service needs the full path, since its PATH lacks Windows' folders"""
WINDOWS_SCRIPT = (
    "Add-Type -Namespace Swarm -Name Power -MemberDefinition ('[DllImport({0}kernel32.dll{0})] "
    "public static extern int SetThreadExecutionState(int flags);' -f [char]34); "
    "[Swarm.Power]::SetThreadExecutionState(0x80000001); [Console]::In.ReadLine()"
)
"""Holds ES_CONTINUOUS | ES_SYSTEM_REQUIRED until stdin has a line or is closed. It avoids double quotes, which Windows'
command line may strip"""

log = logging.getLogger(__name__)


@contextlib.contextmanager
def stay_awake() -> Iterator[None]:
    """Prevent idle sleep within the block. Works on macOS, on Linux desktops and under WSL2, and does nothing
    elsewhere."""
    done = threading.Event()
    thread = threading.Thread(target=_inhibit_sleep, args=(done,), name="stay awake", daemon=True)
    thread.start()
    try:
        yield
    finally:
        done.set()
        thread.join(1.0)  # the desktop may not answer


def _inhibit_sleep(done: threading.Event) -> None:
    try:
        while not done.is_set():
            on_battery = is_on_battery()
            with contextlib.nullcontext() if on_battery else _inhibitor():
                while not done.wait(POWER_POLL_S) and is_on_battery() == on_battery:
                    pass
    except Exception:  # each desktop fails in its own way, and none is a reason to stop training
        log.info("idle sleep cannot be prevented", exc_info=True)


@contextlib.contextmanager
def _inhibitor() -> Iterator[None]:
    if not is_wsl() or os.environ.get("WAKEPY_FORCE_FAILURE", "0") not in ("", "0"):
        with keep.running(on_fail="pass"):
            yield
        return
    # wakepy does not reach Windows from WSL (https://github.com/wakepy/wakepy/issues/36)
    command = [shutil.which("powershell.exe") or POWERSHELL, "-NoProfile", "-Command", WINDOWS_SCRIPT]
    process = subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, start_new_session=True
    )
    try:
        yield
    finally:
        process.communicate(b"\n")
