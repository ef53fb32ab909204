"""One evening of three real peers in the lab, whose homes reach each other only through two relays.

Ada pauses, Bo corrects his file, Ada moves to a new home folder, the nearer relay fails for good, and an upload fills
Bo's line. After starting the run, the owner types only invitations, and exports the model at the end.
"""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from benches import options as common
from benches.labpeer import DidNotFinish, Peer, popen
from benches.public_tasks import Pair, Task
from benches.systems.relay_cost import homes
from transformers import AutoModelForCausalLM
from wanlab.lab import Lab
from wanlab.relay import running_relay

PEOPLE = ("owner", "ada", "bo")
TOKENS_PER_S = 200.0
PAUSE_S = 30
BUSY_S = 120
BUSY_QUEUE_S = 2.5
STALL_S = 400.0
WRONG_SHARE = 0.2
"""Of Bo's answers, until he corrects them"""


class Evening:
    def __init__(self, lab: Lab, folder: Path, relays: Sequence[str], tokens_per_s: float) -> None:
        self._lab = lab
        self._folder = folder
        self._program = ["benches.own_data.lab_peer", ",".join(relays), str(tokens_per_s)]
        self._homes = {name: folder / name for name in PEOPLE}
        self._peers: dict[str, Peer] = {}
        self._all_peers: list[Peer] = []

    def play(
        self, model: str, texts: Sequence[list[Pair]], *, seed: int, fail_relay: Callable[[], None]
    ) -> dict[str, Any]:
        """Leaves the owner's export in the folder. Raises DidNotFinish."""
        for name, rows in zip(PEOPLE, [*texts[:2], with_wrong_answers(texts[2])], strict=True):
            Task(rows, []).write(self._rows(name))
        owner = self._start("owner", "start", model, str(self._rows("owner")), "--no-share-text", "--seed", str(seed))
        self._wait(owner.is_ready)
        for name in PEOPLE[1:]:
            self._invite(name)
        story = {
            "pause": (0.15, self._pause),
            "corrected file": (0.25, lambda: self._correct(texts[2])),
            "new home folder": (0.35, self._move),
            "failed relay": (0.45, fail_relay),
            "busy uplink": (0.55, self._upload),
        }
        shares = {}
        for name, (share, happen) in story.items():
            self._train_to(share)
            shares[name] = round(self._share(), 2)
            print(f"  {name} at {shares[name]:.0%}, after {time.monotonic() - owner.began:.0f} s", flush=True)
            happen()
        if owner.of("complete"):
            raise DidNotFinish("the run has ended before the upload", why="the peers are too fast for so few rows")
        self._wait(lambda: not owner.is_running())
        if not json.loads(self._type("owner", "export", str(self._folder / "export"), "--json"))["is_complete"]:
            raise DidNotFinish("the export is incomplete", why=owner.how_it_ended())
        return {
            "seconds": time.monotonic() - owner.began,
            "shares": shares,
            "relayed_mb": {host: self._lab.stats()[host]["up_bytes"] / 1e6 for host in ("relay", "far")},
            "warnings": sorted({event["text"] for peer in self._all_peers for _, event in peer.of("warning")}),
        }

    def _pause(self) -> None:
        self._type("ada", "pause")
        time.sleep(PAUSE_S)
        self._type("ada", "resume")

    def _correct(self, rows: list[Pair]) -> None:
        self._stop("bo")
        Task(rows, []).write(self._rows("bo"))
        self._start("bo", "peer")

    def _move(self) -> None:
        self._stop("ada")
        self._homes["ada"] = self._folder / "ada-new"
        self._invite("ada")

    def _upload(self) -> None:
        self._lab.set_link("bo", queue_s=BUSY_QUEUE_S)
        upload = ["iperf3", "--client", self._lab.ip("backup"), "--parallel", "4", "--time", str(BUSY_S)]
        if popen(self._lab, "bo", upload, stdout=subprocess.DEVNULL).wait(STALL_S):
            raise DidNotFinish("iperf3 could not saturate the uplink")

    def _invite(self, name: str) -> None:
        line = shlex.split(self._type("owner", "invite", name, "--short", "--relay", "public"))
        self._start(name, *line[1:], "--data", str(self._rows(name)))

    def _train_to(self, share: float) -> None:
        """Wait until all three have taken part in another round, and the run has reached this share."""
        rounds = [(peer, len(peer.of("round"))) for peer in self._peers.values()]
        self._wait(lambda: all(peer.of("round")[seen:] and peer.last("progress", "tokens") for peer, seen in rounds))
        self._wait(lambda: self._share() >= share)

    def _share(self) -> float:
        owner = self._peers["owner"]
        return owner.last("progress", "swarm_tokens") / owner.last("progress", "total_tokens", 1)

    def _wait(self, condition: Callable[[], bool]) -> None:
        owner = self._peers["owner"]
        while not condition():
            time.sleep(1.0)
            for name, peer in self._peers.items():
                if peer.process.poll():
                    raise DidNotFinish(f"the peer of {name} has failed", why=peer.how_it_ended())
            if time.monotonic() - max((at for at, _ in owner.of("round")), default=owner.began) > STALL_S:
                raise DidNotFinish(f"no round for {STALL_S:.0f} s", why=owner.where())

    def _start(self, name: str, *words: str) -> Peer:
        number = len(self._all_peers)
        argv = self._command(name, *self._program, *words, "--ui", "json", "--threads", "1")
        self._peers[name] = Peer.start(self._lab, number, name, argv, errors=self._folder / f"{number}.err")
        self._all_peers.append(self._peers[name])
        return self._peers[name]

    def _stop(self, name: str) -> None:
        self._peers[name].process.terminate()
        self._wait(lambda: not self._peers[name].is_running())

    def _type(self, name: str, *words: str) -> str:
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        process = popen(self._lab, name, self._command(name, "swarm", *words), text=True, **pipes)
        output, errors = process.communicate(timeout=STALL_S)
        if process.returncode:
            raise DidNotFinish(f"swarm {words[0]} has failed", why=errors.strip())
        return output

    def _command(self, name: str, *words: str) -> list[str]:
        return ["env", "HF_HUB_OFFLINE=1", sys.executable, "-m", *words, "--home", str(self._homes[name])]

    def _rows(self, name: str) -> Path:
        return self._folder / f"{name}.jsonl"


def with_wrong_answers(rows: list[Pair]) -> list[Pair]:
    """The first answers have slipped by one row."""
    count = round(WRONG_SHARE * len(rows))
    return [(rows[index][0], rows[index + 1][1]) for index in range(count)] + rows[count:]


def play_evening(
    model: str, texts: Sequence[list[Pair]], folder: Path, *, seed: int, tokens_per_s: float | None
) -> tuple[Any, dict[str, Any]]:
    """Returns the owner's model, and figures of the evening. Raises SwarmError."""
    AutoModelForCausalLM.from_pretrained(model)  # fills the cache, since the lab has no internet
    topology = homes(*PEOPLE, up="10mbit", down="50mbit")
    servers = [replace(topology.hosts[-1], name=name, latency_s=0.02) for name in ("far", "backup")]
    topology = replace(topology, hosts=(*topology.hosts, *servers))
    with (
        common.lab(topology, name=f"evening{os.getpid()}") as lab,
        running_relay(lab, "far") as far,
        contextlib.ExitStack() as near,
    ):
        popen(lab, "backup", ["iperf3", "--server", "--one-off"], stdout=subprocess.DEVNULL)
        relays = [near.enter_context(running_relay(lab, "relay")), far]
        evening = Evening(lab, folder, relays, tokens_per_s or TOKENS_PER_S)
        figures = evening.play(model, texts, seed=seed, fail_relay=near.close)
    return AutoModelForCausalLM.from_pretrained(folder / "export").float(), figures
