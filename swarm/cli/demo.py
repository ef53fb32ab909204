"""swarm demo: three peers on this machine train a small GPT-J together, then the model is exported and tried.

The peers are real ones (`python -m swarm.peer`), and the first is open to others. The run ends by itself after about
two minutes on two idle cores, or earlier with Ctrl+C. All files are in one folder, which is recreated each time.
"""

from __future__ import annotations

import argparse
import contextlib
import importlib
import shlex
import shutil
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from swarm.cli import export
from swarm.host.installation import as_invitation
from swarm.host.program import CommandParser, default_home, guarded, start, start_words
from swarm.session.local_swarm import ALL_FILES, LocalPeer, LocalSwarm, progress_of, summary

PEER_START_S = 180.0
SILENCE_S = 120.0
"""timeout for the next event from any peer"""


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    from swarm.config import load_run
    from swarm.host.home import Home
    from swarm.host.presets import run_file

    root: Path = options.home.expanduser().absolute()
    config = load_run(run_file(options.run))
    total = config.train.total_tokens
    print(f"{options.peers} peers on this machine train the run {config.name!r} together: {total:,} tokens.")
    print(f"Ctrl+C ends it early. Everything that it writes is in:\n\n  {root}\n", flush=True)
    with Home.open(root):  # its lock: a second demo in this folder would delete what this one writes
        for old in sorted(root.glob("peer-*")):
            Home.open(old).close()  # HomeError: a peer of an earlier demo is still running there
            shutil.rmtree(old)
        clock = Clock()

        def on_event(peer: LocalPeer, event: dict[str, Any]) -> None:
            if event["event"] == "check" and event["name"] == "page":
                clock.say(event["text"])

        with LocalSwarm(root, threads=1, on_event=on_event) as swarm:
            try:
                agree = train(swarm, options, clock, total)
            except KeyboardInterrupt:
                clock.say("stopping: the peers finish their round (Ctrl+C again: at once)")
                with contextlib.suppress(SystemExit):
                    swarm.finish()
                print("stopped before the end; the same command starts over")
                return 130
            except SystemExit as failure:  # from LocalSwarm: a peer has failed, or a wait has timed out
                print(f"\nthe demo failed: {failure}", file=sys.stderr)
                print("try again; if it fails again, please report the lines above", file=sys.stderr)
                return 1
        clock.say("exporting the model and trying it")
        result(root, max(swarm.peers, key=lambda peer: int(peer.last("progress", "swarm_tokens"))))
        print("\nNow you can talk to it, or start a longer run that friends can join:\n")
        print(f"  {start_words('chat')} {shlex.quote(str(root / 'model'))}\n  {start_words('peer')} --new-swarm")
    return 0 if agree else 1


def train(swarm: LocalSwarm, options: argparse.Namespace, clock: Clock, total: int) -> bool:
    """Run the peers from the first start to the last exit. Returns whether all ended with the same weights."""
    until = min(total, options.until_tokens or total)
    run = ["--run", str(options.run)] if options.run else []
    ends = ["--until-tokens", str(until)]
    # the first also listens beyond this machine, so that the line to send to a friend is a real one
    clock.say("starting")
    first = swarm.start_peer(
        "--new-swarm", *run, *ends, "--name", "peer-1", "--page", "on", "--listen", "/ip4/0.0.0.0/tcp/0"
    )
    importlib.import_module("swarm.model.export.hf_folder")  # takes seconds, and the peer needs them too

    swarm.wait_for(lambda: "ready" in first.newest, timeout_s=PEER_START_S, what="the first peer to start")
    clock.say(f"peer 1 has started the run {first.last('ready', 'run_id')}. Others can join it with:")
    print(f"\n  {as_invitation(first.last('ready', 'join'))}\n", flush=True)
    for number in range(2, options.peers + 1):
        swarm.start_peer(
            "--initial-peers", *first.last("ready", "maddrs"), *ends, "--name", f"peer-{number}", *ALL_FILES
        )
    swarm.wait_for(
        lambda: all("ready" in peer.newest or peer.process.poll() == 0 for peer in swarm.peers),
        timeout_s=PEER_START_S,
        what="the other peers to join",
    )
    if options.peers > 1:
        clock.say("all peers of this machine have joined")
    deadline, shown = time.monotonic() + options.max_seconds, 0.0
    while swarm.running() and time.monotonic() < deadline:
        swarm.wait_for(lambda: swarm.pump() or not swarm.running(), timeout_s=SILENCE_S, what="an event from any peer")
        if time.monotonic() - shown >= options.interval and any("progress" in p.newest for p in swarm.running()):
            shown = time.monotonic()
            clock.say(progress(swarm, until, deadline - time.monotonic()))
    if swarm.running():
        clock.say(f"{options.max_seconds:.0f} s have passed: the peers finish their round")
    swarm.finish()
    ended = summary(swarm, 0.0)
    clock.say(f"done: {ended['tokens']:,} tokens in {sum(ended['versions'])} rounds")
    if saved := sent(first):
        clock.say(saved)
    if not ended["digests_agree"]:
        print("warning: the peers ended with different weights; please report this", file=sys.stderr)
    return bool(ended["digests_agree"])


def progress(swarm: LocalSwarm, until: int, left_s: float) -> str:
    """`left_s`: the time until the demo's deadline."""
    from swarm.units import format_count, format_seconds

    peers = swarm.running()
    now = progress_of(peers)
    if now.tokens and now.tokens_per_s:
        left_s = min(left_s, max(0, until - now.tokens) / now.tokens_per_s)
    return (
        f"{len(peers)} peers  {now.tokens:>9,} tokens  {format_count(now.tokens_per_s):>5} tok/s  loss {now.loss:.3f}"
        f"  {format_seconds(max(0.0, left_s))} left"
    )


def sent(peer: LocalPeer) -> str:
    """The peer's traffic beside that of data parallelism, if there is any."""
    from swarm.units import format_bytes

    bytes_sent, otherwise = peer.last("progress", "bytes_sent"), peer.last("progress", "data_parallel_bytes")
    if not 0 < bytes_sent < otherwise:
        return ""
    return f"peer 1 sent {format_bytes(bytes_sent)}; data parallelism: {otherwise / bytes_sent:.0f} times as much"


def result(root: Path, peer: LocalPeer) -> None:
    """Export the peer's checkpoint, load it, compare it with the untrained model, and print a sample."""
    import torch

    from swarm.data.text.tokenizer import load_tokenizer
    from swarm.inference import global_weights

    torch.set_num_threads(1)  # on a busy machine torch's threads mostly wait for each other: 20 s, not 136 s
    found = global_weights.from_home(peer.home, say=export.say)
    run = found.run
    before = export.evaluate_held_out(run, found.held.model, load_tokenizer(run))["nats_per_token"]
    export.write(found, root / "model")
    model, tokenizer = export.reload(root / "model")
    after = export.evaluate_held_out(run, model, tokenizer)["nats_per_token"]
    unit = "nats per byte" if run.tokenizer == "bytes" else "nats per token"
    print(f"\nThe model is in {root / 'model'}")
    print("Its loss on text that no peer trained on:\n")
    print(f"  before training   {before:.3f} {unit}")
    print(f"  after training    {after:.3f} {unit}\n")
    prompt = "def "
    print(f"A sample of what it writes, after {prompt.strip()!r}:\n")
    print("\n".join(export.quoted(prompt + export.sample(model, tokenizer, prompt))))


class Clock:
    """Lines that begin with the time since the start."""

    def __init__(self) -> None:
        self._began = time.monotonic()

    def say(self, text: str) -> None:
        seconds = int(time.monotonic() - self._began)
        print(f"{seconds // 60:>3}:{seconds % 60:02d}  {text}", flush=True)


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("demo", __doc__)
    home = default_home() / "quickstart"
    parser.add_argument("--home", type=Path, default=home, metavar="DIR", help=f"folder for all files ({home})")
    parser.add_argument("--peers", type=int, choices=range(1, 17), default=3, metavar="N", help="number of peers (3)")
    parser.add_argument("--run", type=Path, metavar="FILE", help="run config: a YAML file, or a preset (demo)")
    parser.add_argument("--until-tokens", type=int, metavar="N", help="stop after N tokens (the run's total)")
    parser.add_argument("--max-seconds", type=float, default=300.0, metavar="S", help="train at most this long (300)")
    parser.add_argument("--interval", type=float, default=10.0, metavar="S", help="seconds between updates (10)")
    return parser


if __name__ == "__main__":
    start(main)
