"""`python -m benches.club.serving FOLDER`: the memory of a peer outside its hours, while a friend downloads its model.

The owner starts a run whose state has about a gigabyte, and rests. A stranger tries to join with the address alone,
and then an invited friend does. The resident memory of the owner's process and its children is read 20 times a second.
"""

import argparse
import contextlib
import json
import shlex
import time
from pathlib import Path
from typing import Any

import psutil
import yaml

from benches.club.days import OPTIONS, clock_time, free_address, swarm_command
from swarm.cli.support.local_swarm import LocalPeer, LocalSwarm
from swarm.home.control_socket import ask_peer
from swarm.home.run_store import RunStore
from swarm.host.hardware.disk_use import folder_bytes

WAIT_S = 600.0
POLL_S = 0.05
LLAMA = {"model_type": "llama", "hidden_size": 1024, "intermediate_size": 4096, "num_attention_heads": 8}


def write_run(folder: Path, layers: int) -> Path:
    text = folder / "text.txt"
    text.write_text("".join(f"This is line {number} of a text that nobody trains on.\n" for number in range(20_000)))
    run = {
        "name": "large",
        "format": 10,
        "model": {"config": LLAMA | {"num_hidden_layers": layers, "vocab_size": 257, "eos_token_id": 256}},
        "data": {"files": [str(text)]},
        "train": {"sequence_length": 16, "batch_sequences": 1, "total_tokens": 1_000_000},
        "access": {"join": "invite"},
        "share_text": True,
    }
    file = folder / "run.yaml"
    file.write_text(yaml.safe_dump(run))
    return file


def stored_bytes(peer: LocalPeer) -> int:
    return folder_bytes(file for store in RunStore.all_in(peer.home) for file in store.objects.rglob("*"))


def measure(folder: Path, layers: int) -> dict[str, Any]:
    checks: list[str] = []
    with LocalSwarm(folder, on_event=lambda peer, event: checks.append(event.get("text", ""))) as swarm:
        listen = ["--listen", free_address(), *OPTIONS]
        starter = swarm.start_peer("--new-swarm", "--run", str(write_run(folder, layers)), *listen)
        swarm.wait_for(lambda: "ready" in starter.newest, timeout_s=WAIT_S, what="the owner")
        swarm.finish()
        hours = f"{clock_time(time.time() + 6 * 3600)}-{clock_time(time.time() + 7 * 3600)}"
        owner = swarm.start_peer("--hours", hours, *listen, number=0)
        swarm.wait_for(lambda: owner.last("check", "name") == "handover", timeout_s=WAIT_S, what="the owner's rest")

        stranger = swarm.start_peer("--initial-peers", *starter.last("ready", "maddrs"), *OPTIONS, number=1)
        stranger.process.wait(WAIT_S)
        swarm.peers.remove(stranger)

        line = shlex.split(swarm_command("invite", "ada", "--home", owner.home))
        friend = swarm.start_peer(*line[line.index("--initial-peers") :], *OPTIONS, number=2)
        process = psutil.Process(owner.process.pid)
        peak_bytes = 0
        deadline = time.monotonic() + WAIT_S
        while not any(text.startswith("got the model") for text in checks) and time.monotonic() < deadline:
            swarm.pump(timeout_s=POLL_S)
            with contextlib.suppress(psutil.Error):
                family = [process, *process.children(recursive=True)]
                peak_bytes = max(peak_bytes, sum(one.memory_info().rss for one in family))
        return {
            "served_mb": round(stored_bytes(friend) / 1e6),
            "peak_mb": round(peak_bytes / 1e6),
            "processes": len(family),
            "has_torch": any("torch" in mapped.path for one in family for mapped in one.memory_maps()),
            "owner": ask_peer(owner.home, "status")["headline"],
            "stranger": {
                "exit_code": stranger.process.returncode,
                "stored_bytes": stored_bytes(stranger),
                "error": "".join(stranger.stderr).strip(),
            },
        }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="a new folder for the homes")
    parser.add_argument("--layers", type=int, default=8, help="each has 17M parameters")
    options = parser.parse_args()
    options.folder.mkdir(parents=True)
    print(json.dumps(measure(options.folder.resolve(), options.layers)))


if __name__ == "__main__":
    main()
