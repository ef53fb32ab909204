"""Four real peers for hours, with kills, pauses, partitions, an amendment and a rollback (story.py).

The run has a tiny model, shared text, and the rounds that a new run gets. In the end its owner stops it. Samples and
events go to a log as they happen, and verdict.py judges that log.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import sys
import sysconfig
import time
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any, TextIO

from wanlab.lab import Lab
from wanlab.topology import load

from benches import options as common
from benches import table as tables
from benches.labpeer import DidNotFinish
from benches.labrun import LabSwarm
from benches.soak import story
from benches.soak.samples import Sampler, final_state, have_common_commits
from benches.soak.slow_peer import MODULE, STEP_VARIABLE
from benches.soak.verdict import judge
from benches.systems import Setup
from benches.systems.ours import PORT, Ours
from swarm.config import DataConfig, ModelConfig, RunConfig
from swarm.errors import SwarmError
from swarm.new_run.settings import USUAL_SWARM, choose_rounds, choose_steps

NAME = "soak"
HELP = "four real peers for hours with kills, pauses, partitions and amendments: digests, memory and disk"

MODEL = {
    "model_type": "gptj",
    "n_layer": 2,
    "n_embd": 32,
    "n_head": 2,
    "rotary_dim": 8,
    "n_positions": 32,
    "vocab_size": 257,
    "resid_pdrop": 0.0,
    "embd_pdrop": 0.0,
    "attn_pdrop": 0.0,
    "bos_token_id": 256,
    "eos_token_id": 256,
}
NUM_FRAGMENTS, TOTAL_TOKENS = 2, 10**9
QUICK_MINUTES, FULL_STORY_MINUTES = 4.0, 30.0
SAMPLE_S, TICK_S, START_S, STOP_S = 15.0, 1.0, 900.0, 300.0
LOGGED_EVENTS = ("warning", "left", "check")


class SlowPeers(Ours):
    def command(self, setup: Setup, number: int, ips: list[str], join: list[str]) -> list[str]:
        start = ["--new-swarm", "--run", str(setup.run)] if number == story.OWNER else ["--initial-peers", *join]
        return [
            sys.executable,
            "-m",
            MODULE,
            "--ui",
            "json",
            "--home",
            str(self._home(setup, number)),
            "--threads",
            "1",
            "--listen",
            f"/ip4/{ips[number]}/tcp/{PORT + number}",
            "--join-timeout-s",
            "300",
            *start,
        ]


class Log:
    """Entries in memory, in a file, and except for samples on the screen."""

    def __init__(self, file: TextIO) -> None:
        self.began = time.monotonic()
        self.entries: list[dict[str, Any]] = []
        self._file = file
        self._copied: dict[int, int] = {}

    def add(self, kind: str, **values: Any) -> None:
        at_s = round(time.monotonic() - self.began, 1)
        self.entries.append({"kind": kind, "at_s": at_s, **values})
        print(json.dumps(self.entries[-1]), file=self._file, flush=True)
        if kind not in ("sample", "check"):
            print(f"{at_s:7.0f} s  {kind}", *values.values(), flush=True)

    def copy_events(self, swarm: LabSwarm) -> None:
        for index, life in enumerate(swarm.lives):
            lines = life.lines[self._copied.get(index, 0) :]
            self._copied[index] = self._copied.get(index, 0) + len(lines)
            for _, event in lines:
                if event.get("event") in LOGGED_EVENTS:
                    self.add(event["event"], peer=life.number, text=event.get("text") or event.get("reason"))


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--minutes", type=float, default=120.0, help="from the first common commit to the stop (120)")
    parser.add_argument("--step-s", type=float, default=0.4, metavar="S", help="sleep after each inner step (0.4)")
    parser.add_argument("--keep", type=Path, metavar="DIR", help="new folder in which the peers' homes are kept")
    parser.add_argument("--judge", action="store_true", help="only judge the log of an earlier run with this --out")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    file = options.out.with_suffix(".jsonl")
    minutes = QUICK_MINUTES if options.quick else options.minutes
    if not options.judge:
        os.environ[STEP_VARIABLE] = str(options.step_s)
        with contextlib.ExitStack() as stack:
            folder = options.keep.resolve() if options.keep else stack.enter_context(common.workspace())
            setup = Setup(write_run(folder), story.NUM_PEERS, None, folder, 0)
            lab = stack.enter_context(Lab(f"soak{os.getpid()}", load("home-100")))
            soak(stack.enter_context(LabSwarm(lab, SlowPeers(), setup)), stack.enter_context(file.open("w")), minutes)
    findings = judge([json.loads(line) for line in file.read_text().splitlines()])
    return {"log": str(file), "findings": [asdict(finding) for finding in findings]}


def write_run(folder: Path) -> Path:
    """A run on about a megabyte of Python's own sources."""
    text, library = folder / "text", Path(sysconfig.get_path("stdlib"))
    text.mkdir(parents=True)
    for source in (file for name in ("asyncio", "email", "logging") for file in (library / name).glob("*.py")):
        (text / f"{source.parent.name}-{source.stem}.txt").write_bytes(source.read_bytes())
    train = replace(choose_steps(TOTAL_TOKENS, most=32, epochs=1), batch_sequences=4, warmup_tokens=10_000)
    run = RunConfig(
        name="soak",
        model=ModelConfig(config=MODEL),
        data=DataConfig(files=[str(text / "*.txt")]),
        format=3,
        fragments=NUM_FRAGMENTS,
        train=replace(train, learning_rate=2e-3),
        share_text=True,
    )
    return common.write(replace(run, averaging=choose_rounds(run, USUAL_SWARM.upload_bytes_per_s)), folder / "run.yaml")


def soak(swarm: LabSwarm, file: TextIO, minutes: float) -> None:
    swarm.start(story.OWNER)
    swarm.wait(swarm.peers[story.OWNER].is_ready, timeout_s=START_S, what="the owner's peer")
    for number in range(1, story.NUM_PEERS):
        swarm.start(number)
    agree = functools.partial(have_common_commits, swarm, num_fragments=NUM_FRAGMENTS)
    swarm.wait(lambda: agree(since=0.0), timeout_s=START_S, what="the first commit of all peers")
    log = Log(file)
    try:
        _play(swarm, log, minutes)
        for peer in swarm.peers.values():
            peer.may_end = True
        log.add("amendment", text=story.amend(swarm, "stop"))
        if late := swarm.wait_for_the_end(timeout_s=STOP_S):
            raise DidNotFinish(f"peers {late} did not leave within {STOP_S:.0f} s after the stop")
        for number in swarm.peers:
            log.add("final", peer=number, **final_state(story.home_of(swarm, number)))
    except SwarmError as error:
        log.add("error", text=error.summary)
    log.copy_events(swarm)


def _play(swarm: LabSwarm, log: Log, minutes: float) -> None:
    sampler, sample_at = Sampler(swarm, log.began), log.began
    healed_at: float | None = None

    def watch_until(fraction: float) -> None:
        nonlocal sample_at, healed_at
        while (now := time.monotonic()) < log.began + fraction * minutes * 60:
            swarm.check()
            log.copy_events(swarm)
            if healed_at and have_common_commits(swarm, since=healed_at, num_fragments=NUM_FRAGMENTS):
                log.add("agreed", versions=swarm.peers[story.OWNER].last("progress", "versions"))
                healed_at = None
            if now >= sample_at:
                log.add("sample", **sampler.sample())
                sample_at = now + SAMPLE_S
            time.sleep(TICK_S)

    for incident in story.STORY if minutes >= FULL_STORY_MINUTES else story.SHORT_STORY:
        watch_until(incident.begins)
        healed_at = None
        log.add("begin", incident=incident.kind, peers=incident.numbers)
        story.begin(swarm, incident)
        if incident.amendment:
            watch_until((incident.begins + incident.ends) / 2)
            log.add("amendment", text=story.amend(swarm, incident.amendment))
        watch_until(incident.ends)
        story.end(swarm, incident)
        log.add("end", incident=incident.kind, peers=incident.numbers)
        healed_at = time.monotonic()
    watch_until(1.0)


def table(result: dict[str, Any]) -> str:
    words = {True: "yes", False: "NO", None: ""}
    rows = [[finding["name"], words[finding["passed"]], finding["text"]] for finding in result["findings"]]
    failed = any(finding["passed"] is False for finding in result["findings"])
    verdict = f"verdict: {'FAILED' if failed else 'passed'}; samples and events are in {result['log']}"
    return "\n".join([tables.markdown(["check", "passed", "measured"], rows), "", verdict])
