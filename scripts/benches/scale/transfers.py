"""Moves over 200 MB between real processes in each way, over a link that breaks after every tenth of it.

    cd scripts; python -m benches.scale.transfers FOLDER [KIND ...]

The receiver is killed once, and then the sender. All connections pass through this process, which counts their bytes.
"""

import argparse
import base64
import contextlib
import json
import os
import random
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

from swarm.home.control_socket import ask_peer
from swarm.home.run_store import RunStore
from swarm.store.garbage import checkpoint_bytes

ROOT = Path(__file__).resolve().parents[3]
MODEL = {
    "model_type": "llama",
    "hidden_size": 768,
    "intermediate_size": 2048,
    "num_hidden_layers": 9,
    "num_attention_heads": 12,
    "vocab_size": 300,
    "max_position_embeddings": 32,
}
TINY_MODEL = MODEL | {"hidden_size": 48, "intermediate_size": 64}
LOCAL = ("--mdns=off", "--relay=off", "--page=off", "--ui=json", "--threads=1")
BREAKS = 10
KILLS = (4, 7)
"""The breaks at which the receiver and the sender are killed"""
TIMEOUT_S = 240


class Line:
    """Forwards connections on loopback."""

    def __init__(self) -> None:
        self.num_bytes = 0
        self.num_breaks = 0
        self.is_open = True
        self._break_bytes = 0
        self._sockets: list[socket.socket] = []
        self._lock = threading.Lock()

    def options(self) -> list[str]:
        """For a new peer that can only be reached through this line."""
        with socket.create_server(("127.0.0.1", 0)) as probe:
            port = probe.getsockname()[1]
        server = socket.create_server(("127.0.0.1", 0))
        threading.Thread(target=self._accept, args=(server, port), daemon=True).start()
        return [f"--listen=/ip4/127.0.0.1/tcp/{port}", f"--announce=/ip4/127.0.0.1/tcp/{server.getsockname()[1]}"]

    def begin(self, break_bytes: int) -> None:
        """Count from 0, and break at each multiple of `break_bytes` unless that is 0."""
        self.num_bytes = 0
        self.num_breaks = 0
        self._break_bytes = break_bytes

    def _accept(self, server: socket.socket, port: int) -> None:
        while True:
            caller, _ = server.accept()
            try:
                called = socket.create_connection(("127.0.0.1", port if self.is_open else 0))
            except OSError:
                caller.close()
                continue
            self._sockets += [caller, called]
            for ends in (caller, called), (called, caller):
                ends[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=self._forward, args=ends, daemon=True).start()

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(2**16):
                target.sendall(data)
                self._count(len(data))
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)

    def _count(self, num_bytes: int) -> None:
        with self._lock:
            self.num_bytes += num_bytes
            if not self._break_bytes or self.num_bytes < (self.num_breaks + 1) * self._break_bytes:
                return
            self.num_breaks += 1
            self.is_open = self.num_breaks not in KILLS
            while self._sockets:
                with contextlib.suppress(OSError):
                    self._sockets.pop().shutdown(socket.SHUT_RDWR)


class Side:
    """One person, who has a home folder and runs one command at a time."""

    def __init__(self, bench: Bench, name: str) -> None:
        self.home = bench.folder / name
        self._options = [*bench.line.options(), *LOCAL, f"--name={name}"]
        self._env = os.environ | {"PYTHONPATH": str(ROOT), "SWARM_HOME": str(self.home)}
        self._stack = bench.stack
        self._output = self.home.with_suffix(".jsonl")
        self._command: list[str] = []
        self.process: subprocess.Popen[bytes]

    def start(self, *command: object) -> None:
        """Without a command, the last one is repeated."""
        self._command = [*map(str, command)] or self._command
        with self._output.open("w") as output, self.home.with_suffix(".log").open("a") as errors:
            arguments = [sys.executable, "-m", "swarm", *self._command]
            self.process = subprocess.Popen(
                arguments, stdout=output, stderr=errors, env=self._env, cwd=self.home.parent
            )
        self._stack.callback(self.process.kill)

    def start_peer(self, *options: object) -> None:
        validation = [] if "--role=rendezvous" in options else ["--no-validation", "--no-compile"]
        self.start("peer", *options, *self._options, *validation)

    def events(self, kind: str) -> list[dict[str, Any]]:
        *lines, _ = self._output.read_text(encoding="utf-8").split("\n")
        return [event for event in map(json.loads, lines) if event.get("event") == kind]

    def wait_for(self, kind: str) -> dict[str, Any]:
        wait(lambda: self.events(kind) or self.process.poll() is not None, f"{kind} at {self.home}")
        return self.events(kind)[-1]

    def end(self, number: int = signal.SIGTERM) -> None:
        self.process.send_signal(number)
        self.process.wait(TIMEOUT_S)

    def invitation(self) -> list[str]:
        command = [sys.executable, "-m", "swarm", "invite"]
        done = subprocess.run(command, capture_output=True, check=True, text=True, env=self._env, cwd=self.home.parent)
        words = shlex.split(done.stdout)
        return words[words.index("--initial-peers") :]

    def digests(self) -> list[str]:
        """Of the newest checkpoint."""
        manifest = json.loads(max(self.home.glob("runs/*/checkpoints/0*/manifest.json")).read_bytes())
        return [entry["digest"] for entry in manifest["fragments"]]

    def state_bytes(self) -> int:
        newest = max(self.home.glob("runs/*/checkpoints/0*"))
        return checkpoint_bytes(RunStore(newest.parents[1]), newest)

    def has_ended(self) -> bool:
        return self.process.poll() is not None


class Bench:
    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        folder.mkdir(parents=True)
        self.folder = folder
        self.stack = stack
        self.line = Line()
        self.sender = Side(self, "sender")
        self.receiver = Side(self, "receiver")
        self.num_bytes = 0
        self.measured = 0, 0
        """The bytes that the line has carried, and its breaks"""

    def new_run(self, **changes: object) -> list[str]:
        """Its only rounds are those of a peer that leaves."""
        run = {
            "name": "transfer",
            "format": 10,  # keys that are left out get no defaults of a long run
            "model": {"config": MODEL},
            "fragments": 9,
            "data": {"stdlib": True},
            "access": {"join": "invite"},
            "train": {"sequence_length": 32, "batch_sequences": 1, "total_tokens": 10**8},
            "averaging": {"tokens_per_round": 10**7, "max_round_s": 3600, "warm_steps": 0, "outer_momentum": 0},
        }
        (self.folder / "run.yaml").write_text(json.dumps(run | changes), encoding="utf-8")
        return ["--new-swarm", f"--run={self.folder / 'run.yaml'}"]

    def begin(self, num_bytes: int) -> None:
        self.num_bytes = num_bytes
        self.line.begin(num_bytes // BREAKS)

    def interrupt_until(self, is_done: Callable[[], object]) -> None:
        for side in (self.receiver, self.sender):
            wait(lambda: not self.line.is_open, "the next tenths")
            side.end(signal.SIGKILL)
            self.line.is_open = True
            side.start()
        wait(is_done, "the end of the transfer")
        self.measured = self.line.num_bytes, self.line.num_breaks
        self.line.begin(0)


def wait(condition: Callable[[], object], what: str) -> None:
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited in vain for {what}")
        time.sleep(0.05)


def train_and_restart(side: Side, *options: str) -> None:
    side.wait_for("progress")
    side.end()
    side.start_peer(*options)
    side.wait_for("ready")


def catch_up(bench: Bench) -> bool:
    bench.sender.start_peer(*bench.new_run())
    train_and_restart(bench.sender)
    digests = bench.sender.digests()
    bench.begin(bench.sender.state_bytes())
    bench.receiver.start_peer(*bench.sender.invitation())
    bench.interrupt_until(lambda: bench.receiver.events("ready"))
    bench.sender.end(signal.SIGKILL)
    ask_peer(bench.receiver.home, "checkpoint")
    return bench.receiver.digests() == digests


def export(bench: Bench) -> bool:
    bench.sender.start_peer(*bench.new_run(access={"join": "open"}))
    train_and_restart(bench.sender)
    bench.receiver.home.mkdir()
    bench.begin(bench.sender.state_bytes())
    maddrs = bench.sender.wait_for("ready")["maddrs"]
    bench.receiver.start("export", bench.folder / "model", "--json", "--initial-peers", *maddrs)
    bench.interrupt_until(bench.receiver.has_ended)
    return json.loads(bench.receiver.home.with_suffix(".jsonl").read_bytes())["digests"] == bench.sender.digests()


def delivery(bench: Bench) -> bool:
    owner = bench.receiver
    owner.start_peer(*bench.new_run())
    owner.wait_for("ready")
    bench.sender.start_peer(*owner.invitation())
    bench.sender.wait_for("ready")
    owner.end()
    time.sleep(2)
    train_and_restart(bench.sender)
    digests = bench.sender.digests()
    assert digests != owner.digests()
    bench.begin(bench.sender.state_bytes())
    owner.start("remove", "sender")
    bench.interrupt_until(owner.has_ended)
    return owner.digests() == digests


def result(bench: Bench) -> bool:
    """The owner has the first of nine fragments."""
    owner = bench.receiver
    friend = bench.sender
    train = {"sequence_length": 32, "batch_sequences": 1, "total_tokens": 320}
    averaging = {"tokens_per_round": 320, "warm_steps": 0, "outer_momentum": 0, "bits": 1}
    owner.start_peer(*bench.new_run(train=train, averaging=averaging), "--fragments=0:1", "--spare-disk=0")
    owner.wait_for("ready")
    bench.begin(8 * owner.state_bytes())
    friend.start_peer(*owner.invitation(), "--fragments=1:9", "--spare-disk=0")
    bench.interrupt_until(owner.has_ended)
    return owner.digests()[1:] == friend.digests()


def to_mailbox(bench: Bench) -> bool:
    mailbox = _start_mailbox(bench.receiver)
    bench.begin(_model_bytes())
    bench.sender.start_peer(*bench.new_run(), *mailbox)
    bench.interrupt_until(lambda: list(bench.receiver.home.glob("mailbox/*/head")))
    return _collects(Side(bench, "friend"), bench.sender)


def from_mailbox(bench: Bench) -> bool:
    owner = Side(bench, "owner")
    owner.start_peer(*bench.new_run(), *_start_mailbox(bench.sender))
    wait(lambda: list(bench.sender.home.glob("mailbox/*/head")), "the deposit")
    invitation = owner.invitation()
    owner.end(signal.SIGKILL)
    bench.begin(owner.state_bytes())
    bench.receiver.start_peer(*invitation)
    bench.interrupt_until(lambda: bench.receiver.events("ready"))
    return bench.receiver.digests() == owner.digests()


def frozen_base(bench: Bench) -> bool:
    """A peer that is ready has verified the digests of its base."""
    model = LlamaForCausalLM(LlamaConfig(**MODEL | {"num_hidden_layers": 16})).to(torch.bfloat16)
    model.save_pretrained(bench.folder / "base")
    adapted = {"config": MODEL | {"num_hidden_layers": 16}, "lora": {"rank": 1, "base": "bf16"}}
    bench.sender.start_peer(*bench.new_run(model=adapted, fragments=4), f"--base={bench.folder / 'base'}")
    bench.sender.wait_for("ready")
    bench.begin(2 * model.num_parameters())
    bench.receiver.start_peer(*bench.sender.invitation())
    bench.interrupt_until(lambda: bench.receiver.events("ready"))
    return True


def shared_text(bench: Bench) -> bool:
    def chunks(side: Side) -> dict[str, int]:
        return {path.name: path.stat().st_size for path in side.home.glob("runs/*/objects/text-*/*.chunk")}

    rng = random.Random(0)
    with (bench.folder / "text.jsonl").open("w", encoding="ascii") as file:
        for _ in range(7000):
            file.write(json.dumps({"text": base64.b64encode(rng.randbytes(30_000)).decode()}) + "\n")
    data = {"files": ["text.jsonl"]}
    bench.sender.start_peer(*bench.new_run(model={"config": TINY_MODEL}, data=data, share_text=True))
    bench.sender.wait_for("ready")
    bench.begin(sum(chunks(bench.sender).values()))
    bench.receiver.start_peer(*bench.sender.invitation())
    bench.interrupt_until(lambda: chunks(bench.receiver).keys() == chunks(bench.sender).keys())
    return chunks(bench.receiver) == chunks(bench.sender)


def _start_mailbox(side: Side) -> list[str]:
    side.start_peer("--role=rendezvous", "--mailbox=2GB")
    return ["--rendezvous", *side.wait_for("ready")["maddrs"]]


def _collects(friend: Side, owner: Side) -> bool:
    invitation = owner.invitation()
    owner.end(signal.SIGKILL)
    friend.start_peer(*invitation)
    friend.wait_for("ready")
    return friend.digests() == owner.digests()


def _model_bytes() -> int:
    with torch.device("meta"):
        return 4 * LlamaForCausalLM(LlamaConfig(**MODEL)).num_parameters()


KINDS = {
    kind.__name__: kind
    for kind in (catch_up, result, delivery, to_mailbox, from_mailbox, export, frozen_base, shared_text)
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a new folder for the homes")
    parser.add_argument("kinds", nargs="*", metavar="KIND", help=f"{', '.join(KINDS)} (all)")
    options = parser.parse_args()
    all_are_right = True
    for name in options.kinds or KINDS:
        with contextlib.ExitStack() as stack:
            began = time.monotonic()
            bench = Bench(options.folder.resolve() / name, stack)
            is_right = KINDS[name](bench)
        sent_bytes, breaks = bench.measured
        figures = f"{bench.num_bytes / 1e6:.0f} MB, {breaks} breaks, {sent_bytes / bench.num_bytes:.2f} times its size"
        verdict = "right" if is_right else "WRONG"
        print(f"{name}: {figures}, {verdict} digests, {time.monotonic() - began:.0f} s", flush=True)
        all_are_right &= is_right
    return 0 if all_are_right else 1


if __name__ == "__main__":
    sys.exit(main())
