"""Helpers for benchmarks that start other processes."""

import re
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarm.cli.support.local_swarm import LocalPeer, agree
from swarm.errors import ConfigError

ROOT = Path(__file__).parents[2]


def outcome(peers: Sequence[LocalPeer], *, seconds: float) -> dict[str, Any]:
    """A swarm's figures after all peers have left."""
    tokens = max(peer.last("progress", "swarm_tokens") for peer in peers)
    return {
        "tokens": tokens,
        "seconds": round(seconds, 1),
        "tokens_per_s": round(tokens / seconds),
        "trained": [peer.last("progress", "tokens") for peer in peers],
        "bytes_sent": [peer.last("progress", "bytes_sent") for peer in peers],
        "rounds": max((version for peer in peers for version, _ in peer.tips.values()), default=0),
        "digests_agree": agree(list(peers)),
        "left": [peer.last("left", "reason", None) for peer in peers],
        "warnings": [f"peer {peer.number}: {text}" for peer in peers for text in peer.warnings],
    }


def say(text: str) -> None:
    print(f"  {text}", flush=True)


def unpacked(commit: str, folder: Path) -> Path:
    packed = subprocess.run(["git", "archive", commit, "--", ":!tests", ":!docs"], cwd=ROOT, capture_output=True)
    if packed.returncode:
        raise ConfigError(f"there is no commit {commit}", why=packed.stderr.decode().strip())
    subprocess.run(["tar", "-x"], input=packed.stdout, cwd=folder, check=True)
    return folder


def peak_bytes(pid: int) -> int:
    """A process's peak resident memory; 0 if it has ended."""
    try:
        text = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0
    found = re.search(r"^VmHWM:\s+(\d+) kB$", text, re.MULTILINE)
    return int(found[1]) * 1024 if found else 0
