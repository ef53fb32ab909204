"""Real peers train 124M parameters at 20 Mbit/s, while a third one joins, sleeps and returns. Needs 21 GB of memory.

    cd scripts; python -m benches.scale.late_joiner TEXT FOLDER

A round is due after every step of 32 tokens, so that the uplinks set the pace on CPUs as they do on GPUs.
One of the two donors restarts during the download.
"""

import argparse
import contextlib
import hashlib
import json
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

MODEL = {
    "model_type": "llama",
    "hidden_size": 768,
    "intermediate_size": 2048,
    "num_hidden_layers": 12,
    "num_attention_heads": 12,
    "num_key_value_heads": 4,
    "vocab_size": 32_000,
    "max_position_embeddings": 32,
}
SETTINGS = ("tokenizer=bytes", "total_tokens=10000000", "tokens_per_round=32", "optimizer=adamw", "batch_sequences=1")
LIMITS = ("--max-upload=20mbit", "--max-memory=7GB", "--threads=1")
LOCAL = ("--listen=/ip4/127.0.0.1/tcp/0", "--mdns=off", "--relay=off", "--page=off", "--ui=json")
SLEEP_S = 300
TIMEOUT_S = 1200


class Peer:
    def __init__(self, home: Path, stack: contextlib.ExitStack, *command: str) -> None:
        self.home = home
        output = stack.enter_context(home.with_suffix(".jsonl").open("w"))
        arguments = [sys.executable, "-m", *command, f"--home={home}", *LIMITS, *LOCAL]
        self.process = stack.enter_context(subprocess.Popen(arguments, stdout=output))
        stack.callback(self.process.kill)

    def events(self, kind: str) -> list[dict[str, Any]]:
        *lines, _ = self.home.with_suffix(".jsonl").read_text(encoding="utf-8").split("\n")
        return [event for event in map(json.loads, lines) if event["event"] == kind]

    def exported_digest(self) -> str:
        folder = self.home.with_suffix(".export")
        _command("export", str(folder), f"--home={self.home}", "--newest")
        digest = hashlib.sha256()
        for file in sorted(folder.glob("*.safetensors")):
            digest.update(file.read_bytes())
        return digest.hexdigest()


def _command(*arguments: str) -> str:
    return subprocess.check_output([sys.executable, "-m", "swarm", *arguments], text=True)


def _wait(what: str, condition: Callable[[], object], peers: list[Peer]) -> None:
    began = time.monotonic()
    while not condition():
        if time.monotonic() - began > TIMEOUT_S or any(peer.process.poll() is not None for peer in peers):
            sys.exit(f"failed: {what}. See the events in {peers[0].home.parent}")
        time.sleep(2)
    print(f"{what}: {time.monotonic() - began:.0f} s", flush=True)


def _wait_for_work_of_all(what: str, peers: list[Peer]) -> None:
    owner = peers[0]
    earlier = len(owner.events("round"))

    def is_in_all_fragments() -> bool:
        counted = {one["fragment"] for one in owner.events("round")[earlier:] if one["contributors"] == len(peers)}
        return any(counted == set(one["fragments"]) for one in owner.events("progress")[-1:])

    _wait(what, is_in_all_fragments, peers)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", help="a folder of text files")
    parser.add_argument("folder", type=Path, help="a new folder for the peers' homes and events")
    options = parser.parse_args()
    model = options.folder / "model"
    model.mkdir(parents=True)
    (model / "config.json").write_text(json.dumps(MODEL), encoding="utf-8")
    start = ["swarm", "start", str(model), options.text, "--from-scratch", "--open", "--share-text"]
    with contextlib.ExitStack() as stack:
        owner = Peer(options.folder / "owner", stack, *start, *(f"--set={setting}" for setting in SETTINGS))
        _wait("the owner is ready", lambda: owner.events("ready"), [owner])
        address = f"--initial-peers={owner.events('ready')[0]['maddrs'][0]}"
        peers = [owner, Peer(options.folder / "friend", stack, "swarm.peer", address)]
        _wait_for_work_of_all("the first friend contributes", peers)
        _wait_for_work_of_all("a second round of each fragment", peers)
        newcomer = Peer(options.folder / "newcomer", stack, "swarm.peer", address)
        peers.append(newcomer)
        _wait("it downloads", lambda: any("to go" in one["text"] for one in newcomer.events("activity")), peers)
        peers[1].process.send_signal(signal.SIGINT)
        peers[1].process.wait(TIMEOUT_S)
        peers[1] = Peer(options.folder / "friend", stack, "swarm.peer", address)
        print(f"a donor restarts {'after' if newcomer.events('ready') else 'during'} the download", flush=True)
        _wait_for_work_of_all("the newcomer's work is in every fragment", peers)
        newcomer.process.send_signal(signal.SIGSTOP)
        time.sleep(SLEEP_S)
        newcomer.process.send_signal(signal.SIGCONT)
        _wait_for_work_of_all("after its sleep, it is in every fragment again", peers)
        print(_command("monitor", "--once", address), flush=True)
        for peer in peers:
            peer.process.send_signal(signal.SIGINT)
        print("exit codes:", [peer.process.wait(TIMEOUT_S) for peer in peers])
        print("versions:", owner.events("progress")[-1]["versions"])
    if owner.exported_digest() != newcomer.exported_digest():
        sys.exit("failed: the owner and the newcomer export different weights")
    print("the owner and the newcomer export the same weights")


if __name__ == "__main__":
    main()
