"""One process of a simulated peer: a real averager with stand-ins for the endpoint, directory and training thread.
It can be killed or frozen between any two of its steps, and a new process resumes from its disk.
"""

import asyncio
import random
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import torch

from simulators.faults.directory import Directory
from simulators.faults.files import LimitedSpool, SimulatedSpares, SimulatedStates
from simulators.faults.loop import StepLoop
from simulators.faults.network import Network
from swarm.averaging.averager import Averager
from swarm.averaging.commits.colleagues import Colleagues
from swarm.averaging.commits.messages import Commit
from swarm.averaging.company import CompanyRecord
from swarm.averaging.context import RoundContext
from swarm.averaging.gate import STALLS, Reason
from swarm.averaging.spares.last_holders import Holder
from swarm.averaging.state.contribution import UnfinishedWork
from swarm.averaging.state.control import Amendment
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import RunConfig
from swarm.errors import StateError
from swarm.events import Bus, Event
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import Retention
from swarm.host.hardware.write_budget import PRECAUTION_BYTES, DailyAllowance
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import Status

BOUNDARY_S = 0.2
"""The longest wait for the training thread to reach a boundary"""
MEET_S = 5.0
AGAIN_S = 1.0
CHECKPOINT_S, KEPT_CHECKPOINTS = 6.0, 8
AMENDMENT_S = 1.0
ROUTINE = {"tick_forever", "_beat_forever", "_save_forever", "_keep_amendments_forever", "_live", "poll_forever"}
"""The tasks of an idle peer"""
HEEDED_REASONS = [reason for reason in Reason if reason is not Reason.NO_SEAT]
"""The status of this peer has no duty, so the others count on it even if it has no seat."""
STEP = 0.01
"""an inner step changes each weight by about this much"""


@dataclass
class Disk:
    """What a peer's next process finds."""

    states: dict[int, GlobalState] = field(default_factory=dict)
    commits: dict[int, list[Commit]] = field(default_factory=dict)
    """The commits that led to those states"""
    known: set[str] = field(default_factory=set)
    """peers ever met"""
    trusted: frozenset[str] = frozenset()
    """The peers that it joined through, or started the run with"""
    processes: int = 0
    """The number of its processes so far"""
    left: list[set[str]] = field(default_factory=list)
    """digests of the states in each history that it has left"""
    paused: tuple[Peer, dict[int, UnfinishedWork]] | None = None
    """the process that has paused, and its drift by fragment"""
    checkpoints: deque[dict[int, GlobalState]] = field(default_factory=lambda: deque(maxlen=KEPT_CHECKPOINTS))
    spool: LimitedSpool = field(default_factory=LimitedSpool)
    files: dict[str, GlobalState] = field(default_factory=dict)
    """snapshots and finished downloads"""
    spares: SimulatedSpares | None = None
    colleagues: list[str] = field(default_factory=list)
    company: CompanyRecord = field(default_factory=CompanyRecord)
    holders: dict[int, Holder] = field(default_factory=dict)
    amendment: Amendment | None = None
    earlier_states: dict[int, GlobalState] = field(default_factory=dict)
    """at the owner: the checkpoint to which its newest rollback returns"""

    def in_checkpoints(self) -> list[GlobalState]:
        return [state for states in [*self.checkpoints, self.earlier_states] for state in states.values()]

    def keep_left_history(self, states: Sequence[GlobalState], tokens: int) -> Path:
        self.left.append({state.digest for state in states})
        return RunStore.left_histories / f"{len(self.left):06d}"


class SavedColleagues(Colleagues):
    """Is written to a simulated disk as soon as it grows."""

    def __init__(self, disk: Disk) -> None:
        super().__init__()
        self._disk = disk
        self.add(disk.colleagues)

    def add(self, peers: Iterable[str]) -> None:
        super().add(peers)
        if self.has_grown.is_set():
            self.has_grown.clear()
            self._disk.colleagues = list(self)


@dataclass(frozen=True)
class Environment:
    """What all peers of a simulated swarm have in common."""

    loop: StepLoop
    network: Network
    run: RunConfig
    layouts: tuple[FragmentLayout, ...]
    starts: tuple[GlobalState, ...]
    rng: random.Random
    watch: Callable[[Peer], None]
    """Called with each new process before its first step"""


class Peer(Directory):
    is_honest = True

    def __init__(
        self,
        around: Environment,
        key: Keypair,
        disk: Disk,
        *,
        name: str,
        holds: tuple[int, ...],
        keep: Retention,
        tokens: int,
        every_s: float,
        newcomer: bool = False,
        **options: Any,
    ) -> None:
        """Each inner step has `tokens` and takes `every_s`. A `newcomer` waits until another peer answers it.
        `options`: further ones of its `Averager`."""
        process = around.loop.process(f"{name}.{disk.processes}")
        super().__init__(around.loop, around.network, key.peer_id, process, around.rng)
        self.around, self.key, self.disk, self.name, self.holds = around, key, disk, name, holds
        disk.processes += 1
        self.events: list[Event] = []
        self.account = process.name
        """under which the checker counts its tokens; a process that resumes after a pause takes over the one before"""
        self.trained_in = dict.fromkeys(holds, 0)
        """tokens of that account, by fragment"""
        self.has_estimated_drift = False
        """its drift is right only up to a quantization error, as after a pause in the middle of a round"""
        self.steps = dict.fromkeys(holds, 0)
        self.learns = {index: self._learns(index) for index in holds}
        self.learned = {index: torch.zeros_like(step, dtype=torch.float64) for index, step in self.learns.items()}
        """What its steps have changed. In fp32, equal steps round the same way each time, which adds up"""
        self.training = True
        self.boundaries: set[asyncio.Future[Any]] = set()
        self._tokens, self._every_s, self._newcomer = tokens, every_s, newcomer
        self.process.context.run(self._build, keep, **options)
        around.network.arrives(self)
        around.watch(self)
        self.process.begin(self._live())

    def _learns(self, fragment: int) -> torch.Tensor:
        """What this process subtracts from the weights in each inner step, fp32 [numel]. It is constant and unique to
        the process, so the checker knows exactly what was learned."""
        generator = torch.Generator().manual_seed(self.around.rng.getrandbits(62))
        layout = self.around.layouts[fragment]
        return layout.flatten(
            {slot.name: (torch.rand(slot.shape, generator=generator) + 0.5) * STEP for slot in layout.slots}
        )

    def _build(self, keep: Retention, **options: Any) -> None:
        around = self.around
        begins_run = set() if self._newcomer else {self.id}
        self.disk.trusted = self.disk.trusted or frozenset(begins_run | self.disk.known)
        layouts = {index: around.layouts[index] for index in self.holds}
        states = {index: self.disk.states.get(index, around.starts[index]) for index in self.holds}
        self._weights = {index: state.weights[:].clone() for index, state in states.items()}
        self.parameters = {
            name: torch.nn.Parameter(values, requires_grad=False)
            for index, layout in layouts.items()
            for name, values in layout.views(self._weights[index])
        }
        self._trusted = sorted(self.disk.trusted)
        self.precautions = DailyAllowance(PRECAUTION_BYTES, clock=around.loop.time)
        context = RoundContext(
            around.run,
            self.key,
            self,
            self,
            self.at_boundary,
            Bus(self.emit),
            retention=keep,
            spool=self.disk.spool,
            saved=SimulatedStates(self.disk.spool, self.disk.files, self.disk.in_checkpoints),
            nonces=around.rng,
            trusted=self._trusted,
            colleagues=SavedColleagues(self.disk),
            precautions=self.precautions,
            chance=random.Random(self.id),
        )
        self.averager = Averager(
            context,
            dict(enumerate(around.layouts)),
            states,
            self.parameters,
            commits=self.disk.commits,
            keep_left_history=self.disk.keep_left_history,
            **options,
        )
        if self.disk.paused is not None:
            self._resume(*self.disk.paused)
            self.disk.paused = None

    def _resume(self, before: Peer, unfinished: dict[int, UnfinishedWork]) -> None:
        self.account, self.learns = before.account, before.learns
        self.trained_in, self.steps, self.learned = before.trained_in, before.steps, before.learned
        self.has_estimated_drift = before.has_estimated_drift or any(w.open_contributions for w in unfinished.values())
        for index, ledger in self.averager.ledgers().items():
            ledger.resume(unfinished[index])

    def emit(self, event: Event) -> None:
        self.events.append(event)

    def trust(self, peers: Iterable[str]) -> None:
        """Trust these peers too, as after a start with their join command."""
        self.disk.trusted = self.disk.trusted.union(peers)
        self._trusted[:] = sorted(self.disk.trusted)

    # -- a peer's life ----------------------------------------------------------------------------------------------

    async def _live(self) -> None:
        """Send heartbeats, meet the other peers, download their state, and train."""
        self._spawn(self._beat_forever())
        loop = self.around.loop
        while self.is_unanswered():
            await asyncio.sleep(0.3)
        deadline = loop.time() + MEET_S
        while not self._covered() and loop.time() < deadline:
            await asyncio.sleep(0.3)
        while True:
            try:
                await self.averager.sync_all()
                break
            except StateError:
                await asyncio.sleep(AGAIN_S)  # a person starts it again
        if self.around.run.access is not None:
            await self.averager.amendment_exchange.ask_some()
            self._spawn(self._keep_amendments_forever())
        self._begin_serving()
        await self._train_forever()

    def _begin_serving(self) -> None:
        self.averager.start()
        self._spawn(self._save_forever())

    async def _train_forever(self) -> None:
        rng = random.Random(f"{self.id}/{self.process.name}")
        while True:
            await asyncio.sleep(self._every_s * rng.uniform(0.5, 1.5))
            if self.averager.gate.is_held_for(*HEEDED_REASONS):
                continue
            if self.training and not self.averager.changes().is_stopped and not self.averager.is_complete():
                self._step(rng)

    def _step(self, rng: random.Random) -> None:
        self._train(rng.choice(self.holds))

    def is_unanswered(self) -> bool:
        """Whether it is joining, and has not heard from any peer yet."""
        return self._newcomer and not self.heard

    def _covered(self) -> bool:
        held = {index for status in self.alive().values() for index in status.held()}
        return held.issuperset(range(self.around.run.fragments))

    def _train(self, fragment: int) -> None:
        before = self._weights[fragment].clone()
        self._weights[fragment].sub_(self.learns[fragment])
        self.learned[fragment] += before - self._weights[fragment]
        self.trained_in[fragment] += self._tokens
        self.steps[fragment] += 1
        self.averager.trained_fragment(fragment, self._tokens)

    async def _save_forever(self) -> None:
        while True:
            await asyncio.sleep(CHECKPOINT_S)
            self.save()

    async def _keep_amendments_forever(self) -> None:
        """As peer/health/amendment_keeper.py does with real files."""
        known, disk = self.averager.context.amendments, self.disk
        while True:
            if disk.amendment is not None:
                self.averager.amendment_exchange.take(disk.amendment)
            if not self.process.dead and known.newest is not None:
                disk.amendment = known.newest
            self.averager.amendment_exchange.poll()
            await asyncio.sleep(AMENDMENT_S)

    def save(self, states: Sequence[GlobalState] = ()) -> None:
        if not self.process.dead:  # a cancelled coroutine may still get here
            states = states or self.averager.states()
            self.disk.states |= {state.fragment: _saved(state) for state in states}
            self.disk.checkpoints.append(dict(self.disk.states))
            self.disk.commits |= self.averager.commits(states)
            if self.averager.synchronizer.unsaved:
                versions = {state.fragment: state.version for state in states}
                self.process.begin(self.averager.synchronizer.on_checkpoint(versions))

    def save_for_pause(self) -> None:
        self.save()
        unfinished = {index: ledger.unfinished() for index, ledger in self.averager.ledgers().items()}
        self.disk.paused = self, {index: replace(work, drift=work.drift[:]) for index, work in unfinished.items()}

    async def at_boundary[T](self, function: Callable[[], T]) -> T:
        done: asyncio.Future[T] = self.around.loop.create_future()
        self.boundaries.add(done)

        def pass_by() -> None:
            self.boundaries.discard(done)
            if not done.done():
                try:
                    done.set_result(function())
                except Exception as error:
                    done.set_exception(error)

        self.around.loop.call_later(BOUNDARY_S * self.around.rng.random(), pass_by)
        return await done

    def rest(self) -> None:
        """Stop training, heartbeats and new rounds. Work in progress continues."""
        for task in self.process.left():
            if task.get_coro().__name__ in ROUTINE:  # type: ignore[union-attr]
                task.cancel()

    def is_busy(self) -> bool:
        """Whether it is alive, and in a round or a download of any fragment."""
        follower = self.averager._follower
        return not self.process.dead and any(
            fragment.rounds.is_in_round() or follower.is_busy(fragment)
            for fragment in self.averager._fragments.values()
        )

    def waits_in(self) -> list[str]:
        """The stack of each of its tasks, with the innermost frame last."""
        places = []
        for task in self.process.left():
            coroutine: Any = task.get_coro()
            frames = []
            while getattr(coroutine, "cr_frame", None) is not None:
                frames.append(f"{coroutine.__name__}:{coroutine.cr_frame.f_lineno}")
                coroutine = coroutine.cr_await
            places.append(" > ".join(frames))
        return places

    # -- for the directory ------------------------------------------------------------------------------------------

    def known(self) -> set[str]:
        return self.disk.known

    def status(self) -> Status:
        spares = self.averager.spares
        return Status(
            run_id=self.around.run.run_id,
            name=self.name,
            role="trainer",
            tips=self.averager.tips(),
            pending=self.averager.pending(),
            leaving=self.averager.leaving,
            dropping=self.averager.dropping(),
            stalled=self.averager.gate.is_held_for(*STALLS),
            upload_rate=self.averager.context.upload_meter.bytes_per_s,
            abstains=self.averager.abstains(),
            caught=self.averager.context.reputation.caught(),
            tokens_per_s=self._tokens / self._every_s if self.training else 0.0,
            spares=spares.announced() if spares else [],
            spare_room_bytes=spares.room_bytes if spares else 0,
            vacancies=self.averager.last_holders.vacancies,
            rebuilds=self.averager.last_holders.rebuilds,
        )


def _saved(state: GlobalState) -> GlobalState:
    """As with a real checkpoint, a state in files no longer needs the results of its rounds."""
    if state.source is not None:
        state.source.rebase([vector[:] for vector in state.vectors])
    return state
