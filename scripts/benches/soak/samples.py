"""What `bench.py soak` measures of running peers and of their home folders."""

from __future__ import annotations

import contextlib
import json
import time
from pathlib import Path
from typing import Any

import psutil

from benches.labpeer import Peer
from benches.labrun import LabSwarm
from benches.soak.story import home_of
from benches.usage import pids_on
from swarm.train.storage import checkpoint, state_file

STATE_FOLDERS = {"checkpoints", "best", "left-histories", "paused"}


class Sampler:
    def __init__(self, swarm: LabSwarm, began: float) -> None:
        self._swarm, self._began = swarm, began
        self._cpu_s: dict[int, float] = {}
        self._sampled_at = began

    def sample(self) -> dict[str, Any]:
        before, self._cpu_s, now = self._cpu_s, {}, time.monotonic()
        peers = [self._of_peer(peer) for peer in self._swarm.peers.values()]
        used_s = sum(total - before.get(pid, total) for pid, total in self._cpu_s.items())
        seconds, self._sampled_at = now - self._sampled_at, now
        return {"cores": round(used_s / max(seconds, 1.0), 3), "peers": peers}

    def _of_peer(self, peer: Peer) -> dict[str, Any]:
        memory, home = 0, home_of(self._swarm, peer.number)
        for pid in pids_on(self._swarm.lab, peer.host):  # with p2pd and the watchdog
            with contextlib.suppress(psutil.Error):
                process = psutil.Process(pid)
                memory += process.memory_info().rss
                self._cpu_s[pid] = sum(process.cpu_times()[:2])
        ready_at = max((at for at, _ in peer.of("ready")), default=self._began)
        return {
            "number": peer.number,
            "ready_at_s": round(ready_at - self._began, 1),
            "memory": memory,
            "is_training": peer.is_running() and peer.last("activity", "state") == "training",
            "versions": peer.last("progress", "versions", []),
            "loss": peer.last("progress", "loss", None),
            "disk": _disk_bytes(home),
            "checkpoints": len(list(home.glob("runs/*/checkpoints/[0-9]*"))),
            "left_histories": len(list(home.glob("runs/*/left-histories/*"))),
        }


def _disk_bytes(home: Path) -> dict[str, int]:
    sizes = {"logs": 0, "checkpoints": 0, "other": 0}
    with contextlib.suppress(FileNotFoundError):  # a checkpoint is deleted meanwhile; medians ignore such a sample
        for file in filter(Path.is_file, home.rglob("*")):
            is_log = file.name.startswith(("peer.log", "events.jsonl"))
            is_state = not STATE_FOLDERS.isdisjoint(file.relative_to(home).parts)
            sizes["logs" if is_log else "checkpoints" if is_state else "other"] += file.stat().st_size
    return sizes


def have_common_commits(swarm: LabSwarm, *, since: float, num_fragments: int) -> bool:
    """Whether, of each fragment, all peers have applied one and the same commit after `since`."""
    applied = [
        {(event["fragment"], event["digest"]) for at, event in peer.of("round") if at > since}
        for peer in swarm.peers.values()
    ]
    return len({fragment for fragment, _ in set.intersection(*applied)}) == num_fragments


def final_state(home: Path) -> dict[str, Any]:
    """The tips and amendments of the newest checkpoint. Reading it verifies the digests against the weights."""
    [folder] = home.glob("runs/*")
    newest, states = checkpoint.all_checkpoints(folder / "checkpoints")[-1], []
    for file in sorted(newest.glob("fragment-*.safetensors")):
        fragment, tip = state_file.read_tip(file)
        with file.open("rb") as opened:
            tensors = json.loads(opened.read(int.from_bytes(opened.read(8), "little")))
        num_buffers = sum(name.startswith("buffer-") for name in tensors)
        numel = tensors["weights"]["shape"][0]
        states.append(state_file.read_state(file, fragment=fragment, tip=tip, numel=numel, num_buffers=num_buffers))
    return {
        "heads": [[state.version, state.digest] for state in states],
        "amendments": [[text for _, _, text in state.control.described_amendments()] for state in states],
    }
