"""Rounds of a swarm with far more peers than seats, while peers die and lie: is there one model, and what does a peer
spend? Simulated, with the product's averagers for all peers that apply for a seat or have one (simulators/large/).

    attempts    openers that a version needed. An opener may open up to three times, without reducers that failed
    lost        tokens of living honest peers that are neither in a commit nor in their drift
    by duty     what one peer sends and computes in a second, and with how many others it exchanges heartbeats
"""

import argparse
import asyncio
import gc
import json
import random
import statistics
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any
from unittest import mock

import torch

from benches import table as tables
from simulators.faults.harm import BROKEN
from simulators.faults.loop import Step, StepLoop, play, running
from simulators.large.swarm import LargeSwarm
from swarm.config.averaging import MAX_SEATS
from swarm.errors import ConfigError

NAME = "seats"
HELP = "20 rounds of 1,000 to 40,000 peers of which some die and some lie: one model, and work per peer (simulated)"

DUTIES = ("training", "following", "applying", "waiting")
PROBES = 8
QUICK = {"peers": [200], "seats": 8, "rounds": 8, "values": 640}
SETTLE_S = 5.0


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--peers", nargs="+", type=int, default=[1000, 10_000, 40_000], metavar="N", help="how many")
    parser.add_argument("--seats", type=int, default=MAX_SEATS, metavar="N", help=f"of the run ({MAX_SEATS})")
    parser.add_argument("--rounds", type=int, default=20, metavar="N", help="that are measured (20)")
    parser.add_argument("--dying", type=float, default=5.0, metavar="P", help="percent that die in each round (5)")
    parser.add_argument("--lying", type=float, default=20.0, metavar="P", help="percent that lie (20)")
    parser.add_argument("--uplink", type=float, default=5.0, metavar="MBIT", help="of each peer, in Mbit/s (5)")
    parser.add_argument("--values", type=int, default=16_000, metavar="N", help="of the fragment (16000)")
    parser.add_argument("--seed", type=int, default=0)


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Raises ConfigError where there is nothing to measure."""
    if options.quick:
        options = argparse.Namespace(**vars(options) | QUICK)
    shares_fit = 0 <= options.dying < 50 and 0 <= options.lying < 50
    if min(options.peers) < 2 * options.seats + PROBES or options.rounds < 1 or options.uplink <= 0 or not shares_fit:
        raise ConfigError(
            f"--peers must be at least twice --seats plus {PROBES}, --rounds and --uplink positive, --dying and --lying"
            " under 50",
            do="leave them out or change them",
        )
    torch.set_num_threads(1)
    rows = []
    for count in options.peers:
        began = time.monotonic()
        rows.append(Measurement(count, options).play() | {"seconds": round(time.monotonic() - began)})
        print(f"{count} peers: {json.dumps(rows[-1])}", flush=True)
    return {"rows": rows}


class Measurement:
    def __init__(self, count: int, options: argparse.Namespace) -> None:
        self._count, self._options = count, options
        self._cpu_s, self._peer_s, self._sent = Counter[str](), Counter[str](), Counter[str]()
        """by duty; `_peer_s`: the time that peers have spent in it"""
        self._links: defaultdict[str, list[int]] = defaultdict(list)
        self._duty_of: dict[str, str] = {}
        """by the name of an honest process, while rounds are measured"""
        self._figures: dict[str, Any] = {}

    def play(self) -> dict[str, Any]:
        def timed(function: Callable[..., object], arguments: tuple[Any, ...]) -> None:
            began = time.thread_time()
            function(*arguments)
            if duty := self._duty_of.get(running()):
                self._cpu_s[duty] += time.thread_time() - began

        def timed_step(function: Callable[..., object], arguments: tuple[Any, ...], context: Any) -> Step:
            return Step(timed, (function, arguments), context)

        BROKEN.clear()
        gc.disable()  # a collection of the whole swarm's objects would count as the time of one peer
        try:
            with mock.patch("simulators.faults.loop.Step", timed_step):
                play(self._story, random.Random(self._options.seed))
        finally:
            gc.enable()
        return self._figures

    async def _story(self, loop: StepLoop) -> None:
        options = self._options
        swarm = LargeSwarm(
            loop,
            self._count,
            seats=options.seats,
            founders=options.seats * 4 // 3,
            values=(options.values,),
            lying=options.lying / 100,
            uplink_bytes_per_s=options.uplink * 1e6 / 8,
            seed=options.seed,
        )
        while swarm.roster() is None:
            await swarm.advance(1, limit_s=300)
        swarm.join_rows(probes=PROBES)
        await swarm.advance(3, limit_s=600)  # until the first notices have spread
        first, began, sampling = swarm.state().version, loop.time(), loop.create_task(self._sample(swarm))
        period_s, committees, lying = swarm.run.averaging.min_round_s, [], []
        while swarm.state().version < first + options.rounds:
            round_began = loop.time()
            dying = swarm.rng.sample(range(self._count), round(self._count * options.dying / 100))
            for row in dying:
                loop.call_later(period_s * swarm.rng.random() if row in swarm.peers else 0.0, swarm.kill, row)
            await swarm.advance(1, limit_s=600)
            period_s = min(loop.time() - round_began, 2 * swarm.run.averaging.min_round_s)
            roster = swarm.roster()
            committee = roster.committee if roster is not None else []
            committees.append(len(committee))
            gc.collect(1)
            print(f"version {swarm.state().version}: committee of {len(committee)}, {dict(swarm.duties())}", flush=True)
            lying.append(len(swarm.liars.intersection(committee)) / max(1, len(committee)))
        sampling.cancel()
        self._duty_of, last, seconds = {}, swarm.state(), loop.time() - began
        await asyncio.sleep(SETTLE_S)
        proposals = [swarm.proposals[0, version] for version in range(first + 1, last.version + 1)]
        self._figures = {
            "peers": self._count,
            "rounds": len(proposals),
            "period_s": seconds / len(proposals),
            "attempts": [len(set(openers)) for openers in proposals],
            "openings": [len(each) for each in proposals],
            "committee": tables.spread(committees),
            "most_liars_in_committee": max(lying),
            "contributors": len(last.credit),
            "real_peers": len(swarm.checker.peers),
            "disbelieved": swarm.surplus.num_disbelieved,
            **_invariants(swarm),
            "duties": self._by_duty(),
        }

    async def _sample(self, swarm: LargeSwarm) -> None:
        counted = {peer: peer.sent_bytes.copy() for peer in swarm.honest()}
        while True:
            honest = swarm.honest()
            self._duty_of = {peer.process.name: peer.duty for peer in honest}
            await asyncio.sleep(1.0)
            for peer in honest:
                self._peer_s[peer.duty] += 1.0
                self._links[peer.duty].append(len(peer.alive()))
                self._sent += peer.sent_bytes - counted.get(peer, Counter())
                counted[peer] = peer.sent_bytes.copy()

    def _by_duty(self) -> dict[str, dict[str, float]]:
        return {
            duty: {
                "sent_bytes_per_s": self._sent[duty] / seconds,
                "cpu_share": self._cpu_s[duty] / seconds,
                "links": statistics.fmean(self._links[duty]),
                "most_links": max(self._links[duty]),
            }
            for duty in DUTIES
            if (seconds := self._peer_s[duty])
        }


def _invariants(swarm: LargeSwarm) -> dict[str, int]:
    """Whether honest peers are in one history, and what has become of their tokens."""
    checker, honest = swarm.checker, swarm.honest()
    history = checker._path_to(swarm.state().digest)
    states = [peer.averager.states()[0] for peer in honest]
    own = checker.steps[swarm.state().digest].own
    pending = sum(peer.averager.ledgers()[0].pending_tokens for peer in honest)
    views = [peer.watch.view for peer in honest]
    return {
        "histories": 1 + len({state.digest for state in states if state.digest not in history}),
        "lost_tokens": sum(peer.trained_in[0] - own.get(peer.account, 0) for peer in honest) - pending,
        "misled": sum(view is not None and view.version > swarm.state().version for view in views),
    }


def table(result: dict[str, Any]) -> str:
    rows = result["rows"]
    rounds = tables.markdown(
        [
            "peers",
            "rounds",
            "every, s",
            "histories",
            "lost tokens",
            "misled",
            "within 2 attempts",
            "most openings",
            "committee",
            "most liars in it",
            "contributors",
            "took, s",
        ],
        [
            [
                f"{row['peers']:,}",
                row["rounds"],
                f"{row['period_s']:.1f}",
                row["histories"],
                row["lost_tokens"],
                row["misled"],
                sum(count <= 2 for count in row["attempts"]),
                max(row["openings"]),
                tables.shown(row["committee"], digits=0),
                f"{row['most_liars_in_committee']:.0%}",
                row["contributors"],
                row["seconds"],
            ]
            for row in rows
        ],
    )
    work = tables.markdown(
        ["peers", "duty", "sent, kB/s", "links (most)", "CPU, ms/s"],
        [
            [
                f"{row['peers']:,}",
                duty,
                f"{one['sent_bytes_per_s'] / 1e3:.1f}",
                f"{one['links']:.0f} ({one['most_links']})",
                f"{1e3 * one['cpu_share']:.2f}",
            ]
            for row in rows
            for duty, one in row["duties"].items()
        ],
    )
    return f"{rounds}\n\n{work}"
