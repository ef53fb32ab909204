"""What happens to the four peers of `bench.py soak`, and when."""

from __future__ import annotations

import contextlib
import io
import itertools
from dataclasses import dataclass
from pathlib import Path

from benches.labpeer import DidNotFinish
from benches.labrun import LabSwarm
from swarm.cli.run import main as swarm_run
from swarm.host.control_socket import ask_peer

NUM_PEERS = 4
OWNER = 0


@dataclass(frozen=True)
class Incident:
    kind: str
    """crash, power (a crash without closed connections), pause or partition"""
    numbers: tuple[int, ...]
    """the peers that it affects; of a partition, one side"""
    begins: float
    ends: float
    """both as fractions of the duration"""
    amendment: str = ""
    """`set` or `rollback`, which the owner signs halfway through, so that it must reach a peer that was away"""


STORY = (
    Incident("crash", (1,), 0.08, 0.09),
    Incident("pause", (2,), 0.15, 0.17),
    Incident("power", (2,), 0.23, 0.26, amendment="set"),
    Incident("partition", (0, 1), 0.33, 0.39),
    Incident("crash", (OWNER,), 0.47, 0.49),
    Incident("pause", (1,), 0.56, 0.60, amendment="rollback"),
    Incident("partition", (2,), 0.67, 0.68),
    Incident("power", (1,), 0.75, 0.83),
    Incident("pause", (OWNER,), 0.89, 0.91),
)
"""Peer 3 is never restarted, so a leak has the whole duration to show"""
SHORT_STORY = (
    Incident("crash", (1,), 0.05, 0.10, amendment="set"),
    Incident("partition", (0, 1), 0.30, 0.40),
    Incident("pause", (2,), 0.62, 0.72, amendment="rollback"),
)
"""for a duration that leaves no time to recover from nine incidents"""


def home_of(swarm: LabSwarm, number: int) -> Path:
    return swarm.setup.folder / f"peer-{number}"


def begin(swarm: LabSwarm, incident: Incident) -> None:
    if incident.kind == "partition":
        for pair in _across(swarm, incident):
            swarm.lab.cut(*pair)
        return
    for number in incident.numbers:
        if incident.kind == "pause":
            ask_peer(home_of(swarm, number), "pause")
        else:
            (swarm.lab.crash if incident.kind == "crash" else swarm.lab.kill)(swarm.hosts[number])
            swarm.ended(number)


def end(swarm: LabSwarm, incident: Incident) -> None:
    if incident.kind == "partition":
        for pair in _across(swarm, incident):
            swarm.lab.heal(*pair)
        return
    for number in incident.numbers:
        if incident.kind == "pause":
            ask_peer(home_of(swarm, number), "resume")
        else:
            swarm.lab.heal(swarm.hosts[number])
            swarm.start(number, resume=True)


def amend(swarm: LabSwarm, kind: str) -> str:
    """Run `swarm run` as the owner, and return what it has changed."""
    words = {"set": ["--learning-rate", "1e-3"], "stop": []}.get(kind)
    if words is None:
        versions = [line.split()[0] for line in _swarm_run(swarm, "rollback")[1:-1]]
        words = ["--to", versions[(len(versions) - 1) // 2]]
    return _swarm_run(swarm, kind, *words)[0].partition(": ")[2]


def _swarm_run(swarm: LabSwarm, *words: str) -> list[str]:
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        code = swarm_run([*words, "--home", str(home_of(swarm, OWNER))])
    if code:
        raise DidNotFinish(f"swarm run {' '.join(words)} ended with code {code}")
    return printed.getvalue().splitlines()


def _across(swarm: LabSwarm, incident: Incident) -> list[tuple[str, str]]:
    side = [swarm.hosts[number] for number in incident.numbers]
    return list(itertools.product(side, [host for host in swarm.hosts if host not in side]))
