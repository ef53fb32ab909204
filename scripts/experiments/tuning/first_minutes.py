"""Times a new user's first steps in an 80x24 terminal: install, start, join, finish, export.

A commit is cloned into a temporary folder, and all output is recorded for `asciinema play`.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import signal
import subprocess
import tempfile
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from benches import table as tables

from swarm.errors import SwarmError
from swarm.host.environment import CHECKOUT

COLUMNS, LINES, LIMIT_S = 80, 24, 900.0
LOSS = r"loss \d\.\d+  "


class Terminal:
    """One command in a terminal of its own."""

    def __init__(self, command: str, folder: Path) -> None:
        self._began, self.frames = time.monotonic(), [(0.0, f"\x1b[2J\x1b[H$ {command}\r\n")]
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "SWARM_"))}
        environ |= {"TERM": "xterm", "COLUMNS": str(COLUMNS), "LINES": str(LINES), "SWARM_HOME": "home"}
        environ["SWARM_MDNS"] = "off"
        environ["PATH"] = f"{folder}/.venv/bin:{environ['PATH']}"
        master, slave = os.openpty()
        self.process = subprocess.Popen(command.split(), cwd=folder, env=environ, stdout=slave, stderr=slave)
        os.close(slave)
        self._reader = threading.Thread(target=self._read, args=(master,), daemon=True)
        self._reader.start()

    def wait_for(self, pattern: str) -> tuple[float, str]:
        """(seconds since the command was given, the text that matches)"""
        while self._reader.is_alive() and time.monotonic() - self._began < LIMIT_S:
            for seconds, text in self.frames[1:]:
                if match := re.search(pattern, text):
                    return seconds, match[0]
            time.sleep(0.1)
        raise self._failure()

    def wait(self) -> float:
        """Seconds from now to its end."""
        began = time.monotonic()
        if self.process.wait(LIMIT_S):
            raise self._failure()
        return time.monotonic() - began

    def _failure(self) -> SwarmError:
        return SwarmError(f"{self.process.args!r} has failed", why="".join(text for _, text in self.frames[-20:]))

    def _read(self, master: int) -> None:
        with contextlib.suppress(OSError), open(master, encoding="utf-8", newline="") as screen:
            for line in screen:
                self.frames.append((time.monotonic() - self._began, line))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--commits", nargs="+", default=["HEAD"], help="to try, one after the other (HEAD)")


def measure(options: argparse.Namespace) -> dict[str, dict[str, float]]:
    found = {}
    for commit in options.commits:
        with tempfile.TemporaryDirectory(prefix="swarm-") as name:
            subprocess.run(["git", "clone", "-q", str(CHECKOUT), name], check=True)
            subprocess.run(["git", "-C", name, "checkout", "-q", commit], check=True)
            found[commit] = play(Path(name), options.out.with_suffix(f".{Path(commit).name}.cast"))
    return found


def play(folder: Path, recording: Path) -> dict[str, float]:
    terminals: list[Terminal] = []

    def give(command: str) -> Terminal:
        terminals.append(Terminal(command, folder))
        return terminals[-1]

    try:
        seconds = {"install": give("scripts/setup light").wait()}
        first = give("python -m swarm.peer --new-swarm --threads 1 --listen /ip4/127.0.0.1/tcp/0")
        seconds |= {"first words": first.wait_for("[a-z]{4}")[0], "start, to the first loss": first.wait_for(LOSS)[0]}
        _, maddr = first.wait_for(r"/ip4/\S+/p2p/\w+")
        second = give(f"python -m swarm.peer --home friend --threads 1 --initial-peers {maddr}")
        seconds["join, to the first loss"] = second.wait_for(LOSS)[0]
        time.sleep(10)
        for peer in (second, first):
            peer.process.send_signal(signal.SIGINT)
            seconds.setdefault("finish", peer.wait())
        seconds["export"] = give("python scripts/export.py my-model --home home").wait()
    finally:
        for terminal in terminals:
            terminal.process.kill()
    lines: list[Any] = [{"version": 2, "width": COLUMNS, "height": LINES}]
    offset = 0.0
    for terminal in terminals:
        lines += [[round(offset + at, 2), "o", text] for at, text in terminal.frames]
        offset += terminal.frames[-1][0] + 2
    recording.write_text("".join(json.dumps(line) + "\n" for line in lines))
    return seconds


def table(result: Mapping[str, Mapping[str, float]]) -> str:
    rows = [[step, *(f"{one[step]:.1f}" for one in result.values())] for step in next(iter(result.values()))]
    return tables.markdown(["seconds", *result], rows)
