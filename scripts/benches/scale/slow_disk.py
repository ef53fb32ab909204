"""A friend trains all weights of SmolLM2-135M with its state in files, on a disk on which a checkpoint takes minutes.

    cd scripts; python -m benches.scale.slow_disk TEXT FOLDER

`swarm export`, Ctrl+C and the owner's `swarm remove` must each give the trained model. All run in terminals of 80x24,
and the longest time for which each screen stands still is printed. It needs Linux.
"""

import argparse
import contextlib
import fcntl
import itertools
import json
import os
import pty
import re
import shlex
import signal
import socket
import struct
import subprocess
import sys
import termios
import threading
import time
from pathlib import Path

from benches.scale.transfers import ROOT, wait
from swarm.home.control_socket import ask_peer

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
STATE_BYTES = 652e6
RUN = ("--full", "--share-text", "--sequence-length=128", "--epochs=20", "--set=max_round_s=30")
PEER = ("--listen=/ip4/127.0.0.1/tcp/0", "--mdns=off", "--relay=off", "--page=off", "--threads=1", "--no-validation")
SLOW_DISK = """
import os, time
def fsync(descriptor, real=os.fsync):
    if "fragment-" in os.readlink(f"/proc/self/fd/{{descriptor}}"):
        time.sleep(os.fstat(descriptor).st_size * {seconds_per_byte})
    real(descriptor)
os.fsync = fsync
from swarm.host.hardware import write_budget
write_budget.LONE_VALUES_PER_S = 1e7  # or a lone peer would commit only every few minutes
"""


class Terminal:
    """One command, and the times at which its screen has changed."""

    def __init__(self, stack: contextlib.ExitStack, home: Path, *arguments: str, path: Path = ROOT) -> None:
        screen, device = pty.openpty()
        fcntl.ioctl(device, termios.TIOCSWINSZ, struct.pack("HHHH", 24, 80, 0, 0))
        env = os.environ | {"PYTHONPATH": f"{path}{os.pathsep}{ROOT}", "TERM": "xterm", "SWARM_HOME": str(home)}
        command = [sys.executable, "-m", "swarm", *arguments]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=device, stderr=device, env=env)
        stack.callback(self.process.kill)
        os.close(device)
        self._name = arguments[0]
        self._log = home.with_name(f"{home.name}-{self._name}.log")
        self._changes = [time.monotonic()]
        threading.Thread(target=self._read, args=(screen,), daemon=True).start()

    def finish(self) -> None:
        code = self.process.wait()
        times = [*self._changes, time.monotonic()]
        still_s = max(later - earlier for earlier, later in itertools.pairwise(times))
        print(f"swarm {self._name}: exit code {code} after {times[-1] - times[0]:.0f} s, still for {still_s:.0f} s")

    def _read(self, screen: int) -> None:
        shown = ""
        with contextlib.suppress(OSError), self._log.open("a", encoding="utf-8") as log:
            while output := os.read(screen, 2**16):
                text = re.sub(r"\x1b\[[\d;?]*\w", "", output.decode(errors="replace"))
                if text != shown:
                    self._changes.append(time.monotonic())
                    print(f"[{self._changes[-1] - self._changes[0]:.0f} s]", text, file=log, flush=True)
                shown = text
                time.sleep(0.1)  # so that a frame is read at once


def committed_tokens(home: Path) -> int:
    with contextlib.suppress(Exception):
        return int(ask_peer(home, "status")["progress"]["swarm_tokens"])
    return 0


def saved_tokens(home: Path) -> int:
    manifest = json.loads(max(home.glob("runs/*/checkpoints/0*/manifest.json")).read_bytes())
    return min(entry["tokens"] for entry in manifest["fragments"])


def train_on(home: Path, tokens: int) -> int:
    wait(lambda: committed_tokens(home) > tokens, "a round")
    return committed_tokens(home)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", help="a text file")
    parser.add_argument("folder", type=Path, help="a new folder for the homes and the screens")
    parser.add_argument("--checkpoint-s", type=float, default=180)
    options = parser.parse_args()
    folder = options.folder.resolve()
    folder.mkdir(parents=True)
    slow_disk = SLOW_DISK.format(seconds_per_byte=options.checkpoint_s / STATE_BYTES)
    (folder / "sitecustomize.py").write_text(slow_disk, encoding="utf-8")
    owner = folder / "owner"
    ada = folder / "ada"
    with socket.create_server(("127.0.0.1", 0)) as probe:  # the owner must find her again after her restart
        limits = "--max-memory=2.6GB", f"--listen=/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}", *PEER[1:]
    with contextlib.ExitStack() as stack:
        starter = Terminal(stack, owner, "start", MODEL, options.text, *RUN, *PEER)
        wait(lambda: committed_tokens(owner) or list(owner.glob("runs/*/checkpoints/0*")), "the owner")
        line = subprocess.check_output([sys.executable, "-m", "swarm", "invite", "ada", f"--home={owner}"], text=True)
        words = shlex.split(line)
        joining = "peer", *words[words.index("--initial-peers") :], "--name=ada", *limits
        friend = Terminal(stack, ada, *joining, path=folder)
        train_on(ada, 0)
        starter.process.send_signal(signal.SIGINT)
        starter.process.wait()

        tokens = train_on(ada, saved_tokens(owner))
        Terminal(stack, ada, "export", str(folder / "model")).finish()
        card = (folder / "model" / "README.md").read_text(encoding="utf-8")
        print(f"  committed before: {tokens:,}; exported: {re.findall('([0-9,]+) tokens', card)[0]}", flush=True)

        tokens = train_on(ada, saved_tokens(ada))
        friend.process.send_signal(signal.SIGINT)
        friend.finish()
        print(f"  committed before Ctrl+C: {tokens:,}; saved: {saved_tokens(ada):,}", flush=True)

        Terminal(stack, ada, "peer", *limits, path=folder)
        tokens = train_on(ada, saved_tokens(ada))
        Terminal(stack, owner, "remove", "ada").finish()
        print(f"  committed before: {tokens:,}; at the owner: {saved_tokens(owner):,}")


if __name__ == "__main__":
    main()
