"""A seeded schedule of faults, and its injection into a swarm in the lab.

crash       SIGKILL; the host closes the connections, and the peer restarts after some seconds
power       the host goes silent and loses its processes; the peer restarts after some seconds
freeze      SIGSTOP, and SIGCONT after some seconds, like a closed laptop
cut         the host is silent for some seconds, and its processes keep running
partition   two halves of the swarm cannot reach each other for some seconds
"""

from __future__ import annotations

import itertools
import random
import signal
import time
from collections.abc import Sequence
from dataclasses import dataclass

from benches.labrun import LabSwarm

KINDS = ("crash", "power", "freeze", "cut", "partition")
LASTS_S = {"crash": (3, 15), "power": (5, 20), "freeze": (3, 15), "cut": (5, 20), "partition": (5, 20)}
"""Range of a uniform distribution"""
SPARED = 2
"""Number of peers that stay healthy at any time, partitions aside: if all die, there is nothing to measure"""


@dataclass(frozen=True)
class Fault:
    at_s: float
    """since the schedule began"""
    kind: str
    numbers: tuple[int, ...]
    """The affected peers; for a partition, one half"""
    lasts_s: float

    @property
    def ends_s(self) -> float:
        return self.at_s + self.lasts_s


def schedule(
    *, seed: int, seconds: float, per_hour: float, kinds: Sequence[str], num_peers: int, spare_first: bool = False
) -> list[Fault]:
    """Faults arrive as a Poisson process, each at a random healthy peer, and all end in time. `spare_first`: exempt the
    first peer, whose host runs a service that the others need."""
    rng = random.Random(seed)
    found: list[Fault] = []
    at = 0.0
    while True:
        at += rng.expovariate(per_hour / 3600)
        kind = rng.choice(list(kinds))
        lasts_s = min(rng.uniform(*LASTS_S[kind]), seconds / 4)
        order = rng.sample(range(num_peers), num_peers)
        if at + lasts_s >= seconds:
            return found
        now = [fault for fault in found if fault.ends_s > at]
        if kind == "partition":
            if not any(fault.kind == "partition" for fault in now):
                found.append(Fault(at, kind, tuple(sorted(order[: num_peers // 2])), lasts_s))
            continue
        ill = {number for fault in now if fault.kind != "partition" for number in fault.numbers}
        well = [number for number in order if number not in ill]
        victim = next((number for number in well if number or not spare_first), None)
        if victim is not None and len(well) > min(SPARED, num_peers - 1):
            found.append(Fault(at, kind, (victim,), lasts_s))


class Mischief:
    """Applies a schedule to a swarm. Call `tick` often."""

    def __init__(self, swarm: LabSwarm, faults: Sequence[Fault]) -> None:
        self.began = time.monotonic()
        self.done: list[Fault] = []
        self._swarm, self._coming, self._now = swarm, list(faults), list[Fault]()

    def tick(self) -> None:
        now_s = time.monotonic() - self.began
        for fault in [fault for fault in self._now if fault.ends_s <= now_s]:
            self._end(fault)
        while self._coming and self._coming[0].at_s <= now_s:
            self._begin(self._coming.pop(0))

    def is_over(self) -> bool:
        return not self._now and not self._coming

    def _begin(self, fault: Fault) -> None:
        swarm, lab = self._swarm, self._swarm.lab
        self._now.append(fault)
        self.done.append(fault)
        for number in fault.numbers:
            host = swarm.hosts[number]
            if fault.kind in ("crash", "power"):
                (lab.crash if fault.kind == "crash" else lab.kill)(host)
                swarm.ended(number)
            elif fault.kind == "freeze":
                swarm.signal_host(host, signal.SIGSTOP)
            elif fault.kind == "cut":
                lab.cut(host)
        if fault.kind == "partition":
            for a, b in self._across(fault):
                lab.cut(a, b)

    def _end(self, fault: Fault) -> None:
        swarm, lab = self._swarm, self._swarm.lab
        self._now.remove(fault)
        for number in fault.numbers:
            host = swarm.hosts[number]
            if fault.kind in ("power", "cut"):
                lab.heal(host)
            if fault.kind in ("crash", "power"):
                swarm.start(number, resume=True)
            elif fault.kind == "freeze":
                swarm.signal_host(host, signal.SIGCONT)
        if fault.kind == "partition":
            for a, b in self._across(fault):
                lab.heal(a, b)

    def _across(self, fault: Fault) -> list[tuple[str, str]]:
        hosts = self._swarm.hosts
        here = [hosts[number] for number in fault.numbers]
        return list(itertools.product(here, [host for host in hosts if host not in here]))
