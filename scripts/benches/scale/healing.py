"""Kills the only holder of some layers again and again, and measures the time until tokens flow.

    PYTHONPATH=scripts python -m benches.scale.healing [--kills 10] [--vanish] [--paced] [--run FILE]

Real peers with room for a third of the model each train the demo's model with six layers. Before each kill a fourth
peer joins through one of the others. Every second kill comes three seconds after it has its layers, and the others
once its work is in a round. The victim is a first, a middle or a last stage in turn, unless the newcomer holds all of
its layers. With `--vanish`, the victim and its daemon are frozen instead, so that their connections stay open.
With `--paced`, the model has a width of 32, nothing is validated and each microbatch waits 0.3 s, for a busy machine.

Tokens flow when every survivor reports more of them than before the last missing layer was loaded. Peers report once
a second, which is included. A round is lost if the successor goes on from an older version than a survivor had.
"""

import argparse
import asyncio
import contextlib
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import yaml

from simulators import forked
from swarm.cli.support import demo_stages
from swarm.cli.support.local_swarm import ALL_FILES, LocalPeer, LocalSwarm
from swarm.config import load_run
from swarm.host.presets import run_file
from swarm.host.program import quiet_libraries

LAYERS, STAGES = 6, 3
JUST_JOINED_S = 3.0
PATIENCE_S = 300.0
PACE_S = 0.3


def run_paced_peer(arguments: list[str]) -> int:
    from swarm.data.base.text_stream import next_batch_async
    from swarm.train import serving, stage_steps, trainer

    async def next_batch_later(*arguments: Any) -> Any:
        await asyncio.sleep(PACE_S)
        return await next_batch_async(*arguments)

    with (
        mock.patch.object(serving, "next_batch_async", next_batch_later),
        mock.patch.object(stage_steps, "next_batch_async", next_batch_later),
        mock.patch.object(trainer, "NICENESS", os.nice(0)),  # or other programs would starve the training thread
    ):
        return forked.peer([*arguments, "--no-validation"])


class PacedSwarm(LocalSwarm):
    def _launch(self, arguments: list[str]) -> Any:
        return forked.Forked(run_paced_peer, arguments)


def write_run(folder: Path, *, is_small: bool) -> Path:
    run = yaml.safe_load(run_file(None).read_text(encoding="utf-8"))
    run["model"]["config"]["n_layer"] = run["fragments"] = LAYERS
    run["train"]["total_tokens"] = 100_000_000
    run["averaging"]["tokens_per_round"] = 2_000 if is_small else 8_000
    if is_small:
        run["model"]["config"].update(n_embd=32, n_head=2, rotary_dim=8)
        run["train"].update(sequence_length=32, optimizer="adamw", learning_rate=0.002)
    (folder / "run.yaml").write_text(yaml.safe_dump(run), encoding="utf-8")
    return folder / "run.yaml"


class Kills:
    def __init__(self, swarm: LocalSwarm, options: argparse.Namespace) -> None:
        from swarm.observer import Observer

        self._swarm = swarm
        self._options = options
        self._rng = random.Random(options.seed)
        self._num_fragments = load_run(options.run).fragments
        self._events: list[tuple[float, LocalPeer, dict[str, Any]]] = []
        self._places = Counter[str]()
        self._peers: list[LocalPeer] = []
        swarm.on_event = lambda peer, event: self._events.append((time.monotonic(), peer, event))
        swarm.declare_own_peers(STAGES + options.kills)
        first = self._start("--new-swarm", "--run", str(options.run))
        self.observer = Observer(first.last("ready", "maddrs"), home=swarm.home)
        for _ in range(STAGES - 1):
            self._join()
        self._wait(lambda: all(peer.tips for peer in self._peers), "a round at each stage")
        self._join()

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        self._swarm.wait_for(condition, timeout_s=PATIENCE_S, what=what)

    def _start(self, *options: str) -> LocalPeer:
        room = -(-self._num_fragments // STAGES)
        peer = self._swarm.start_peer(*options, "--max-fragments", str(room), "--mdns", "off")
        self._peers.append(peer)
        self._wait(lambda: "ready" in peer.newest, "a peer to start")
        return peer

    def _join(self) -> None:
        self._start("--initial-peers", *self._rng.choice(self._peers).last("ready", "maddrs"), *ALL_FILES)
        self.observer.ask_everybody(at_least=len(self._peers))

    def _statuses(self) -> dict[int, Any]:
        """By the number of the peer."""
        seen = {one.peer_id: one.status for one in self.observer.seen()}
        return {
            peer.number: seen[peer_id] for peer in self._peers if (peer_id := peer.last("ready", "peer_id")) in seen
        }

    def _is_ready(self) -> bool:
        statuses = list(self._statuses().values())
        return len(statuses) == len(self._peers) and demo_stages.is_pipeline_ready(statuses, self._num_fragments)

    def _counted(self, since: int = 0) -> list[tuple[LocalPeer, dict[str, Any]]]:
        """The rounds that have a peer's own work."""
        return [(peer, event) for _, peer, event in self._events[since:] if event.get("counted") is not None]

    def _choose_victim(self) -> tuple[LocalPeer, str, set[int]]:
        """The only holder of some fragments in the place with the fewest kills, that place, and those fragments."""
        held = {number: set(status.held()) for number, status in self._statuses().items()}
        choices = []
        for peer in self._peers:
            own = held[peer.number]
            place = "first" if 0 in own else "last" if self._num_fragments - 1 in own else "middle"
            if sole := own.difference(*(other for number, other in held.items() if number != peer.number)):
                choices.append((peer, place, sole))
        return min(choices, key=lambda choice: (self._places[choice[1]], self._rng.random()))

    def kill_one(self, *, is_early: bool, is_last: bool) -> dict[str, Any]:
        newcomer = self._peers[-1]
        self._wait(self._is_ready, "the newcomer's layers")
        ready_at = time.monotonic()
        self._wait(lambda: time.monotonic() > ready_at + JUST_JOINED_S, "some seconds")
        self._wait(lambda: is_early or any(peer is newcomer for peer, _ in self._counted()), "the newcomer's round")
        victim, place, sole = self._choose_victim()
        self._places[place] += 1
        self._peers.remove(victim)
        self.observer.ask_again()
        statuses = self._statuses().values()
        copied = {
            index: max((tip.version for one in statuses if (tip := one.spare(index))), default=0) for index in sole
        }
        since, killed_at = len(self._events), time.monotonic()
        job = psutil.Process(victim.process.pid)
        frozen = [job, *job.children(recursive=True)] if self._options.vanish else []
        try:
            for process in frozen:
                process.suspend()
            if not frozen:
                victim.process.kill()
            self._wait(lambda: self._flowed_at(since, len(sole)) is not None, "tokens to flow")
        finally:
            for process in frozen:
                with contextlib.suppress(psutil.NoSuchProcess):
                    process.kill()
        events = [(at, event) for at, peer, event in self._events[since:] if peer is not victim]
        moved_at = [at for at, event in events if event.get("name") == "moving"]
        flowed_at = self._flowed_at(since, len(sole)) or 0.0
        if not is_last:
            self._join()  # the successor's first rounds come meanwhile
        return {
            "victim": place,
            "just_joined": is_early,
            "seconds": round(flowed_at - killed_at, 1),
            "seconds_until_move": round(moved_at[0] - killed_at, 1),
            "moves": len(moved_at),
            "lost_rounds": self._lost_rounds(since, victim, copied),
            "loads": [
                f"{event['text']} ({event['seconds']} s)" for _, event in events if event.get("name") == "fragment"
            ],
            "warnings": sorted({event["text"] for _, event in events if event["event"] == "warning"}),
        }

    def _flowed_at(self, since: int, num_missing: int) -> float | None:
        tokens: dict[int, int] = {}
        waiting = {peer.number for peer in self._peers}
        for number, (at, peer, event) in enumerate(self._events):
            if number >= since and event.get("name") == "fragment":
                num_missing -= 1
            elif event["event"] == "progress" and num_missing > 0:
                tokens[peer.number] = event["tokens"]
            elif event["event"] == "progress" and event["tokens"] > tokens.get(peer.number, 0):
                waiting.discard(peer.number)
                if not waiting:
                    return at
        return None

    def _lost_rounds(self, since: int, victim: LocalPeer, copied: dict[int, int]) -> int:
        """`copied` has the newest version that the survivors had of each of the victim's fragments."""

        def first_versions() -> dict[int, int]:
            rounds = [event for peer, event in self._counted(since) if peer is not victim]
            return {event["fragment"]: event["version"] for event in reversed(rounds)}

        self._wait(lambda: first_versions().keys() >= copied.keys(), "the successor's rounds")
        return sum(max(0, version + 1 - first_versions()[index]) for index, version in copied.items())


def main(argv: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--vanish", action="store_true", help="freeze the victim instead of killing it")
    parser.add_argument("--paced", action="store_true", help="use about a third of a core")
    parser.add_argument("--run", type=Path, help="another run file, with three or more fragments and no near end")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args(argv)
    quiet_libraries(False)
    results = []
    swarm_class = PacedSwarm if options.paced else LocalSwarm
    with tempfile.TemporaryDirectory() as folder, swarm_class(Path(folder)) as swarm:
        options.run = options.run or write_run(Path(folder), is_small=options.paced)
        kills = Kills(swarm, options)
        with kills.observer:
            for number in range(options.kills):
                results.append(kills.kill_one(is_early=number % 2 == 0, is_last=number == options.kills - 1))
                print(json.dumps(results[-1]), flush=True)
    seconds = [result["seconds"] for result in results]
    lost = sum(result["lost_rounds"] for result in results)
    print(json.dumps({"median_s": statistics.median(seconds), "longest_s": max(seconds), "lost_rounds": lost}))
    return int(lost > 0)


if __name__ == "__main__":
    sys.exit(main())
