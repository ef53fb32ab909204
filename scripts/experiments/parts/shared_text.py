"""A large shared text in the WAN lab: how soon a friend trains, how long all of it takes, and the memory of each peer.

    starter   shares the text, and leaves as soon as the friend has all of it
    friend    joins through the starter
    faulty    joins too, and alters every chunk that it sends
    third     joins through the friend after the starter has left

The text is words drawn by Zipf's law, which compress to about half. Times count from the start of a peer's
process.
"""

from __future__ import annotations

import argparse
import json
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from benches import options as common
from benches.commands import peak_bytes
from benches.labpeer import DidNotFinish, Peer
from benches.table import markdown
from wanlab.lab import Lab
from wanlab.topology import load

from swarm.units import format_bytes, parse_bytes

MODEL = {"model_type": "gptj", "vocab_size": 257, "n_embd": 64, "n_layer": 2, "n_head": 2, "rotary_dim": 8}
WORDS, DOCUMENT_WORDS, BLOCK_DOCUMENTS = 30_000, 300, 1_000
QUICK_BYTES = 20_000_000
WAIT_S, POLL_S = 1800.0, 0.1
FAULTY_PEER = """
import runpy, zlib
from swarm.data.shared.chunk_store import ChunkStore
from swarm.participant.participant import Participant
ChunkStore.compressed = lambda self, chunk: zlib.compress(b"x" * chunk.size)
Participant.start_training = lambda self: None
runpy.run_module("swarm.peer", run_name="__main__")
"""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--size", type=parse_bytes, default=10**9, help="of the text (1GB)")
    parser.add_argument("--topology", default="home-100", metavar="NAME", help="of the WAN lab, four hosts (home-100)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for the text and the starter's home, to reuse")
    parser.add_argument("--starter-only", action="store_true", help="only prepare the text, as for a later --keep")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    size = QUICK_BYTES if options.quick else options.size
    with common.workspace() as folder, common.lab(load(options.topology)) as lab:
        kept = (options.keep or folder).absolute() / str(size)
        peers = Peers(lab, folder)
        try:
            rows = story(peers, kept, size=size, is_starter_only=options.starter_only)
        finally:
            peers.end()
    return {"text_bytes": size, "topology": options.topology, "rows": rows}


def story(peers: Peers, kept: Path, *, size: int, is_starter_only: bool) -> list[dict[str, Any]]:
    run, name = write_run(kept, size), "starter again" if (kept / "starter").exists() else "starter"
    starter = peers.start(kept / "starter", "--new-swarm", "--run", str(run))
    peers.wait(lambda: first_step(starter) is not None, "the starter's first step")
    if is_starter_only:
        return [figures(name, starter, kept / "starter")]
    through_starter = ["--initial-peers", *starter.last("ready", "maddrs")]
    friend = peers.start(peers.folder / "friend", *through_starter)
    peers.wait(lambda: first_step(friend) is not None, "the friend's first step")
    faulty = peers.start(peers.folder / "faulty", *through_starter, program=("-c", FAULTY_PEER))
    peers.wait(lambda: faulty.is_ready() and has_all(friend) is not None, "all text at the friend")
    rows = [figures(name, starter, kept / "starter"), figures("friend", friend, peers.folder / "friend")]
    peers.stop(starter)
    third = peers.start(peers.folder / "third", "--initial-peers", *friend.last("ready", "maddrs"))
    peers.wait(lambda: has_all(third) is not None and first_step(third) is not None, "all text at the third peer")
    return [*rows, figures("third", third, peers.folder / "third")]


class Peers:
    """Each peer runs on the next host of the lab."""

    def __init__(self, lab: Lab, folder: Path) -> None:
        self.folder, self._lab, self._started = folder, lab, list[Peer]()

    def start(self, home: Path, *arguments: str, program: tuple[str, str] = ("-m", "swarm.peer")) -> Peer:
        number = len(self._started)
        host = self._lab.hosts[number]
        argv = [
            sys.executable,
            *program,
            "--ui",
            "json",
            "--home",
            str(home),
            "--threads",
            "1",
            "--device",
            "cpu",
            "--listen",
            f"/ip4/{self._lab.ip(host)}/tcp/4001",
            *arguments,
        ]
        self._started.append(Peer.start(self._lab, number, host, argv, errors=self.folder / f"{host}.err"))
        return self._started[-1]

    def wait(self, condition: Callable[[], bool], what: str) -> None:
        """Raises DidNotFinish."""
        deadline = time.monotonic() + WAIT_S
        while not condition():
            for peer in self._started:
                if not peer.may_end and not peer.is_running():
                    raise DidNotFinish(f"the peer on {peer.host} ended by itself", why=peer.how_it_ended())
            if time.monotonic() > deadline:
                raise DidNotFinish(f"waited {WAIT_S:.0f} s in vain for {what}")
            time.sleep(POLL_S)
        print(f"  {time.monotonic() - self._started[0].began:4.0f} s  {what}", flush=True)

    def stop(self, peer: Peer) -> None:
        peer.may_end = True
        peer.process.send_signal(signal.SIGTERM)
        self.wait(lambda: not peer.is_running(), f"the end of the peer on {peer.host}")

    def end(self) -> None:
        for peer in self._started:
            self._lab.crash(peer.host)
            peer.wait()


def write_run(folder: Path, size: int) -> Path:
    text, run = folder / "text.jsonl", folder / "run.yaml"
    if not run.exists():
        folder.mkdir(parents=True, exist_ok=True)
        write_text(text, size)
        run.write_text(
            json.dumps(
                {
                    "name": "shared",
                    "model": {"config": MODEL},
                    "fragments": 2,
                    "format": 3,
                    "share_text": True,
                    "data": {"files": [str(text)]},
                    "train": {"total_tokens": 10**12},
                }
            )
        )
    return run


def write_text(file: Path, size: int) -> None:
    rng = np.random.default_rng(0)
    letters = np.array(list("etaoinshrdlucmfwyp"))
    lengths = 2 + np.log(np.arange(1, WORDS + 1)).astype(int) * 2 // 3  # frequent words are short
    words = np.array(["".join(rng.choice(letters, length)) for length in lengths], dtype=object)
    with file.open("w") as out:
        while out.tell() < size:
            ranks = (WORDS ** rng.random((BLOCK_DOCUMENTS, DOCUMENT_WORDS))).astype(int) - 1
            out.writelines(f'{{"text": "{" ".join(document)}"}}\n' for document in words[ranks].tolist())


def first_step(peer: Peer) -> tuple[float, dict[str, Any]] | None:
    return next((line for line in peer.of("progress") if line[1]["tokens"]), None)


def has_all(peer: Peer) -> float | None:
    """When the peer reported that it has all of the text."""
    return next((at for at, event in peer.of("check") if event["text"].endswith("all of it is here")), None)


def figures(name: str, peer: Peer, home: Path) -> dict[str, Any]:
    """Figures of a running peer. Its chunks are verified against the run's digest once more."""
    from swarm.data.shared.chunk_store import ChunkStore

    folder = home / "runs" / peer.last("ready", "run_id")
    store = ChunkStore.open(folder / "shared-text", json.loads((folder / "run.json").read_bytes())["text_digest"])
    step, complete_at = first_step(peer), has_all(peer)
    assert store is not None and step is not None
    is_checked = complete_at is not None
    return {
        "peer": name,
        "first_step_s": step[0] - peer.began,
        "all_text_s": complete_at and complete_at - peer.began,
        "chunks": len(store.manifest.chunks),
        "disk_bytes": store.disk_bytes,
        "right_chunks": sum(bool(store.compressed(chunk)) for chunk in store.manifest.chunks) if is_checked else None,
        "first_step_bytes": step[1]["memory_bytes"],
        "peak_bytes": peak_bytes(peer.process.pid),
        "refused_peers": sum("refused text" in event["text"] for _, event in peer.of("warning")),
    }


def table(result: dict[str, Any]) -> str:
    header = [
        "peer",
        "first step",
        "all text",
        "right chunks",
        "on disk",
        "memory at the first step",
        "peak memory",
        "peers refused",
    ]
    rows = [
        [
            row["peer"],
            f"{row['first_step_s']:.0f} s",
            f"{row['all_text_s']:.0f} s" if row["all_text_s"] else "",
            "" if row["right_chunks"] is None else f"{row['right_chunks']} of {row['chunks']}",
            *(format_bytes(row[key]) for key in ("disk_bytes", "first_step_bytes", "peak_bytes")),
            row["refused_peers"],
        ]
        for row in result["rows"]
    ]
    return f"{format_bytes(result['text_bytes'])} of text, {result['topology']}\n\n{markdown(header, rows)}"
