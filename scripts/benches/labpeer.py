"""Starts one process of a swarm in the lab, and records its events with their time of receipt."""

import contextlib
import ctypes
import json
import os
import signal
import subprocess
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from wanlab.lab import Lab

from swarm.errors import SwarmError

ROOT = Path(__file__).resolve().parents[2]
PYTHONPATH = os.pathsep.join([str(ROOT), str(ROOT / "scripts")])
"""Environment of a process that imports `swarm` and `benches` from this checkout"""
END_S = 10.0
QUOTED_CHARS = 600
PR_SET_PDEATHSIG = 1

Line = tuple[float, dict[str, Any]]
"""(monotonic seconds of receipt, the JSON line)"""


class DidNotFinish(SwarmError):
    """A system failed to complete the benchmark."""


@dataclass
class Peer:
    """One process; a peer that is started again is another one with the same number."""

    number: int
    host: str
    process: subprocess.Popen[str]
    errors: Path
    began: float
    lines: list[Line] = field(default_factory=list)
    may_end: bool = False
    """Whether it was asked to end, or killed"""
    _reader: threading.Thread | None = None

    @classmethod
    def start(cls, lab: Lab, number: int, host: str, argv: list[str], *, errors: Path) -> Peer:
        """`errors`: file for its stderr."""
        began = time.monotonic()
        with errors.open("w") as stderr:
            process = popen(lab, host, argv, stdout=subprocess.PIPE, stderr=stderr, text=True)
        peer = cls(number, host, process, errors, began)
        peer._reader = threading.Thread(target=peer._read, daemon=True)
        peer._reader.start()
        return peer

    def wait(self) -> None:
        """Wait until the process has ended and all of its output is read."""
        self.process.wait(END_S)
        if self._reader is not None:
            self._reader.join(END_S)

    def of(self, kind: str) -> list[Line]:
        return [line for line in list(self.lines) if line[1].get("event") == kind]

    def last(self, kind: str, key: str, default: Any = 0) -> Any:
        for _, event in reversed(list(self.lines)):
            if event.get("event") == kind:
                return event.get(key, default)
        return default

    def points(self, key: str) -> list[tuple[float, float]]:
        """The reported values of `tokens` or `swarm_tokens` over time."""
        return [(at, event[key]) for at, event in self.of("progress")]

    def is_ready(self) -> bool:
        return bool(self.of("ready"))

    def is_running(self) -> bool:
        return self.process.poll() is None

    def complaint(self) -> str:
        """The end of its stderr."""
        with contextlib.suppress(OSError):
            text = " / ".join(self.errors.read_text(errors="replace").split("\n")[-12:]).strip(" /")
            return text[-QUOTED_CHARS:]
        return ""

    def how_it_ended(self) -> str:
        reason = self.last("left", "reason", "")
        return "; ".join(filter(None, [f"code {self.process.returncode}", reason, self.complaint()]))

    def where(self) -> str:
        """How far it has come."""
        if not self.lines:
            return self.complaint() or "has said nothing"
        if not self.is_ready():
            return f"last said {json.dumps(self.lines[-1][1])[:200]}"
        return f"{self.last('progress', 'tokens')} tokens trained, {self.last('progress', 'swarm_tokens')} committed"

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            now = time.monotonic()
            with contextlib.suppress(ValueError):
                event = json.loads(line)
                if isinstance(event, dict):
                    self.lines.append((now, event))


def popen(lab: Lab, host: str, argv: list[str], **streams: Any) -> subprocess.Popen[Any]:
    """Start a process on a host of the lab. Call it from the main thread, with which the process ends.

    It gets its own process group but no session. Linux divides CPU time by session first (sched(7), autogroup), so a
    round would compete with the other peers' training. Within one session, the niceness of training prevents that.
    """
    return subprocess.Popen(
        lab.command(host, argv),
        cwd=ROOT,
        preexec_fn=on_its_own,
        env={**os.environ, **lab.environment(host), "PYTHONPATH": PYTHONPATH},
        **streams,
    )


def on_its_own() -> None:
    """Ctrl+C reaches only the benchmark. If that is killed, its peers finish as after Ctrl+C (Linux)."""
    os.setpgid(0, 0)
    with contextlib.suppress(OSError, AttributeError):
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGTERM)
