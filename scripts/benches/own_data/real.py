"""Peers with different texts as real processes on loopback, from `swarm start` to the owner's export."""

from __future__ import annotations

import json
import math
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benches.commands import ROOT
from benches.labpeer import DidNotFinish
from benches.own_data.simulated import Person
from benches.public_tasks import Task
from transformers import AutoModelForCausalLM

POLL_S, STALL_S, LAST_ROUND_S = 0.5, 600.0, 65.0
"""The last is a little more than the time after which pending work is committed"""


class RealSwarm:
    """The first person is the owner. Steps are paced to `tokens_per_s` times each person's speed."""

    def __init__(
        self, model: str, people: Sequence[Person], folder: Path, *, share_text: bool, seed: int, tokens_per_s: float
    ) -> None:
        self._people, self._folder, self._tokens_per_s = people, folder, tokens_per_s
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._began = time.monotonic()
        for number, person in enumerate(people):
            Task(person.rows, []).write(self._rows(number))
        sharing = "--share-text" if share_text else "--no-share-text"
        self._start(0, "start", model, str(self._rows(0)), sharing, "--seed", str(seed))

    def run_until(self, progress: float) -> None:
        """With 1, until the owner's peer has ended."""
        reached, moved_at = 0.0, time.monotonic()
        while self._processes[0].poll() is None and (progress >= 1 or reached < progress):
            time.sleep(POLL_S)
            now = sum(one["swarm_tokens"] / one["total_tokens"] for one in self._events(0, "progress")[-1:])
            reached, moved_at = now, moved_at if now == reached else time.monotonic()
            if time.monotonic() - moved_at > STALL_S or any(one.poll() for one in self._processes.values()):
                raise DidNotFinish("a peer has failed, or the run has stalled", why=f"see {self._folder}")
            for number, person in enumerate(self._people):
                if number not in self._processes and person.joins_at <= reached and self._events(0, "ready"):
                    line = shlex.split(self._type("invite", f"friend{number}"))
                    self._start(number, *line[line.index("join") :], "--data", str(self._rows(number)))

    def leave(self, number: int) -> None:
        self._processes[number].send_signal(signal.SIGINT)
        self._processes[number].wait(STALL_S)

    def wait(self) -> None:
        time.sleep(LAST_ROUND_S)

    def resume(self, number: int) -> None:
        self._start(number, "peer")

    def stop(self) -> None:
        self._type("run", "stop")
        self.run_until(1)

    def model(self, number: int = 0) -> Any:
        self._type("export", str(folder := self._folder / f"export-{number}"), number=number)
        return AutoModelForCausalLM.from_pretrained(folder).float()

    def figures(self) -> dict[str, Any]:
        return {
            "seconds": time.monotonic() - self._began,
            "tokens": self._total("tokens"),
            "bytes": self._total("bytes_sent"),
            "warnings": sorted({one["text"] for number in self._processes for one in self._events(number, "warning")}),
        }

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
            process.wait()

    def _total(self, key: str) -> int:
        """The sum of a counter over all processes. It begins again at each restart."""
        total = 0
        for number in self._processes:
            counts = [one[key] for one in self._events(number, "progress")]
            total += sum(count for count, following in zip(counts, [*counts[1:], 0], strict=False) if following < count)
        return total

    def _rows(self, number: int) -> Path:
        return self._folder / f"rows-{number}.jsonl"

    def _events(self, number: int, kind: str) -> list[dict[str, Any]]:
        lines = (self._folder / f"{number}.log").read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if line.startswith(f'{{"event": "{kind}"')]

    def _start(self, number: int, *words: str) -> None:
        speed = self._tokens_per_s * self._people[number].speed
        program = ["benches.tuning.paced_peer", str(speed)] if speed < math.inf else ["swarm"]
        argv = [sys.executable, "-m", *program, *words, "--home", str(self._folder / str(number)), "--ui", "json"]
        argv += ["--threads", "1", "--listen", "/ip4/127.0.0.1/tcp/0"]
        with (self._folder / f"{number}.log").open("a") as log:
            self._processes[number] = subprocess.Popen(argv, stdout=log, stderr=log, cwd=ROOT / "scripts")

    def _type(self, *words: str, number: int = 0) -> str:
        argv = [sys.executable, "-m", "swarm", *words, "--home", str(self._folder / str(number))]
        done = subprocess.run(argv, capture_output=True, text=True)
        if done.returncode:
            raise DidNotFinish(f"swarm {words[0]} failed", why=done.stderr.strip())
        return done.stdout
