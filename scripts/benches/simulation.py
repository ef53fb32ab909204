"""Trains a real model on the fault simulator (simulators/faults/).

Each peer has the product's training step, text stream, scheduler and averager. Only the clock and the connections are
simulated: a step takes a given time, and bytes take time on each uplink. The processor time of rounds does not count.
"""

import asyncio
import contextlib
import copy
import gc
import itertools
import math
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Self

import torch

from benches.labpeer import DidNotFinish
from simulators.faults import loop, peer
from simulators.faults.network import Network
from simulators.faults.shortcuts import shortcuts
from simulators.faults.uplink import BYTES_PER_MBIT, Uplink
from swarm.averaging.seats.trainer_count import upload_share
from swarm.averaging.state.global_state import GlobalState
from swarm.events import Round
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.model.tensors import share_tensors
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status
from swarm.plan.needs import costs_of
from swarm.shared_data.shared_stream import ReadingReports, SharedStream, TextRows
from swarm.train.held_model import HeldModel, load_states
from swarm.train.optim.step_size import OwnStep
from swarm.train.schedule import TrainingSchedule
from swarm.train.step.training_step import TrainingStep
from swarm.train.updates import Updates

POLL_S = 0.05
STALL_S = 7200.0


@dataclass(frozen=True)
class Line:
    upload_bytes_per_s: float
    rtt_s: float
    upload_s: float | None = None
    """time to upload one round of all fragments, whatever its size; None: it follows from the rate"""
    scale: float = 1.0
    """multiplies the rate and the bytes of tensors, so that signatures weigh as little as beside a large model"""


@dataclass(frozen=True)
class PeerPlan:
    step_s: float
    joins_at: float = 0.0
    """share of the run"""
    leaves_at: float = math.inf


def replica_of(held: HeldModel) -> HeldModel:
    """A copy without global states, which shares the frozen tensors."""
    tensors = itertools.chain(held.model.parameters(), held.model.buffers())
    return copy.deepcopy(held, {id(one): one for one in tensors if not one.requires_grad} | {id(held.states): {}})


class Trainer(peer.Peer):
    """A simulated peer that takes the steps of a real one."""

    def __init__(self, swarm: Simulation, number: int, plan: PeerPlan) -> None:
        super().__init__(
            swarm.around,
            swarm.keys[number],
            peer.Disk(known={one.id for one in swarm.trainers.values()}),
            name=f"peer-{number}",
            holds=tuple(swarm.start.states),
            keep=FULL_RETENTION,
            tokens=swarm.run.train.step_tokens,
            every_s=plan.step_s,
            newcomer=bool(swarm.trainers),
        )
        held = replica_of(swarm.start)
        for name, parameter in self.parameters.items():
            parameter.data = parameter.data.view_as(held.model.get_parameter(name))
            parameter.requires_grad_()
        share_tensors(held.model, self.parameters)
        self.life = self.process.tasks[-1]
        self.trained_tokens = 0
        self.reports: ReadingReports = {}
        self._stream = swarm.open_stream(self)
        self._inner = swarm.make_inner(held)
        self._updates = Updates(swarm.run, self._inner.fragments, self.averager, TrainingSchedule(self.averager))
        self._size = OwnStep(swarm.run, held.model.config.get_text_config().hidden_size)
        self._stepping = asyncio.Lock()
        self._swarm = swarm
        self._plan = plan

    def _learns(self, fragment: int) -> torch.Tensor:
        return torch.zeros(0)

    async def at_boundary(self, function: Callable[[], Any]) -> Any:
        async with self._stepping:
            return function()

    def status(self) -> Status:
        return super().status().model_copy(update={"duty": self.averager.standby.duty})

    async def _live(self) -> None:
        averager = self.averager
        self.training = False
        self._spawn(self._beat_forever())
        await asyncio.gather(*map(self.exchange_status, sorted(self.disk.known)))
        await averager.sync_all()
        averager.start()
        await asyncio.sleep(-self._swarm.now_s)  # the first peers begin together
        while self._swarm.progress < self._plan.leaves_at:
            self.training = averager.gate.may_read() and not averager.is_complete()
            await (self._inner_step() if self.training else asyncio.sleep(POLL_S))
        self.training = False
        averager.begin_leaving()
        await averager.announce()
        await averager.wait_until_committed(deadline_s=STALL_S)
        self.kill()

    async def _inner_step(self) -> None:
        run = self.around.run
        batch = self._stream.next_batch(self._size.rows)
        self.reports = self._stream.reports()
        seconds = self._plan.step_s * self._size.rows / run.train.batch_sequences
        async with self._stepping:
            await asyncio.sleep(seconds)
            self._updates.train(self._inner, batch, scale=self._size.scale)
        self._size.record(seconds)
        self.trained_tokens += batch.numel()
        if run.averaging.method.is_lockstep:
            await self.averager.announce()
            await self.averager.wait_until_committed(deadline_s=run.averaging.max_round_s)


class Simulation(contextlib.ExitStack):
    """Use it in a `with` block. The first peer is the owner, if the run has one."""

    def __init__(
        self,
        start: HeldModel,
        rows: TextRows,
        plans: Sequence[PeerPlan],
        line: Line,
        *,
        make_inner: Callable[[HeldModel], TrainingStep] | None = None,
    ) -> None:
        super().__init__()
        run = rows.run
        self.start = start
        self.keys = [Keypair(f"{run.seed:16}{number:16}".encode()) for number in range(len(plans))]
        self.run = replace(run, access=run.access and replace(run.access, owner=self.keys[0].peer_id))
        self.make_inner = make_inner or (lambda held: TrainingStep(held.stage, held.fragments, run))
        self.trainers: dict[int, Trainer] = {}
        self.plans = list(plans)
        self._rows = rows
        rng = random.Random(run.seed)
        clock = loop.StepLoop(rng)
        network = Network(clock, rng, loss=0.0, twice=0.0, delay_s=line.rtt_s / 2)
        rate = line.upload_bytes_per_s
        if line.upload_s:
            rate = upload_share(max(2, len(plans))) * sum(costs_of(run).round_bytes) / line.upload_s
        mbit = line.scale * rate / BYTES_PER_MBIT
        network.uplinks = {key.peer_id: Uplink(clock, mbit, scale=line.scale) for key in self.keys}
        fragments = tuple(start.layouts.values()), tuple(start.states.values())
        self.around = peer.Environment(clock, network, self.run, *fragments, rng, lambda one: None)

    def __enter__(self) -> Self:
        self.enter_context(shortcuts(cached_results=4 * len(self.plans)))
        gc.enable()
        self.callback(loop.finish, self.around.loop)
        return self

    @property
    def now_s(self) -> float:
        """The time since the first step."""
        return self.around.loop.time() - loop.START_S - peer.MEET_S

    @property
    def states(self) -> list[GlobalState]:
        """Those of the peer that is furthest."""
        held = [one.averager.states() for one in self.trainers.values()]
        return max([*held, list(self.around.starts)], key=lambda states: sum(state.tokens for state in states))

    @property
    def progress(self) -> float:
        """Share of the run that all fragments have committed."""
        total = max((one.averager.total_tokens() for one in self.trainers.values()), default=1)
        return min(state.tokens for state in self.states) / total

    def run_until(self, progress: float, *, deadline_s: float = math.inf) -> None:
        """Raises DidNotFinish."""
        self.around.loop.run_until_complete(self._run_until(progress, deadline_s))

    async def _run_until(self, progress: float, deadline_s: float) -> None:
        reached_at: dict[float, float] = {}
        while self.now_s < deadline_s:
            for number, plan in enumerate(self.plans):
                if number not in self.trainers and plan.joins_at <= self.progress:
                    self.trainers[number] = Trainer(self, number, plan)
            if (reached := self.progress) >= progress:
                return
            if self.now_s - reached_at.setdefault(reached, self.now_s) > STALL_S:
                raise DidNotFinish(f"no round for {STALL_S:.0f} simulated seconds")
            for trainer in self.trainers.values():
                if trainer.life.done() and not trainer.process.dead:
                    trainer.life.result()  # raises its error
            await asyncio.sleep(POLL_S)

    def open_stream(self, trainer: Trainer, **options: Any) -> SharedStream:
        def others() -> dict[str, Any]:
            alive = trainer.alive()
            return {one.name: one.reports for one in self.trainers.values() if one.id in alive}

        return SharedStream(self._rows, reader=trainer.name, clock=lambda: self.now_s, others=others, **options)

    def model(self) -> Any:
        """A model with the global weights."""
        load_states(held := replica_of(self.start), self.states)
        return held.model

    def figures(self) -> dict[str, float]:
        """`counted` is the lowest mean share of a peer's contributions that went into commits."""
        means = [1.0]
        for trainer in self.trainers.values():
            if shares := [one.counted for one in trainer.events if isinstance(one, Round) and one.counted is not None]:
                means.append(sum(shares) / len(shares))
        tokens = sum(one.trained_tokens for one in self.trainers.values())
        return {"seconds": self.now_s, "tokens": tokens, "counted": min(means)}
