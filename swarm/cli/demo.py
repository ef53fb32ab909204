"""swarm demo: three peers on this machine train a small GPT-J in pipeline stages, and survive the loss of one.

The peers are real ones (`python -m swarm.peer`), and are open to others. They find each other and divide the layers,
and a monitor counts them in the DHT. Then one is killed, the others take over its layers, and the model is exported.

The demo ends soon after the takeover, unless --run or --until-tokens sets its length. All files are in one folder,
which is recreated each time.
"""

import argparse
import contextlib
import math
import shlex
import shutil
import sys
import textwrap
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

lazy import torch

from swarm.cli import export, monitor
from swarm.cli.support import demo_stages
from swarm.cli.support.local_swarm import ALL_FILES, LocalPeer, LocalSwarm, agree, progress_of, summary
from swarm.config import load_run
from swarm.errors import SwarmError
from swarm.home.home import Home
from swarm.host.libraries.installation import as_invitation
from swarm.host.presets import run_file
from swarm.host.program import CommandParser, default_home, guarded, import_quickly, start_words
from swarm.host.system import refuse_on_windows
from swarm.peer.reports.stage_map import describe_stages, format_stage
from swarm.ui.peer_summary import format_peer_count
from swarm.units import format_bytes, format_count, format_seconds
lazy from swarm.data.text.tokenizer import load_tokenizer
lazy from swarm.inference import global_weights
lazy from swarm.inference.global_weights import GlobalWeights
lazy from swarm.network.wire.records import Status
lazy from swarm.observer import Observer

PEER_START_S = 600.0
SILENCE_S = 300.0
"""The demo fails if no peer trains a token for this long"""
JOIN_S = 60.0
MAX_TRAINING_S = 300.0
TOKENS_BEFORE_KILL = 30_000
TOKENS_AFTER_TAKEOVER = 100_000
WIDTH = 79
SAMPLE_LINES = 4


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    refuse_on_windows("swarm demo", why="it controls its peers with signals", instead="run swarm peer --new-swarm")
    root: Path = options.home.expanduser().absolute()
    config = load_run(run_file(options.run))
    total = config.train.total_tokens
    print(f"{options.peers} peers on this machine train the run {config.name!r}. Ctrl+C ends it early.")
    print(f"Their files are in {root}\n", flush=True)
    with Home.open(root):  # its lock: a second demo in this folder would delete what this one writes
        for old in sorted(root.glob("peer-*")):
            Home.open(old).close()  # HomeError: a peer of an earlier demo is still running there
            shutil.rmtree(old)
        clock = Clock()
        at_kill: list[GlobalWeights] = []
        with LocalSwarm(root) as swarm:
            try:
                have_agreed = train(swarm, options, clock, total, at_kill.append)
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
        furthest, *others = sorted(_survivors(swarm), key=lambda peer: -peer.last("progress", "swarm_tokens"))
        result(root, furthest, others, at_kill[0] if at_kill else None)
        print("\nNow you can talk to it, or start a longer run that friends can join:")
        print(f"  {start_words('chat')} {shlex.quote(str(root / 'model'))}\n  {start_words('peer')} --new-swarm")
    return 0 if have_agreed else 1


def train(
    swarm: LocalSwarm,
    options: argparse.Namespace,
    clock: Clock,
    total: int,
    on_kill: Callable[[GlobalWeights], None] = lambda weights: None,
) -> bool:
    """Run the peers from the first start to the last exit. Returns whether all ended with the same weights."""
    _Scenario(swarm, options, clock, total, on_kill).play()
    swarm.finish()
    ended = summary(swarm, 0.0)
    clock.say(f"done: {ended['tokens']:,} tokens in {sum(ended['versions'])} rounds")
    if saved := sent(swarm.peers[0]):
        clock.say(saved)
    # The killed peer's last rounds may have been lost, and then their version numbers were used again.
    have_agreed = agree(_survivors(swarm))
    if not have_agreed:
        print("warning: the peers ended with different weights; please report this", file=sys.stderr)
    return have_agreed


class _Scenario:
    """The steps of the demo. Each waits for a state of the swarm, so a busy machine only makes them slower."""

    def __init__(
        self,
        swarm: LocalSwarm,
        options: argparse.Namespace,
        clock: Clock,
        total: int,
        on_kill: Callable[[GlobalWeights], None],
    ) -> None:
        self._swarm = swarm
        self._options = options
        self._say = clock.say
        self._on_kill = on_kill
        self._run = load_run(run_file(options.run))
        self._why_no_stages = demo_stages.why_no_stages(self._run, options.peers)
        self._total = total
        self._until = min(total, options.until_tokens or total)
        self._ends_after_takeover = not (options.run or options.until_tokens or self._why_no_stages)
        self._deadline = math.inf
        self._shown_at = -math.inf
        self._pages: dict[int, str] = {}
        self._has_killed = False
        self._listener = swarm.on_event
        swarm.on_event = self._on_event

    def play(self) -> None:
        self._start_peers()
        max_seconds = self._options.max_seconds
        if max_seconds is None:
            max_seconds = math.inf if self._ends_after_takeover else MAX_TRAINING_S
        self._deadline = time.monotonic() + max_seconds
        if self._why_no_stages:
            self._say(f"the demo does not split the model: {self._why_no_stages}")
            self._show_links(self._swarm.peers[0])
        elif not self._watch_stages():
            self._say("the run was too short to show a takeover")
        if not self._train_until(lambda: self._tokens() >= self._until) and time.monotonic() >= self._deadline:
            self._say(f"{max_seconds:.0f} s have passed: the peers finish their round")
        elif self._tokens() >= self._total:  # a signal would interrupt their agreement on the result
            self._swarm.wait_for(lambda: not self._swarm.running(), timeout_s=SILENCE_S, what="the peers to leave")

    def _start_peers(self) -> None:
        swarm = self._swarm
        common: list[str] = []
        # These peers listen beyond this machine, so that the join command works for a friend.
        public = ["--page", "on", "--listen", "/ip4/0.0.0.0/tcp/0"]
        joining = list(ALL_FILES)
        if not self._why_no_stages:
            common += ["--max-fragments", str(demo_stages.max_fragments(self._run, self._options.peers))]
            joining += public
        run = ["--run", str(self._options.run)] if self._options.run else []
        self._say("starting")
        swarm.declare_own_peers(self._options.peers)
        first = swarm.start_peer("--new-swarm", *run, *common, *public, "--name", "peer-1")
        import_quickly(["swarm.inference.global_weights"])  # takes seconds, as the peer's start does
        swarm.wait_for(lambda: "ready" in first.newest, timeout_s=PEER_START_S, what="the first peer to start")
        self._say(f"peer-1 has started the run {first.last('ready', 'run_id')}")
        maddrs = first.last("ready", "maddrs")
        for number in range(2, self._options.peers + 1):
            swarm.start_peer("--initial-peers", *maddrs, *common, *joining, "--name", f"peer-{number}")
        swarm.wait_for(
            lambda: all("ready" in peer.newest or peer.process.poll() == 0 for peer in swarm.peers),
            timeout_s=PEER_START_S,
            what="the other peers to join",
        )
        if self._options.peers > 1:
            self._say("all peers of this machine have joined")

    def _watch_stages(self) -> bool:
        """Returns False if the run ends before the takeover."""
        try:
            with Observer(self._maddrs(), home=self._swarm.home, join_timeout_s=JOIN_S) as observer:
                observer.ask_everybody(at_least=self._options.peers)
                return self._show_stages(observer) and self._show_takeover(observer)
        except SwarmError:
            self._swarm.pump()
            if self._is_over():  # the peers have left while they were being asked
                return False
            raise

    def _has_pipeline(self, observer: Observer) -> bool:
        holders = _holders(observer)
        is_current = all((_peer_id(peer) in holders) == (peer.process.poll() is None) for peer in self._swarm.peers)
        return is_current and demo_stages.is_pipeline_ready(list(holders.values()), self._run.fragments)

    def _show_stages(self, observer: Observer) -> bool:
        """Wait until the running peers form a pipeline, and print what the monitor sees."""
        if not self._train_until(lambda: self._has_pipeline(observer), is_quiet=True):
            return False
        size = observer.size()
        stages = describe_stages(monitor.stages_of(observer.seen(), self._run.fragments), observer.blocks())
        self._say(f"monitor: {format_peer_count(size.peers, size.error)} peers in the DHT, in these pipeline stages:")
        self._say("  " + "   ".join(stages))
        return True

    def _show_takeover(self, observer: Observer) -> bool:
        holders = _holders(observer)
        local = {_peer_id(peer): peer for peer in self._swarm.peers if _peer_id(peer) in holders}
        victim_id = demo_stages.choose_victim({peer_id: holders[peer_id] for peer_id in local})
        victim = local.pop(victim_id)
        self._show_links(next(iter(local.values())))

        def surviving_tokens() -> int:
            others = [status for peer_id, status in _holders(observer).items() if peer_id != victim_id]
            return demo_stages.surviving_tokens(others, self._run.fragments)

        self._train_until(lambda: surviving_tokens() >= min(TOKENS_BEFORE_KILL, self._until / 3))
        if self._is_over():
            return False
        self._on_kill(global_weights.from_swarm(self._maddrs(), say=lambda text: None, join_timeout_s=JOIN_S))
        victim.process.kill()
        victim.process.wait()
        self._say(f"killed {_name(victim)}, which held {format_stage(holders[victim_id].held(), observer.blocks())}")
        self._has_killed = True
        if not self._show_recovery(observer):
            return False
        if self._ends_after_takeover:
            self._until = min(self._until, surviving_tokens() + TOKENS_AFTER_TAKEOVER)
        return True

    def _show_recovery(self, observer: Observer) -> bool:
        """Say when the survivors of a kill train again, and in which stages."""
        killed_at = time.monotonic()
        if not self._train_until(lambda: self._has_pipeline(observer), is_quiet=True):
            return False
        # A mover's last step on its old layers also counts tokens, so one peer is no proof.
        before = [(peer, peer.last("progress", "tokens")) for peer in self._swarm.running()]
        if not self._train_until(
            lambda: sum(peer.last("progress", "tokens") > tokens for peer, tokens in before) > 1, is_quiet=True
        ):
            return False
        self._say(f"tokens flow again, {time.monotonic() - killed_at:.0f} s after the kill")
        return self._show_stages(observer)

    def _train_until(self, condition: Callable[[], bool], *, is_quiet: bool = False) -> bool:
        """Show the progress until `condition` holds. Returns False if the run ends first."""
        while not condition():
            if self._is_over():
                return False
            self._wait_for_step(condition)
            if not is_quiet and time.monotonic() - self._shown_at >= self._options.interval:
                self._show_progress()
        return True

    def _wait_for_step(self, condition: Callable[[], bool]) -> None:
        def trained() -> int:
            return sum(peer.last("progress", "tokens") for peer in self._swarm.peers)

        before = trained()
        self._swarm.wait_for(
            lambda: trained() > before or condition() or self._is_over(), timeout_s=SILENCE_S, what="a training step"
        )

    def _show_progress(self) -> None:
        if not progress_of(self._swarm.running()).tokens_per_s:
            return
        self._shown_at = time.monotonic()
        until = self._until
        if self._ends_after_takeover and not self._has_killed:
            until = max(self._tokens(), TOKENS_BEFORE_KILL) + TOKENS_AFTER_TAKEOVER
        self._say(progress(self._swarm, until, self._deadline - time.monotonic()))

    def _show_links(self, peer: LocalPeer) -> None:
        if peer.number in self._pages:
            self._say(f"watch it at {self._pages[peer.number]}")
        self._say("others can join with:")
        print(f"\n  {as_invitation(peer.last('ready', 'join'))}\n", flush=True)

    def _on_event(self, peer: LocalPeer, event: dict[str, Any]) -> None:
        self._listener(peer, event)
        if event["event"] != "check":
            return
        if event["name"] == "page":
            self._pages[peer.number] = event["text"]
        elif event["name"] == "moving":
            self._say(f"{_name(peer)} moves {event['text'].partition(':')[0]}")
        elif event["name"] == "fragment" and self._has_killed:
            self._say(f"{_name(peer)} has {event['text']}")

    def _is_over(self) -> bool:
        """Whether a limit is reached, or a peer has left. Stages cannot train without each other."""
        has_left = any("left" in peer.newest for peer in self._swarm.peers) or not self._swarm.running()
        return has_left or self._tokens() >= self._until or time.monotonic() >= self._deadline

    def _tokens(self) -> int:
        return progress_of(_survivors(self._swarm)).tokens

    def _maddrs(self) -> list[str]:
        return list(self._swarm.peers[0].last("ready", "maddrs"))


def _holders(observer: Observer) -> dict[str, Status]:
    return {peer.peer_id: peer.status for peer in observer.seen() if peer.alive and peer.status.held()}


def _survivors(swarm: LocalSwarm) -> list[LocalPeer]:
    return [peer for peer in swarm.peers if not peer.process.poll()] or swarm.peers


def _peer_id(peer: LocalPeer) -> str:
    return str(peer.last("ready", "peer_id"))


def _name(peer: LocalPeer) -> str:
    return f"peer-{peer.number + 1}"


def progress(swarm: LocalSwarm, until: int, left_s: float) -> str:
    """The line that shows the demo's progress. `left_s`: the time until the demo's deadline."""
    peers = swarm.running()
    now = progress_of(peers)
    tokens = max([now.tokens, *(peer.last("progress", "trained_tokens") for peer in peers)])
    if now.tokens_per_s:
        left_s = min(left_s, max(0, until - tokens) / now.tokens_per_s)
    # the demo ends by committed tokens, which lag the trained ones
    left = f"{format_seconds(max(0.0, left_s))} left" if tokens < until else "last rounds"
    return (
        f"{len(peers)} peers  {tokens:>9,} tokens  {format_count(now.tokens_per_s):>5} tok/s  loss {now.loss:.3f}"
        f"  {left}"
    )


def sent(peer: LocalPeer) -> str:
    """The peer's traffic beside that of data parallelism, if there is any."""
    bytes_sent = peer.last("progress", "bytes_sent")
    otherwise = peer.last("progress", "data_parallel_bytes")
    if not 0 < bytes_sent < otherwise:
        return ""
    return f"peer-1 sent {format_bytes(bytes_sent)}; data parallelism: {otherwise / bytes_sent:.0f} times as much"


def result(root: Path, peer: LocalPeer, others: Sequence[LocalPeer] = (), at_kill: GlobalWeights | None = None) -> None:
    """Export the checkpoints of `peer` and the `others`, compare the export with the untrained model and the one
    `at_kill`, and print a sample."""
    torch.set_num_threads(1)  # on a busy machine torch's threads mostly wait for each other: 20 s, not 136 s
    # Its notes say how to resume an incomplete run, but the demo always starts over.
    found = global_weights.from_home(peer.home, say=lambda text: None, other_homes=[other.home for other in others])
    run = found.run
    initial = found.held if found.is_loaded else found.initial_part((0, run.fragments))
    reports = {"before training": export.evaluate_held_out(run, initial.model, load_tokenizer(run))}
    if at_kill is not None:
        reports["at the kill"] = export.evaluate_held_out(run, at_kill.load().model, load_tokenizer(run))
    export.write(found, root / "model")
    model, tokenizer = export.reload(root / "model")
    reports["after training"] = export.evaluate_held_out(run, model, tokenizer)
    unit = "nats per byte" if run.tokenizer == "bytes" else "nats per token"
    print(f"\nThe model is in {root / 'model'}")
    print("Its loss on text that no peer trained on:")
    for when, report in reports.items():
        print(f"  {when:<18}{report['nats_per_token']:.3f} {unit}")
    prompt = "def "
    print(f"A sample of what it writes, after {prompt.strip()!r}:")
    for line in export.quoted(prompt + export.sample(model, tokenizer, prompt))[:SAMPLE_LINES]:
        print(line[:WIDTH])


class Clock:
    """Lines that begin with the time since the start."""

    def __init__(self) -> None:
        self._began = time.monotonic()

    def say(self, text: str) -> None:
        seconds = int(time.monotonic() - self._began)
        line = f"{seconds // 60:>3}:{seconds % 60:02d}  {text}"
        print(
            textwrap.fill(line, WIDTH, subsequent_indent=" " * 8, break_long_words=False, break_on_hyphens=False),
            flush=True,
        )


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("demo", __doc__)
    home = default_home() / "quickstart"
    parser.add_argument("--home", type=Path, default=home, metavar="DIR", help=f"folder for all files ({home})")
    parser.add_argument("--peers", type=int, choices=range(1, 17), default=3, metavar="N", help="number of peers (3)")
    parser.add_argument("--run", type=Path, metavar="FILE", help="run config: a YAML file, or a preset (demo)")
    parser.add_argument("--until-tokens", type=int, metavar="N", help="train N tokens, at most the run's total")
    parser.add_argument(
        "--max-seconds",
        type=float,
        metavar="S",
        help="train at most this long (300, unless the takeover ends the demo)",
    )
    parser.add_argument("--interval", type=float, default=10.0, metavar="S", help="seconds between updates (10)")
    return parser
