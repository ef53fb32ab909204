"""Reads the battery state, temperatures and other programs' GPU use. A missing sensor is not an error."""

import contextlib
import os
import shutil
import subprocess

import psutil

BUSY_PERCENT = 20
"""The utilization from which a program counts as busy. A desktop stays below it"""
WSL_FOLDER = "/usr/lib/wsl/lib"
"""Where WSL2 has nvidia-smi; it is on the PATH of a shell, but not of a service"""
PROCESSOR_SENSORS = ("coretemp", "k10temp", "zenpower", "cpu_thermal", "acpitz", "amdgpu")


def is_on_battery() -> bool:
    with contextlib.suppress(OSError):
        battery = psutil.sensors_battery()
        return battery is not None and battery.power_plugged is False
    return False


def hottest_celsius() -> float | None:
    """The highest temperature of all CPUs and GPUs; None without a sensor."""
    found = [float(line) for line in query_gpus("temperature.gpu") if line.isdigit()]
    with contextlib.suppress(OSError, AttributeError):  # psutil has no temperatures on macOS
        sensors = psutil.sensors_temperatures()
        found += [sensor.current for name in PROCESSOR_SENSORS for sensor in sensors.get(name, [])]
    return max(found, default=None)


def other_gpu_user(device: str) -> str:
    """The name of another program that keeps the GPU `device` busy; empty if there is none."""
    if device.partition(":")[0] in ("cpu", "mps", "xpu"):
        return ""
    index = int(device.partition(":")[2] or 0)
    visible = os.environ.get("CUDA_VISIBLE_DEVICES", "").split(",")  # nvidia-smi ignores it
    lines = _nvidia_smi("pmon", "--count", "1", "--id", "".join(visible[index : index + 1]).strip() or str(index))
    columns = lines[0].lstrip("#").split() if lines else []
    for line in lines[1:]:
        row = dict(zip(columns, line.split(), strict=False))
        if row.get("sm", "").isdigit() and int(row["sm"]) >= BUSY_PERCENT and row.get("pid") != str(os.getpid()):
            return row.get("command", "another program")
    return ""


def is_wsl() -> bool:
    """Whether this is WSL2, where nvidia-smi lists no processes."""
    return os.path.isdir(WSL_FOLDER)


def is_behind_wsl_nat() -> bool:
    """Whether this is WSL2 in its default networking mode, in which other computers cannot connect to it."""
    if not is_wsl():
        return False
    try:
        command = [shutil.which("wslinfo") or "/bin/wslinfo", "--networking-mode"]
        return subprocess.run(command, capture_output=True, text=True, timeout=5, check=True).stdout.strip() == "nat"
    except OSError, subprocess.SubprocessError:  # versions without wslinfo have no other mode
        return True


def query_gpus(fields: str) -> list[str]:
    """Query these nvidia-smi fields. Returns one CSV line per NVIDIA GPU."""
    return _nvidia_smi(f"--query-gpu={fields}", "--format=csv,noheader")


def _nvidia_smi(*arguments: str) -> list[str]:
    program = shutil.which("nvidia-smi") or f"{WSL_FOLDER}/nvidia-smi"
    try:
        done = subprocess.run([program, *arguments], capture_output=True, text=True, timeout=10, check=True)
    except OSError, subprocess.SubprocessError:
        return []
    return done.stdout.strip().splitlines()
