"""One round of a fragment with hundreds of holders, some of whom die in the middle: how many are in it, what each
sends, whether all come to one truth, and whether any token is lost or counted twice.

The product's own averagers, on a made-up clock and network (testing/simulated_swarm.py). As in a real crowd,
each peer knows some of the others only, and who had no place and no guide hears of the round from somebody it knows.

    in the round    of those who lived long enough to be
    sent            over what it is in a round of 64: the mean, and the most of any peer
"""

from __future__ import annotations

import argparse
import asyncio
import random
import time
from collections import Counter
from typing import Any

import torch
from benches import table as tables

from simulators.simulated_swarm import Peer, World, play
from swarm.averaging.catch_up.replay import replay_commits
from swarm.averaging.state import policy
from swarm.averaging.state.layout import fragment_layout
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import ConfigError, NetworkError
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.wire.keys import Keypair

PEERS = (64, 200, 448)
DYING = (0.0, 5.0)
KNOWN = 300
"""other peers, of each"""
QUICK_PEERS = 80
LAYOUT = fragment_layout(
    FragmentSpec(
        0,
        (0, 1),
        (
            TensorSpec("norm", (64,), needs_more_bits=True),
            TensorSpec("matrix", (64, 64), needs_more_bits=False),
        ),
    )
)
TOKENS = 100
ROUND_S = 2.0
"""in which the dying die"""
BEAT_S = 3.0
TELL_S = 1.5
"""between two looks at how far others are"""
TELLS = 40


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--peers", nargs="+", type=int, default=list(PEERS), metavar="N", help="how many holders")
    parser.add_argument(
        "--dying", nargs="+", type=float, default=list(DYING), metavar="P", help="percent that die in the round"
    )
    parser.add_argument("--seeds", type=int, default=1, help="how often, with other deaths (1)")
    parser.add_argument("--format", type=int, default=1, choices=(1, 2), help="of the run (1)")


def measure(options: argparse.Namespace) -> dict[str, Any]:
    """Raises ConfigError where there is nothing to measure."""
    if min(options.peers) < 2 or options.seeds < 1 or not all(0 <= percent < 50 for percent in options.dying):
        raise ConfigError("--peers must be at least 2, --seeds 1, --dying under 50", do="leave them out or change them")
    torch.set_num_threads(1)
    counts = sorted({min(count, QUICK_PEERS) for count in options.peers}) if options.quick else options.peers
    usual = Crowd(policy.MAX_MEMBERS, dying=0.0, seed=0, format=options.format).play()
    rows = []
    for count in counts:
        for percent in options.dying:
            began = time.monotonic()
            runs = []
            for seed in range(1 if options.quick else options.seeds):
                figures = Crowd(count, dying=percent / 100, seed=seed, format=options.format).play()
                runs.append(figures | {name: figures[name] / usual[name] for name in ("sent_mean", "sent_most")})
            row = {"peers": count, "dying_percent": percent, "seconds": round(time.monotonic() - began, 1)}
            rows.append(row | tables.spreads(runs))
            print(f"{count} holders, {percent:g} % die: {rows[-1]['seconds']} s", flush=True)
    return {"known": KNOWN, "rows": rows}


class Crowd:
    def __init__(self, count: int, *, dying: float, seed: int, format: int = 1) -> None:
        self._format = format
        self._count, self._rng = count, random.Random(seed)
        self._dying = {number for number in range(1, count) if self._rng.random() < dying}  # not who opens
        self._seed, self._sent = seed, Counter[str]()
        self._figures: dict[str, float] = {}

    def play(self) -> dict[str, float]:
        """Figures of one round."""
        play(self._story())
        return self._figures

    async def _story(self) -> None:
        run = RunConfig(
            name="crowd",
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            train=TrainConfig(total_tokens=10**12),
            averaging=AveragingConfig(tokens_per_round=10**9),
            format=self._format,
        )
        world = World(run, LAYOUT, seed=self._seed, delay_s=0.04)
        torch.manual_seed(self._seed)
        peers = [Peer(world, Keypair(f"{self._seed:8}{number:24}".encode())) for number in range(self._count)]
        for peer in peers:
            peer.averager.is_serving = True
            peer.learn(TOKENS)
            self._count_bytes(peer)
        knows = {peer.id: self._rng.sample(peers, min(KNOWN, self._count)) for peer in peers}
        beating = asyncio.ensure_future(self._beat(peers, knows))
        await asyncio.sleep(0)
        loop = asyncio.get_running_loop()
        killing = [asyncio.ensure_future(self._kill(peers[number])) for number in sorted(self._dying)]
        began = loop.time()
        first, others = peers[0], [other.id for other in knows[peers[0].id] if other is not peers[0]]
        invited = policy.select_members(others, fragment=0, version=1, most=policy.MAX_MEMBERS - 1)
        commit = await first.averager._fragments[0].rounds.opener.open(
            invited, [first.id, *invited], crowded=len(invited) < self._count - 1
        )
        took_s = loop.time() - began
        await asyncio.gather(asyncio.sleep(ROUND_S), *killing)
        alive = [peer for peer in peers if not peer.dead]
        told_s = await self._tell_the_rest(alive, knows)
        beating.cancel()
        shares = commit.contributions if commit is not None else {}
        tokens = sum(share.tokens for share in shares.values())
        left = sum(peer.averager.pending()[0] for peer in alive)
        died = sum(peer.id not in shares for peer in peers if peer.dead) * TOKENS
        self._figures = {
            "contributors": len(shares),
            "round_s": took_s,
            "told_s": told_s,
            "truths": len({peer.tip[1] for peer in alive if peer.tip[0] == 1}),
            "behind": sum(peer.tip[0] == 0 for peer in alive),
            "lost_tokens": self._count * TOKENS - tokens - left - died,
            "sent_mean": sum(self._sent.values()) / self._count,
            "sent_most": max(self._sent.values()),
        }

    async def _beat(self, peers: list[Peer], knows: dict[str, list[Peer]]) -> None:
        while True:
            now = asyncio.get_running_loop().time()
            words = {peer.id: (peer.status(), now) for peer in peers if not peer.dead}
            for peer in peers:
                peer.heard |= {other.id: words[other.id] for other in knows[peer.id] if other.id in words}
                peer.heard.pop(peer.id, None)
            await asyncio.sleep(BEAT_S)

    async def _tell_the_rest(self, alive: list[Peer], knows: dict[str, list[Peer]]) -> float:
        """Who was not in the round sees in a status that somebody is ahead, and follows. Seconds until all have."""
        for tells in range(TELLS):
            behind = [peer for peer in alive if peer.tip[0] == 0]
            if not behind:
                return tells * TELL_S
            ahead = {peer.id for peer in alive} - {peer.id for peer in behind}
            followed = []
            for peer in behind:
                told = [other for other in knows[peer.id] if other.id in ahead]
                if told:
                    followed.append(self._follow(peer, self._rng.choice(told).id))
            await asyncio.gather(*followed, asyncio.sleep(TELL_S))
        return TELLS * TELL_S

    async def _follow(self, peer: Peer, ahead: str) -> None:
        try:
            await replay_commits(peer.averager._fragments[0].applier, ahead)
        except NetworkError:
            pass  # the next heartbeat brings it up again

    async def _kill(self, peer: Peer) -> None:
        await asyncio.sleep(ROUND_S * self._rng.random())
        await peer.kill()

    def _count_bytes(self, peer: Peer) -> None:
        """Of tensors, which are what grows with the model."""
        notify, give = peer.notify, peer.methods["result"]

        async def notified(to: str, method: str, header: Any = None, body: bytes = b"", **more: Any) -> None:
            self._sent[peer.id] += len(body)
            await notify(to, method, header, body, **more)

        async def given(link: Any, header: Any, body: bytes) -> Any:
            answer = await give(link, header, body)
            self._sent[peer.id] += len(answer[1])
            return answer

        peer.notify, peer.methods["result"] = notified, given  # type: ignore[method-assign]


def table(result: dict[str, Any]) -> str:
    header = [
        "holders",
        "die, %",
        "in the round",
        "round, s",
        "all have it after, s",
        "truths",
        "left behind",
        "lost tokens",
        "sent, mean",
        "sent, most",
    ]
    rows = [
        [
            row["peers"],
            f"{row['dying_percent']:g}",
            tables.shown(row["contributors"], digits=0),
            tables.shown(row["round_s"], digits=1),
            tables.shown(row["told_s"], digits=1),
            *(tables.shown(row[name], digits=0) for name in ("truths", "behind", "lost_tokens")),
            tables.shown(row["sent_mean"], digits=2),
            tables.shown(row["sent_most"], digits=2),
        ]
        for row in result["rows"]
    ]
    legend = f"each knows {result['known']} others, 40 ms away; sent: 1 is what it is in a round of 64"
    return tables.markdown(header, rows) + "\n\n" + legend
