"""Several peers in one process: each with its own libp2p daemon, sockets, DHT node, directory and averager, as ever;
what they learn is made up, on a fragment so small that nothing but the protocol takes time.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import tempfile
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch

from benches.scale.slow_clocks import real_monotonic, slow_clocks
from swarm.averaging.averager import Averager
from swarm.averaging.commits.context import Context
from swarm.averaging.state import policy
from swarm.averaging.state.global_state import initial_state
from swarm.averaging.state.layout import FragmentLayout, fragment_layout
from swarm.config import SPOKEN_FORMATS, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import SwarmError
from swarm.events import Event, Round
from swarm.model.fragments import FragmentSpec, TensorSpec
from swarm.network.network import Network
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status
from swarm.train.loop.boundary import Boundary

LAYOUT = fragment_layout(
    FragmentSpec(
        0,
        (0, 1),
        (
            TensorSpec("norm", (64,), needs_more_bits=True),
            TensorSpec("matrix", (128, 256), needs_more_bits=False),
        ),
    )
)
"""129 blocks: every one of 64 peers owns a part"""
DEMO_ROWS = 976
"""of 256 values each: a fragment of the demo run has 250,000"""
TOKENS = 100
"""of a step"""
START_S, TELL_S = 120.0, 1.0
TRIES = 3


def run_of(task: Task) -> RunConfig:
    seats = {"seats": task.seats, "min_round_s": task.round_s} if task.demo_fragments else {}
    return RunConfig(
        name="many",
        model=ModelConfig(config={"model_type": "gptj"}),
        data=DataConfig(stdlib=True),
        seed=task.seed,
        fragments=task.demo_fragments or 1,
        train=TrainConfig(total_tokens=10**12),
        averaging=AveragingConfig(tokens_per_round=task.tokens_per_round, max_round_s=600.0, bits=task.bits, **seats),
        format=SPOKEN_FORMATS[1] if task.demo_fragments else 1,
    )


def layouts_of(run: RunConfig) -> dict[int, FragmentLayout]:
    if run.format == 1:
        return {0: LAYOUT}
    return {
        index: fragment_layout(
            FragmentSpec(
                index,
                (index, index + 1),
                (
                    TensorSpec(f"{index}.norm", (144,), needs_more_bits=True),
                    TensorSpec(f"{index}.matrix", (DEMO_ROWS, 256), needs_more_bits=False),
                ),
            )
        )
        for index in range(run.fragments)
    }


class ManyPeer:
    """One of them. All but `start` and `stop` runs on its network's thread."""

    def __init__(self, number: int, run: RunConfig, folder: Path, *, every_s: float) -> None:
        self.number, self._run, self._folder, self._every_s = number, run, folder, every_s
        keypair = Keypair(hashlib.sha256(f"many {run.seed} {number}".encode()).digest())
        self.network = Network(keypair, clock=time.time)  # `slow_clocks` may have replaced that function
        self.trained = 0
        self.rounds: list[dict[str, Any]] = []
        self._learning: asyncio.Task[None] | None = None

    def start(self, initial_peers: Sequence[str]) -> None:
        """Raises NetworkError."""
        self.network.run(
            self.network.start(
                folder=self._folder,
                listen=["/ip4/127.0.0.1/tcp/0"],
                announce=[],
                initial_peers=list(initial_peers),
                join_timeout_s=START_S,
            ),
            timeout_s=2 * START_S,
        )
        self.network.run(self._begin(initial_peers))

    async def _begin(self, initial_peers: Sequence[str]) -> None:
        network, layouts = self.network, layouts_of(self._run)
        starts = {index: initial_state(index, torch.zeros(layout.numel), 1) for index, layout in layouts.items()}
        network.start_directory(run_id=self._run.run_id, my_status=self._status)
        for maddr in initial_peers:
            network.directory.add_contact(maddr.rsplit("/", 1)[-1], [maddr])
        self._parameters = {
            name: torch.nn.Parameter(view.clone())
            for index, layout in layouts.items()
            for name, view in layout.views(starts[index].weights)
        }
        context = Context(self._run, network.keypair, network.endpoint, network.directory, Boundary(), self._hear)
        self.averager = Averager(context, layouts, starts, self._parameters)
        self.averager.start()

    async def learn(self) -> None:
        self._learning = asyncio.create_task(self._learn())

    async def _learn(self) -> None:
        rng = random.Random(self.number)
        generator = torch.Generator().manual_seed(self.number)
        # drawn once, since drawing for each step would take most of the machine
        steps = [(one, torch.randn(one.shape, generator=generator)) for one in self._parameters.values()]
        while True:
            await asyncio.sleep(self._every_s * rng.uniform(0.5, 1.5))
            if not self.averager.may_train():
                continue
            with torch.no_grad():
                for parameter, step in steps:
                    parameter.add_(step, alpha=1e-3)
            self.trained += TOKENS
            self.averager.trained(TOKENS)

    async def settle(self) -> None:
        """No more learning: what is left goes into a last round."""
        if self._learning is not None:
            self._learning.cancel()
            self._learning = None
        self.averager.leaving = True

    def _hear(self, event: Event) -> None:
        if isinstance(event, Round):
            self.rounds.append(asdict(event) | {"at": real_monotonic()})

    def _status(self) -> Status:
        averager = getattr(self, "averager", None)
        is_training = self._learning is not None and self.averager.may_train()
        seats = {"duty": averager.standby.duty, "notices": averager.standby.notices} if averager else {}
        return Status(
            run_id=self._run.run_id,
            name=f"peer {self.number}",
            role="trainer",
            maddrs=self.network.maddrs[:2],
            heads=averager.tips() if averager else [],
            pending=averager.pending() if averager else [],
            tokens=self.trained,
            tokens_per_s=TOKENS / self._every_s if is_training else 0.0,
            leaving=bool(averager and averager.leaving),
            formats=[1, self._run.format],
            **seats,
        )

    async def tell(self) -> dict[str, Any]:
        state = self.averager.states()[0]
        rounds, self.rounds = self.rounds, []
        return {
            "number": self.number,
            "known": len(self.network.directory.alive()),
            "version": state.version,
            "digest": state.digest,
            "tokens": state.tokens,
            "pending": self.averager.pending()[0],
            "trained": self.trained,
            "rounds": rounds,
            "at": real_monotonic(),
            "bytes_sent": self.network.endpoint.bytes_sent,
            "duty": self.averager.standby.duty,
        }

    async def stop_averaging(self) -> None:
        await self.settle()
        await self.averager.stop()

    def stop(self) -> None:
        with contextlib.suppress(Exception):
            self.network.run(self.stop_averaging(), timeout_s=10)
        self.network.stop()


@dataclass(frozen=True)
class Task:
    """What one process is to do."""

    first: int
    count: int
    seed: int
    every_s: float
    tokens_per_round: int
    bits: int
    places: int
    """in a round"""
    demo_fragments: int
    """0: one tiny fragment in format 1; otherwise this many of the demo's size, in the newest format"""
    seats: int
    round_s: float
    slow_factor: float
    slow_since: float
    """see `slow_clocks`"""


def started(number: int, run: RunConfig, folder: Path, every_s: float, initial_peers: Sequence[str]) -> ManyPeer:
    """Tries as often as a person would. Raises SwarmError."""
    for attempt in range(TRIES):
        peer = ManyPeer(number, run, folder, every_s=every_s)
        try:
            peer.start(initial_peers)
            break
        except SwarmError:
            peer.stop()
            if attempt + 1 == TRIES:
                raise
    return peer


def serve(task: Task, end: Connection) -> None:
    """The life of a process. `end`: gives addresses to join through (none: this process has the first peer), is told
    those of its own first peer and, once a second, of all its peers; gives "learn", "settle", "count" or "stop"."""
    if task.slow_factor > 1:
        slow_clocks(task.slow_factor, since=task.slow_since)
    torch.set_num_threads(1)
    policy.MAX_MEMBERS = task.places
    run, peers = run_of(task), []
    with tempfile.TemporaryDirectory(prefix="many-") as folder, contextlib.suppress(EOFError, OSError):
        try:
            initial = end.recv()
            if initial == "stop":
                return
            for number in range(task.first, task.first + task.count):
                peers.append(started(number, run, Path(folder), task.every_s, initial))
                initial = initial or peers[0].network.maddrs[:1]
            end.send({"maddrs": peers[0].network.maddrs[:1]})
            while True:
                if not end.poll(TELL_S):
                    end.send({"peers": [peer.network.run(peer.tell()) for peer in peers]})
                    continue
                word = end.recv()
                if word == "stop":
                    break
                if word == "count":
                    count = peers[0].network.run(peers[0].network.dht.count_peers(run.run_id))
                    keys = ("peers", "error", "look_ups") if count is not None else ()
                    end.send({"count": {key: getattr(count, key) for key in keys}})
                    continue
                for peer in peers:
                    peer.network.run(peer.learn() if word == "learn" else peer.settle())
        finally:
            stopping = [threading.Thread(target=peer.stop) for peer in peers]
            for thread in stopping:
                thread.start()
            for thread in stopping:
                thread.join()
