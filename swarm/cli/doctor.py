"""swarm doctor: describe this machine in one block that you can paste into a bug report.

It prints no addresses, keys or files. Clock offset and reachability come from other peers, so they need a running peer.
"""

import argparse
import contextlib
import importlib.metadata
import platform
import shutil
import socket
import textwrap
from collections.abc import Iterator, Sequence
from pathlib import Path

from swarm.errors import SwarmError, one_line
from swarm.home.control_socket import ask_peer
from swarm.home.home import Home
from swarm.host.hardware import container, sensors
from swarm.host.program import CommandParser, guarded
from swarm.network.wire.interfaces import usable_addresses
from swarm.units import format_bytes
from swarm.version import VERSION
lazy from swarm.train.checks.precision_verdict import stored_verdicts

PACKAGES = ("torch", "transformers", "hivemind", "datasets", "bitsandbytes")
SHOWN_VERDICTS = 3
REACH_WORDS = {
    "public": "others can connect",
    "punched": "behind a router; others connect after an introduction",
    "outbound": "others cannot connect, which is fine for training",
}


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    home = options.home.expanduser().absolute()
    for findings in (_machine(home), _network(home), _precision(home), _device(benchmark=options.benchmark)):
        for name, text in findings:
            print(textwrap.fill(text, 80, initial_indent=f"{name:<11}", subsequent_indent=" " * 11), flush=True)
    return 0


def _machine(home: Path) -> Iterator[tuple[str, str]]:
    yield "swarm", f"{VERSION}, Python {platform.python_version()}, {platform.platform()}"
    yield "packages", ", ".join(f"{name} {_version(name)}" for name in PACKAGES)
    disk = shutil.disk_usage(next(p for p in (home, *home.parents) if p.exists()))
    yield "memory", f"{format_bytes(container.available_bytes())} free of {format_bytes(container.total_bytes())}"
    yield "disk", f"{format_bytes(disk.free)} free of {format_bytes(disk.total)}"
    celsius = sensors.hottest_celsius()
    power = "on battery" if sensors.is_on_battery() else "plugged in"
    yield (
        "processor",
        f"{container.usable_cores()} threads, {power}, {f'{celsius:.0f} C' if celsius else 'no heat sensor'}",
    )
    yield "GPU", "; ".join(sensors.query_gpus("name,memory.total,driver_version")) or "nvidia-smi finds none"


def _network(home: Path) -> Iterator[tuple[str, str]]:
    for version in (4, 6):
        kinds = {"public" if ip.is_global else "local" for ip in usable_addresses() if ip.version == version}
        yield f"IPv{version}", f"{' and '.join(sorted(kinds)) or 'no'} address"
    port = Home.open(home, exclusive=False).listen_port if home.is_dir() else None
    try:
        status = ask_peer(home, "status")
    except SwarmError:
        status = {"activity": {"state": "not running"}}
    others = (status.get("progress") or {}).get("peers", 1) - 1
    skew_s = status.get("clock_skew_s")
    yield "peer", status["activity"]["state"] + (f", with {others} more" if others else "")
    yield "port", "none remembered" if port is None else f"{port}, {'free' if _is_free(port) else 'in use'}"
    unknown = "unknown: no other peer is connected"
    yield "reachable", REACH_WORDS.get(status.get("reach", ""), unknown)
    yield "clock", unknown if skew_s is None else f"{abs(skew_s):.1f} s from the other peers' (3 s are allowed)"


def _precision(home: Path) -> Iterator[tuple[str, str]]:
    for verdict in stored_verdicts(home)[:SHOWN_VERDICTS]:
        yield "precision", f"{verdict.subject}: {verdict}"


def _device(*, benchmark: bool) -> Iterator[tuple[str, str]]:
    try:
        from swarm.host.hardware.device import choose_device  # last, because torch takes seconds

        device, reason = choose_device("auto", 0)
        yield "device", f"{device}: {reason}"
        if benchmark:
            from swarm.evaluation.device_benchmark import benchmark_device

            yield from benchmark_device(device)
    except Exception as error:  # a broken installation is what this command is for
        yield "device", f"torch does not work: {one_line(error)}"


def _version(package: str) -> str:
    with contextlib.suppress(importlib.metadata.PackageNotFoundError):
        return importlib.metadata.version(package)
    return "not installed"


def _is_free(port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_server(("", port)):
        return True
    return False


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("doctor", __doc__)
    parser.add_home()
    parser.add_argument(
        "--benchmark",
        action="store_true",
        help="also check a training step against the CPU, and time it beside a plain transformers loop (a minute)",
    )
    return parser
