"""`python -m benches.club.days DATA FOLDER`: real peers with consecutive `--hours` fine-tune, without a mailbox.

Each friend has one minute of a "day". They join in their first minute. The third stops her peer when her minute is
over, and starts it shortly before the next. The second is off for all of the second day. Steps sleep, so that the run
does not end before the last minute (hooks/sitecustomize.py).

A peer's *own start* is the time in which it imports its libraries and joins, less its waits for friends and its
download. If it has to start twice within its minute, only the last start counts as its own.

With `--alone SEED`, one peer trains as many tokens of the same schedule without a pause.
Each export is scored on 1,000 other rows.
"""

import argparse
import json
import os
import shlex
import socket
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

lazy from transformers import AutoModelForCausalLM, AutoTokenizer

from benches.public_tasks import TASKS, task_folder
from swarm.cli.support.local_swarm import LocalPeer, LocalSwarm

MODEL = "EleutherAI/pythia-14m"
NAMES = ("owner", "ada", "bob", "eve")
MISSES_A_DAY, SWITCHES_OFF = 1, 2
TURN_S = 60
SWITCH_S = 12.0
"""A computer is switched on this long before its hours."""
LONGEST_GAP_S = 3.0
"""The time between two steps counts as training up to this length."""
WAIT_S = 120.0
OPTIONS = ("--mdns", "off", "--relay", "off", "--no-validation", "--no-compile")

Record = dict[str, Any]


def swarm_command(*words: object) -> str:
    command = [sys.executable, "-m", "swarm", *map(str, words)]
    return subprocess.run(command, check=True, capture_output=True, text=True).stdout


def free_address() -> str:
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return f"/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}"


def start_options(folder: Path, tokens: int, seed: int) -> list[str]:
    words = ["--new-swarm", "--model", MODEL, "--data", str(folder / "rows.jsonl"), "--lora", "--private"]
    return [*words, "--share-text", "--seed", str(seed), "--set", f"train.total_tokens={tokens}"]


class Club:
    def __init__(self, swarm: LocalSwarm, *, friends: int, days: int) -> None:
        self.begins_at = (time.time() + SWITCH_S) // TURN_S * TURN_S + TURN_S
        self.ends_at = self.begins_at + friends * days * TURN_S
        self.turns: list[tuple[float, int]] = []
        """The beginning and the process id of each minute in which a peer was running."""
        self._swarm = swarm
        self._friends = friends
        self._days = days
        self._addresses = [free_address() for _ in range(friends)]
        self._running: dict[int, LocalPeer] = {}

    def play(self, owners_options: list[str]) -> LocalPeer:
        """Return the peer that has trained last."""
        for turn in range(self._friends * self._days):
            day, number = divmod(turn, self._friends)
            begins_at = self.begins_at + turn * TURN_S
            self._sleep_until(begins_at - SWITCH_S)
            is_missed = (day, number) == (1, MISSES_A_DAY) and self._days > 2
            if number not in self._running and not is_missed:
                self._switch_on(number, [] if day else self._invite(number) if number else owners_options)
            self._sleep_until(begins_at)
            if not is_missed:
                self.turns.append((begins_at, self._running[number].process.pid))
            if number == (SWITCHES_OFF + 1) % self._friends and turn:
                self._switch_off(SWITCHES_OFF)
            if (day, number) == (1, 0) and self._days > 2:
                self._sleep_until(begins_at + TURN_S / 2)
                self._switch_off(MISSES_A_DAY)
        last = self._running[self._friends - 1]
        self._sleep_until(self.ends_at - 1)
        return last

    def _switch_on(self, number: int, options: list[str]) -> None:
        starts = [self.begins_at + (day * self._friends + number) * TURN_S for day in range(self._days)]
        hours = ",".join(f"{clock_time(start)}-{clock_time(start + TURN_S)}" for start in starts)
        own = ["--name", NAMES[number], "--hours", hours, "--listen", self._addresses[number]]
        self._running[number] = self._swarm.start_peer(*options, *own, *OPTIONS, number=number)

    def _switch_off(self, number: int) -> None:
        if number in self._running:
            self._running.pop(number).process.terminate()

    def _invite(self, number: int) -> list[str]:
        line = shlex.split(swarm_command("invite", NAMES[number], "--home", self._swarm.home / "peer-0"))
        return line[line.index("--initial-peers") :]

    def _sleep_until(self, moment: float) -> None:
        self._swarm.wait_for(lambda: time.time() >= moment, timeout_s=2 * TURN_S, what="the clock")


def clock_time(moment: float) -> str:
    return time.strftime("%H:%M", time.localtime(moment))


def training_s(steps: list[Record], begins_at: float, ends_at: float) -> float:
    """The seconds within this time in which any peer has trained."""
    seconds = 0.0
    reached = 0.0
    for step in sorted(steps, key=lambda step: step["began"]):
        began = reached if step["began"] - reached < LONGEST_GAP_S else step["began"]
        seconds += max(0.0, min(step["ended"], ends_at) - max(began, begins_at))
        reached = max(reached, step["ended"])
    return seconds


def own_start_s(records: list[Record], begins_at: float, pid: int) -> float:
    own = [one for one in records if one["pid"] == pid and begins_at <= one["began"] < begins_at + TURN_S]
    began = max((one["began"] for one in own if one["kind"] == "imports"), default=begins_at)
    own = [one for one in own if one["began"] >= began]
    ended = max((one["ended"] for one in own if one["kind"] == "start"), default=began)
    return max(0.0, ended - began - sum(one["ended"] - one["began"] for one in own if one["kind"] == "takeover"))


def describe_turns(club: Club, records: list[Record]) -> dict[str, Any]:
    """The seconds of each minute. The last one ends with the run. Training during an own start does not count."""
    steps = [one for one in records if one["kind"] == "step"]
    last_step_at = max(step["ended"] for step in steps)
    turns = []
    for begins_at, pid in club.turns:
        open_s = min(TURN_S, last_step_at - begins_at)
        start_s = own_start_s(records, begins_at, pid)
        trained_s = training_s(steps, begins_at + start_s, begins_at + open_s)
        turns.append({"open": round(open_s, 1), "own_start": round(start_s, 1), "training": round(trained_s, 1)})
    open_s, start_s, trained_s = (sum(turn[key] for turn in turns) for key in ("open", "own_start", "training"))
    return {
        "turns": turns,
        "share_without_starts": round(trained_s / (open_s - start_s), 3),
        "share_with_starts": round(trained_s / open_s, 3),
    }


def run(options: argparse.Namespace, folder: Path) -> dict[str, Any]:
    task = TASKS["banking77"](task_folder(options.data, "banking77"))
    task.write(folder / "rows.jsonl")
    AutoTokenizer.from_pretrained(MODEL), AutoModelForCausalLM.from_pretrained(MODEL)  # This fills the cache.
    log = folder / "steps.jsonl"
    with (folder / "events.jsonl").open("w") as events, LocalSwarm(folder) as swarm:
        swarm.on_event = lambda peer, event: print(f"{time.time():.1f}", peer.number, json.dumps(event), file=events)
        club = Club(swarm, friends=options.friends, days=options.days)
        os.environ |= {
            "PYTHONPATH": str(Path(__file__).with_name("hooks")),
            "CLUB_UNTIL": str(options.until or "inf"),
            "CLUB_LOG": str(log),
            "CLUB_END": str(club.ends_at - TURN_S / 4 if options.alone is None else 0),
        }
        if options.alone is None:
            last = club.play(start_options(folder, options.tokens, seed=0))
        else:
            last = swarm.start_peer(*start_options(folder, options.tokens, options.alone), *OPTIONS)
            swarm.wait_for(lambda: "left" in last.newest, timeout_s=10 * WAIT_S, what="the end of the run")
        records = [json.loads(line) for line in log.read_text().splitlines()]
        if club.turns:
            print(json.dumps(describe_turns(club, records)), flush=True)
        swarm.finish()
    exported = json.loads(swarm_command("export", folder / "export", "--home", last.home, "--json"))
    model = AutoModelForCausalLM.from_pretrained(folder / "export").float()
    records = [json.loads(line) for line in log.read_text().splitlines()]
    return {
        "trained_tokens": sum(one["tokens"] for one in records if one["kind"] == "step"),
        "exported_tokens": exported["tokens"],
        "is_complete": exported["is_complete"],
        **task.score(model, AutoTokenizer.from_pretrained(folder / "export"))._asdict(),
        "warnings": [f"{NAMES[peer.number]}: {text}" for peer in swarm.peers for text in peer.warnings],
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("data", type=Path, help="the folder of public data")
    parser.add_argument("folder", type=Path, help="a new folder for the homes, the logs and the export")
    parser.add_argument("--friends", type=int, choices=(2, 4), default=4)
    parser.add_argument("--days", type=int, default=3)
    parser.add_argument("--tokens", type=int, default=100_000)
    parser.add_argument("--alone", type=int, metavar="SEED", help="train with one peer and this seed instead")
    parser.add_argument("--until", type=int, metavar="N", help="with --alone: the tokens that the club has reached")
    options = parser.parse_args()
    options.folder.mkdir(parents=True)
    print(json.dumps(run(options, options.folder.resolve())))


if __name__ == "__main__":
    main()
