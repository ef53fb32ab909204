"""Runs real Windows peers under wine, next to Linux peers. Each case raises an error if a step fails.

    WINE_DIR=/some/folder scripts/wine/isolated .venv/bin/python scripts/wine/runs.py FOLDER [CASE...]

In `join`, `owner` and `stage`, the Windows peer is killed and resumes, and both peers must export the same weights.
FOLDER must be new and below /tmp. It keeps the home folders, and the output of each command.
"""

import contextlib
import itertools
import json
import os
import pty
import re
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from safetensors.numpy import load_file

ROOT = Path(__file__).resolve().parents[2]
WINDOWS_PYTHON = str(ROOT / "scripts/wine/python")
LOCAL = ["--listen", "/ip4/127.0.0.1/tcp/0", "--mdns", "off", "--relay", "off", "--threads", "1"]
START = ["start", "../model", "../rows.jsonl", "--share-text", "--epochs", "1000", "--set", "fragments=2", *LOCAL]
START += ["--set", "averaging.tokens_per_round=4000", "--set", "averaging.max_round_s=5"]
STEP_S = float(os.environ.get("STEP_S", 300))
ROUNDS = 4
WRITE_INPUTS = """
import json, pathlib
from everyday.tiny_task import tiny_task, write_tiny_model
write_tiny_model(pathlib.Path("model"))
with open("rows.jsonl", "w") as file:
    for prompt, answer in tiny_task().train:
        print(json.dumps({"prompt": prompt, "completion": " " + answer}), file=file)
"""
API_PROGRAM = """
import swarm
options = {"home": "windows", "listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": "off", "relay": "off", "threads": 1}
with swarm.start("../model", "../rows.jsonl", lora=True, epochs=1000, progress=False, **options) as peer:
    assert not peer.wait(3)
"""


class Computer:
    """One person's computer, with its home folder in the folder of a case."""

    def __init__(self, folder: Path, name: str, python: str) -> None:
        self.folder = folder
        self.name = name
        self.home = folder / name
        self.peer: subprocess.Popen[bytes] | None = None
        self._python = python
        self._environment = os.environ | {"PYTHONPATH": str(ROOT), "SWARM_HOME": name, "HF_HUB_OFFLINE": "1"}
        self._numbers = itertools.count(1)
        self._processes: list[subprocess.Popen[bytes]] = []

    def python(self, *arguments: str, code: int = 0) -> str:
        """Run Python to its end, and return what it has printed."""
        process, log = self._start(arguments)
        found = process.wait(STEP_S)
        assert found == code, f"exit code {found}; see {log}"
        return log.read_text(errors="replace")

    def swarm(self, *arguments: str, code: int = 0) -> str:
        return self.python("-m", "swarm", *arguments, code=code)

    def start_peer(self, *arguments: str, module: str = "swarm") -> None:
        self.peer, _ = self._start(("-m", module, *arguments))

    def start_peer_on_terminal(self, *arguments: str) -> int:
        """Returns the descriptor of the terminal, for typing."""
        terminal, inner = pty.openpty()
        command = ["setsid", "--ctty", "env", "--default-signal=INT", self._python, "-m", "swarm", *arguments]
        self.peer = subprocess.Popen(
            command, stdin=inner, stdout=inner, stderr=inner, cwd=self.folder, env=self._environment
        )
        self._processes.append(self.peer)
        os.close(inner)
        threading.Thread(target=_record, args=(terminal, self.folder / f"{self.name}-screen.log"), daemon=True).start()
        return terminal

    def invite(self, *options: str) -> str:
        found = re.search(r"swarm join (\S{60,})", self.swarm("invite", "ada", "--short", "--relay", "off", *options))
        assert found is not None
        return found[1]

    def events(self, kind: str) -> list[dict[str, Any]]:
        lines = [line for file in self.home.glob("runs/*/events.jsonl") for line in file.read_bytes().split(b"\n")[:-1]]
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def wait_for(self, kind: str, count: int = 1, *, contributors: int = 0) -> None:
        """Wait for this many further events."""

        def found() -> int:
            return sum(event.get("contributors", 0) >= contributors for event in self.events(kind))

        wanted = found() + count
        deadline = time.monotonic() + STEP_S
        while found() < wanted:
            assert self.peer is not None and self.peer.poll() is None, f"the peer of {self.name} has ended"
            assert time.monotonic() < deadline, f"the peer of {self.name} has no {kind}"
            time.sleep(1)

    def wait_for_end(self, code: int = 0) -> None:
        assert self.peer is not None
        found = self.peer.wait(STEP_S)
        assert found == code, f"the peer of {self.name} has exit code {found}"

    def ask(self, expression: str) -> str:
        """Evaluate an expression on this computer, with `pid` for its peer's process."""
        imports = "import os, pathlib, psutil; from swarm.home.control_socket import ask_peer"
        return self.python(
            "-c", f"{imports}; pid = ask_peer(pathlib.Path({self.name!r}), 'status')['pid']; {expression}"
        )

    def export(self) -> dict[str, bytes]:
        self.swarm("export", f"{self.name}-model")
        files = (self.folder / f"{self.name}-model").glob("*.safetensors")
        return {name: tensor.tobytes() for file in files for name, tensor in load_file(file).items()}

    def close(self) -> None:
        """A Windows peer finishes when the process that waits for it is gone."""
        for process in self._processes:
            process.kill()
            process.wait()

    def _start(self, arguments: tuple[str, ...]) -> tuple[subprocess.Popen[bytes], Path]:
        log = self.folder / f"{self.name}-{next(self._numbers)}.log"
        print(f"  {time.strftime('%T')} {log.name}: {' '.join(arguments)[:70]!r}", flush=True)
        with log.open("wb") as output:
            process = subprocess.Popen(
                [self._python, *arguments],
                stdin=subprocess.PIPE,  # wine takes /dev/null for a terminal
                stdout=output,
                stderr=output,
                cwd=self.folder,
                env=self._environment,
            )
        assert process.stdin is not None
        process.stdin.close()
        self._processes.append(process)
        return process, log


def _record(terminal: int, log: Path) -> None:
    with contextlib.suppress(OSError), log.open("ab", buffering=0) as file:
        while output := os.read(terminal, 65536):
            file.write(output)


def kill_resume_and_compare(windows: Computer, linux: Computer, owner: Computer, *resume: str) -> str:
    is_stage = "--fragments" in resume
    contributors = 1 if is_stage else 2
    windows.wait_for("round", ROUNDS, contributors=contributors)
    windows.ask("os.kill(pid, 9)")
    windows.wait_for_end(9)
    windows.start_peer(*resume, *LOCAL, module="swarm.peer")
    windows.wait_for("round", ROUNDS, contributors=contributors)
    owner.swarm("run", "stop")
    windows.wait_for_end()
    linux.wait_for_end()
    weights = windows.export()
    assert weights and weights == linux.export(), "the exports differ"
    ours, theirs = ({(one["fragment"], one["version"]): one for one in it.events("round")} for it in (windows, linux))
    common = ours.keys() & theirs.keys()
    equal = sum(ours[key]["digest"] == theirs[key]["digest"] for key in common)
    return (
        f"{len(weights)} equal tensors; {len(ours)} rounds, and equal digests in {equal} of {len(common)} common ones"
    )


def join(windows: Computer, linux: Computer) -> str:
    """Joins the run of a Linux peer."""
    linux.start_peer(*START)
    linux.wait_for("progress")
    windows.start_peer("join", linux.invite(), *LOCAL)
    return kill_resume_and_compare(windows, linux, linux)


def owner(windows: Computer, linux: Computer) -> str:
    """Starts a run."""
    windows.start_peer(*START)
    windows.wait_for("progress")
    linux.start_peer("join", windows.invite(), *LOCAL)
    return kill_resume_and_compare(windows, linux, windows)


def stage(windows: Computer, linux: Computer) -> str:
    """Holds the second of two stages."""
    linux.start_peer(*START, "--fragments", "0:1")
    linux.wait_for("ready")
    windows.start_peer("join", linux.invite(), "--fragments", "1:2", *LOCAL)
    return kill_resume_and_compare(windows, linux, linux, "--fragments", "1:2")


def commands(windows: Computer, linux: Computer) -> str:
    """Controls a peer, ends it in both ways, and chats with its model."""
    terminal = windows.start_peer_on_terminal(*START)
    windows.wait_for("progress", 2)
    assert '"state": "training"' in windows.swarm("status", "--json")
    assert "another peer runs there (process" in windows.swarm("start", code=1)
    windows.swarm("monitor", "--once", "--min-peers", "1")
    memory = "print(psutil.Process(pid).memory_info().rss // 10**6)"
    training_mb = int(windows.ask(memory))
    windows.swarm("pause")
    assert "paused" in windows.swarm("status").lower()
    paused_mb = int(windows.ask(memory))
    windows.swarm("resume")
    windows.wait_for("progress", 2)
    os.write(terminal, b"\x03")
    windows.wait_for_end()
    assert windows.events("left")[-1]["reason"] != windows.events("left")[0]["reason"]
    windows.start_peer("start", *LOCAL)
    windows.wait_for("progress", 2)
    windows.swarm("stop")
    windows.wait_for_end()
    windows.swarm("export", "export")
    assert windows.swarm("chat", "export", "--prompt", "ba de gi").strip()
    assert "wsl --install" in windows.swarm("service", "install", code=2)
    return f"{training_mb} MB while training, {paused_mb} MB during the pause"


def group(windows: Computer, linux: Computer) -> str:
    """Follows a group, whose peers are child processes."""
    linux.start_peer(*START)
    linux.wait_for("progress")
    windows.start_peer("join", linux.invite("--group"), "--follow", *LOCAL)
    windows.wait_for("round", contributors=2)
    windows.swarm("stop")
    windows.wait_for_end()
    return f"left: {windows.events('left')[-1]['reason']}"


def api(windows: Computer, linux: Computer) -> str:
    """Starts and finishes a peer from Python."""
    windows.python("-c", API_PROGRAM)
    return f"left: {windows.events('left')[-1]['reason']}"


@contextlib.contextmanager
def computers(folder: Path) -> Iterator[list[Computer]]:
    folder.mkdir()
    found = [Computer(folder, "windows", WINDOWS_PYTHON), Computer(folder, "linux", sys.executable)]
    try:
        yield found
    finally:
        for computer in found:
            computer.close()


CASES: dict[str, Callable[..., str]] = {case.__name__: case for case in (join, owner, stage, commands, group, api)}


def main(folder: Path, names: list[str]) -> int:
    folder.mkdir(parents=True)
    environment = os.environ | {"PYTHONPATH": f"{ROOT}:{ROOT / 'scripts'}"}
    subprocess.run([sys.executable, "-c", WRITE_INPUTS], cwd=folder, env=environment, check=True, capture_output=True)
    failures = 0
    # Keeps wine's server running between the commands.
    with subprocess.Popen([WINDOWS_PYTHON, "-c", "import sys; sys.stdin.read()"], stdin=subprocess.PIPE, cwd=folder):
        for name in names:
            try:
                with computers(folder / name) as both:
                    print(f"{name}: passed, {CASES[name](*both)}", flush=True)
            except AssertionError, subprocess.TimeoutExpired:
                print(f"{name}: FAILED\n{traceback.format_exc()}", flush=True)
                failures += 1
    return int(failures > 0)


if __name__ == "__main__":
    if len(sys.argv) < 2 or not set(sys.argv[2:]) <= CASES.keys() or Path(sys.argv[1]).exists():
        sys.exit(f"{__doc__}The cases are {', '.join(CASES)}.")
    sys.exit(main(Path(sys.argv[1]).absolute(), sys.argv[2:] or list(CASES)))
