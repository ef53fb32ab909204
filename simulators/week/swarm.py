"""Friends who train a model of real size (sizes.py). Their averagers are real, and their inner steps are noise."""

import asyncio
import gc
import math
import random
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, cast
from unittest import mock

import torch

from simulators.faults import directory, loop, peer
from simulators.faults.files import LimitedSpool, SimulatedSpares
from simulators.faults.fragments import starts_of
from simulators.faults.network import Network
from simulators.faults.owner import Owner
from simulators.faults.shortcuts import shortcuts
from simulators.faults.uplink import Downlink, Uplink
from simulators.week.sizes import RealRun, scaled
from swarm.averaging import scheduler
from swarm.averaging.commits.apply import CommitApplier
from swarm.averaging.commits.messages import Commit
from swarm.averaging.decisions.common_versions import MOST_INTERVALS
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import fragment_layout
from swarm.codec.quantise import BLOCK_VALUES
from swarm.config import AccessConfig
from swarm.errors import StateError
from swarm.events import Event, Round, Warning
from swarm.host.hardware.retention import Retention
from swarm.host.hardware.write_budget import MAX_APPENDED_ROUNDS
from swarm.model.specs import FragmentSpec, TensorSpec
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status
from swarm.peer import leave
from swarm.plan.round_time import round_time
from swarm.plan.topology import Line, LineTopology

MINUTE = 60
HOUR = 3600
TICK_S = 1.0
HEARTBEAT_S = 3.0
SHORTEST_STEP_S = 3.0
"""These three are longer than in the product, since they take most of the time of a simulation"""
NOISE_OFFSETS = 100_000


class Friend(peer.Peer):
    def __init__(
        self,
        swarm: HomeSwarm,
        name: str,
        mbit: float,
        speed: float,
        holds: tuple[int, ...],
        disk: peer.Disk | None = None,
    ) -> None:
        """`speed` is a share of the GPU's. All but the first friend join through the first."""
        self.swarm = swarm
        self._speed = speed
        self.error: StateError | None = None
        self.training_s = 0.0
        self.paused_s = 0.0
        """The time for which it had the newest state, and had to wait for a round"""
        self.rounds: list[tuple[float, Round]] = []
        size = swarm.real.size
        key = swarm.key(name)
        self.uplink = Uplink(swarm.clock, mbit, scale=size.scale)
        self.uplink.downlinks = swarm.downlinks
        disk = disk or swarm.new_disk(holds)
        swarm.around.network.uplinks[key.peer_id] = self.uplink
        step_tokens = swarm.run.train.batch_sequences * swarm.run.train.sequence_length
        step_s = step_tokens / (speed * size.tokens_per_s)
        self._steps_at_once = math.ceil(SHORTEST_STEP_S / step_s)
        super().__init__(
            swarm.around,
            key,
            disk,
            name=name,
            holds=holds,
            keep=swarm.retention,
            tokens=self._steps_at_once * step_tokens,
            every_s=self._steps_at_once * step_s,
            newcomer=bool(swarm.friends),
        )

    def _build(self, keep: Retention, **options: Any) -> None:
        super()._build(keep, **{"spare_store": self.disk.spares} | options)
        self.precautions.bytes_per_day /= self.swarm.real.size.scale

    def emit(self, event: Event) -> None:
        super().emit(event)
        if isinstance(event, Round):
            self.rounds.append((self.swarm.now, event))

    async def _live(self) -> None:
        self._spawn(self._beat_forever())
        await asyncio.sleep(peer.MEET_S)
        try:
            await self.averager.sync_all()
        except StateError as error:  # the program exits with it
            self.error = error
            self.kill()
            return
        self.averager.start()
        self._spawn(self._save_long_chains_forever())
        while True:
            while not self._is_training():
                await asyncio.sleep(TICK_S)
                self.paused_s += TICK_S * self.is_up_to_date()
            await asyncio.sleep(self._every_s)
            self.training_s += self._every_s
            for index in self.holds:
                self._train(index)

    async def _save_long_chains_forever(self) -> None:
        """As checkpoint/autosave.py does with states in files."""
        while self.swarm.retention.in_files:
            await asyncio.sleep(MINUTE)
            if any(state.num_replayed_steps >= MAX_APPENDED_ROUNDS for state in self.averager.states()):
                self._save_and_count()

    def _save_and_count(self, states: Sequence[GlobalState] = ()) -> None:
        self.save(states)
        size = sum(state.num_bytes for state in self.averager.states())
        self.disk.spool.written["checkpoint"] += self.swarm.real.size.scale * size

    def _train(self, fragment: int) -> None:
        weights = self._weights[fragment]
        offset = self.around.rng.randrange(NOISE_OFFSETS)
        length = 0.2 * self.swarm.run.train.learning_rate * math.sqrt(self._steps_at_once)
        weights.add_(self.swarm.noise[offset : offset + len(weights)], alpha=length)
        self.trained_in[fragment] += self._tokens
        self.averager.trained_fragment(fragment, self._tokens)

    def _is_training(self) -> bool:
        averager = self.averager
        return self.training and averager.is_serving and averager.gate.may_read() and not averager.is_complete()

    def status(self) -> Status:
        speed = self._is_training() * self._tokens / self._every_s * len(self.holds) / self.swarm.run.fragments
        flops = self._tokens / self._every_s
        self.averager.context.record_flops(flops)
        seats = {"duty": self.averager.standby.duty, "tokens_per_s": speed, "flops": flops}
        return super().status().model_copy(update=seats)

    async def sleep(self, seconds: float) -> None:
        """Close the lid of the laptop."""
        self.process.frozen = True
        self.network.cut({self.id})
        await asyncio.sleep(seconds)
        self.network.heal({self.id})
        self.process.thaw()

    def limit_downlink(self, mbit: float) -> None:
        self.swarm.downlinks.setdefault(self.id, Downlink(mbit)).mbit = mbit

    def save_every(self, seconds: float) -> None:
        """Save the common versions, as checkpoint/autosave.py does."""

        async def save_forever() -> None:
            common = self.averager.common_versions
            while True:
                common.on_saved(seconds)
                await self.swarm.until(lambda: common.due, MOST_INTERVALS * seconds)
                if self.averager.is_serving:
                    self._save_and_count(common.due)

        self.process.begin(save_forever())

    async def exchange_all_statuses(self) -> None:
        await asyncio.gather(*map(self.exchange_status, self.alive()))

    async def stop(self) -> None:
        """Press Ctrl+C. `kill` is a loss of power."""
        if self.averager.is_serving:
            self.training = False
            self.averager.begin_leaving()
            await self.process.begin(leave.hand_over(self.averager, cast(PeerDirectory, self)))
            self.save_for_pause()
            await self.process.begin(self.averager.stop())
        self.kill()

    def start_again(self) -> Friend:
        again = Friend(self.swarm, self.name, self.uplink.mbit, self._speed, self.holds, self.disk)
        again.uplink.sent.update(self.uplink.sent)
        again.training_s = self.training_s
        again.trained_in = self.trained_in
        again.paused_s = self.paused_s
        self.swarm.friends[self.swarm.friends.index(self)] = again
        return again

    def roll_back(self) -> None:
        """`swarm run rollback`, to the owner's newest checkpoint."""
        disk = replace(self.disk, checkpoints=deque([self.disk.checkpoints[-1]]))
        Owner(self.swarm.run, self.key, disk, self.around.rng).amend("rollback")
        self.disk.amendment = disk.amendment
        self.process.begin(self._keep_amendments_forever())

    def is_up_to_date(self) -> bool:
        """Whether it lacks at most the commit that may be on its way."""
        own = {state.fragment: state.version for state in self.averager.states()}
        states = (state for one in self.swarm.friends for state in one.averager.states())
        return all(state.version <= own.get(state.fragment, math.inf) + 1 for state in states)

    def versions(self) -> list[int]:
        return [state.version for state in self.averager.states()]

    def warnings(self) -> list[str]:
        return [event.text for event in self.events if isinstance(event, Warning)]

    def credit_of(self, other: Friend) -> list[int]:
        """The tokens of `other` in each fragment of this peer's model."""
        return [state.credit.get(other.id, 0) for state in self.averager.states()]

    def interval_s(self, since: float) -> float:
        """The mean time between two commits of a fragment."""
        count = sum(at > since for at, _ in self.rounds)
        return (self.swarm.now - since) * len(self.holds) / count if count else math.inf


class HomeSwarm:
    def __init__(self, clock: loop.StepLoop, real: RealRun, seed: int, *, join: str) -> None:
        self.clock = clock
        self.real = real
        self.friends: list[Friend] = []
        self.downlinks: dict[str, Downlink] = {}
        self.has_spares = False
        """Whether the friends that are added keep spare copies"""
        self.version = 0
        """The friends that are added at once resume from a checkpoint of this version"""
        self._seed = seed
        self.run = replace(real.run, access=AccessConfig(self.key("friend0").peer_id, join))
        scale = real.size.scale
        self.retention = replace(
            real.retention,
            results_bytes=real.retention.results_bytes // scale,
            own_contribution_values=real.retention.own_contribution_values // scale,
        )
        layouts = []
        for index, count in enumerate(real.fragment_values):
            matrix = TensorSpec(f"{index}.matrix", (round(count / scale / BLOCK_VALUES), BLOCK_VALUES), False)
            layouts.append(fragment_layout(FragmentSpec(index, (index, index + 1), (matrix,))))
        largest = max(layout.numel for layout in layouts)
        self.noise = torch.randn(NOISE_OFFSETS + largest, generator=torch.Generator().manual_seed(seed))
        rng = random.Random(seed)
        network = Network(clock, rng, loss=0.0, twice=0.0, delay_s=0.02)
        starts = starts_of(tuple(layouts), outer_step.num_buffers(self.run))
        self.around = peer.Environment(clock, network, self.run, tuple(layouts), starts, rng, lambda one: None)

    @property
    def now(self) -> float:
        return self.clock.time() - loop.START_S

    def key(self, name: str) -> Keypair:
        return Keypair(f"{self._seed:16}{name:16}".encode())

    def new_disk(self, holds: tuple[int, ...]) -> peer.Disk:
        scale = self.real.size.scale
        starts = [self.around.starts[index] for index in holds]
        tokens = self.version * self.run.averaging.tokens_per_round
        resumed = starts if self.version and self.now < peer.MEET_S else []
        return peer.Disk(
            states={one.fragment: replace(one, version=self.version, tokens=tokens) for one in resumed},
            known={one.id for one in self.friends},
            trusted=frozenset({self.key("friend0").peer_id}),
            spool=LimitedSpool(scale, reserved=scale * sum(one.num_bytes for one in starts)),
            spares=SimulatedSpares(self.around.starts, scale) if self.has_spares else None,
        )

    def add(self, mbit: float, speed: float = 1.0, *, holds: tuple[int, ...] = ()) -> Friend:
        """The first friend is the owner. By default a friend holds all fragments."""
        friend = Friend(self, f"friend{len(self.friends)}", mbit, speed, holds or tuple(range(self.run.fragments)))
        self.friends.append(friend)
        return friend

    async def until(self, condition: Callable[[], object], limit_s: float) -> bool:
        """Returns whether the condition has become true within this time."""
        end = self.now + limit_s
        while not condition() and self.now < end:
            await asyncio.sleep(TICK_S)
        return bool(condition())


def _charged_arithmetic(real: RealRun) -> AbstractContextManager[object]:
    """Before each outer step, wait for as long as the forecast says that a real round computes without sending."""
    make_state = CommitApplier._make_state
    lines = LineTopology((Line("a"), Line("b")))
    keep = real.retention

    async def make_state_slowly(applier: CommitApplier, base: GlobalState, commit: Commit, *others: Any) -> GlobalState:
        is_member = applier.context.keypair.peer_id in commit.contributions
        replays = keep.replays if is_member else 1
        cost = round_time(
            lines,
            round_bytes=0,
            num_values=real.size.scale * base.weights.numel(),
            buffers=len(base.buffers),
            replayed_steps=replays * base.num_replayed_steps if keep.in_files else None,
        )
        await asyncio.sleep(cost.arithmetic_s)
        return await make_state(applier, base, commit, *others)

    return mock.patch.object(CommitApplier, "_make_state", make_state_slowly)


def play[T](story: Callable[[HomeSwarm], Awaitable[T]], real: RealRun, *, seed: int = 0, join: str = "invite") -> T:
    """Returns the result of `story`, which adds the friends. Raises AssertionError if a task of a peer has failed."""
    results = []

    async def scenario(clock: loop.StepLoop) -> None:
        results.append(await story(HomeSwarm(clock, real, seed, join=join)))

    with (
        shortcuts(),
        scaled(real.size.scale),
        _charged_arithmetic(real),
        mock.patch.object(scheduler, "TICK_S", TICK_S),
        mock.patch.object(directory, "HEARTBEAT_S", HEARTBEAT_S),
    ):
        gc.enable()  # hours of rounds leave too much garbage to keep
        problems = loop.play(scenario, random.Random(seed)).problems
    assert not problems, problems
    return results[0]
