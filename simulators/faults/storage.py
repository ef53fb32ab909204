"""Plays drawn faults against real files: flipped bits in states, results and commits, kills, a slow disk, and
deliveries over a link that breaks. A member trains alone or with a friend, and exports or delivers at drawn times.

Every export must be a committed model, as computed from undamaged values in memory. It must be as new as the member's
weights, unless those are damaged.
"""

import asyncio
import contextlib
import random
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, cast
from unittest import mock

from simulators.faults.fragments import layouts_with, starts_of
from simulators.faults.loop import StepLoop, play
from simulators.faults.network import Network
from simulators.faults.peer import Disk, Environment, Peer
from simulators.faults.scenario import KEYS
from simulators.faults.schedule import Schedule
from simulators.faults.shortcuts import shortcuts
from swarm.averaging.state import outer_step, vectors
from swarm.averaging.state.global_state import GlobalState
from swarm.averaging.state.state_store import StateStore
from swarm.checkpoint import checkpoint
from swarm.checkpoint.autosave import Autosave
from swarm.checkpoint.state_io import StateReader
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.errors import PeerGone, PeerRefused, StateError, SwarmError
from swarm.events import Bus, Round
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FILE_RETENTION, FULL_RETENTION
from swarm.host.spool import DiskSpool
from swarm.peer.result import delivery
from swarm.store import chunks, pull, server

ACTIONS = 14
ROUND_S = 4.0
GO_ON_S = 240.0
PIECE_BYTES = 4096
RUN = RunConfig(
    name="storage",
    fragments=2,
    model=ModelConfig(config={"model_type": "gptj"}),
    data=DataConfig(stdlib=True),
    train=TrainConfig(total_tokens=10**12, learning_rate=10.0),
    averaging=AveragingConfig(max_round_s=2 * ROUND_S, tokens_per_round=200),
)
LAYOUTS = layouts_with(Schedule.rows[: RUN.fragments])


class SlowSpool(DiskSpool):
    delay_s = 0.0

    async def run[T](self, work: Callable[[], T]) -> T:
        await asyncio.sleep(self.delay_s)
        return work()


class OpenObjectSource(delivery.DeliveryObjectSource):
    """Delivers one run to anybody."""

    def __init__(self, store: RunStore, run: RunConfig) -> None:
        super().__init__(mock.Mock(), mock.Mock(averager=None))
        self._run = run
        self._store = store

    @contextlib.contextmanager
    def _run_of(self, caller: str, request: object) -> Iterator[tuple[RunConfig, RunStore]]:
        try:
            yield self._run, self._store
        except SwarmError, OSError:
            raise PeerRefused("this peer has no such run of yours") from None


class Member(Peer):
    def save(self, states: Sequence[GlobalState] = ()) -> None:
        """The story writes its checkpoints."""


class Story:
    def __init__(self, loop: StepLoop, seed: int, folder: Path, counts: Counter[str]) -> None:
        self._rng = random.Random(f"storage {seed}")
        self._counts = counts
        self._store = RunStore(folder / "member")
        self._owner = RunStore(folder / "owner")
        for store in self._store, self._owner:
            store.folder.mkdir()
        starts = starts_of(LAYOUTS, outer_step.num_buffers(RUN))
        self.right_states = {state.digest: state for state in starts}
        self._processes: list[Peer] = []
        network = Network(loop, self._rng, loss=0.0, twice=0.0, delay_s=0.02)
        self._around = Environment(loop, network, RUN, LAYOUTS, starts, self._rng, self._processes.append)
        self._spool = SlowSpool(self._store.catch_up)
        self._disk = Disk(spool=cast(Any, self._spool))
        self._object_source = OpenObjectSource(self._store, RUN)
        self._pieces_until_break = 0
        self._newest_offered: list[GlobalState] = []
        if self._rng.random() < 0.3:
            self._disk.known = {KEYS[1].peer_id}
            self._start(Peer, 1, Disk(known={KEYS[0].peer_id}))
        self._start_member()

    async def tell(self) -> None:
        """Raises AssertionError."""
        actions = [self._flip, self._flip, self._save, self._save, self._kill, self._slow, self._export, self._deliver]
        for _ in range(ACTIONS):
            await self._wait(self._rng.uniform(0, 2 * ROUND_S))
            await self._rng.choice(actions)()
        self._spool.delay_s = 0.0
        for _ in range(int(GO_ON_S / ROUND_S)):
            before = self._member.averager.states()
            await self._wait(3 * ROUND_S)
            after = self._member.averager.states()
            if self._is_intact() and all(new.version > old.version for new, old in zip(after, before, strict=True)):
                return await self._export()
        raise AssertionError("the member commits nothing after the last fault")

    def _start(self, kind: type[Peer], number: int, disk: Disk) -> Peer:
        keep = FULL_RETENTION if number else FILE_RETENTION
        return kind(self._around, KEYS[number], disk, name=f"p{number}", holds=(0, 1), keep=keep, tokens=100, every_s=1)

    def _start_member(self) -> None:
        if saved := self._load(self._store, StateStore(FILE_RETENTION)):
            self._disk.states = {state.fragment: state for state in saved.states}
            self._disk.commits = dict(saved.commits)
        else:
            self._disk.states = {}
            self._disk.commits = {}
        self._member = self._start(Member, 0, self._disk)
        self._saving = Autosave(Bus(self._member.events.append), store=self._member.averager.context.states)

    async def _wait(self, seconds: float) -> None:
        """A peer with damaged files starts again, as in peer/process.py."""
        for _ in range(round(seconds) + 1):
            await asyncio.sleep(1)
            if self._member.averager.lacks_intact_copy():
                self._counts["returns to a checkpoint"] += 1
                self._member.kill()
                self._start_member()

    async def _flip(self) -> None:
        files = sorted([*self._store.objects.glob("fragment-*"), *self._store.catch_up.glob("[cr]*")])
        if files := [path for path in files if path.stat().st_size]:
            self._counts["flipped bits"] += 1
            with self._rng.choice(files).open("r+b") as file:
                position = self._rng.randrange(file.seek(0, 2))
                file.seek(position)
                flipped = file.read(1)[0] ^ (1 << self._rng.randrange(8))
                file.seek(position)
                file.write(bytes([flipped]))

    async def _save(self) -> None:
        if self._member.averager.is_serving:
            with contextlib.suppress(StateError):  # a flipped bit, which the peer repairs
                self._saving.write(self._store, self._member.averager, dict, num_fragments=RUN.fragments)

    async def _kill(self) -> None:
        self._counts["kills"] += 1
        self._member.kill()
        self._start_member()

    async def _slow(self) -> None:
        self._counts["slow disks"] += 1
        self._spool.delay_s = self._rng.uniform(0, 1)

    async def _export(self) -> None:
        newest = await self._save_newest()
        self._check(self._store, newest, "exports")

    async def _deliver(self) -> None:
        """The link breaks after a drawn number of pieces, and may stay broken for the rest of this delivery."""
        self._pieces_until_break = self._rng.randrange(10)
        self._newest_offered = []
        try:
            await delivery.fetch_further_state(cast(Any, self), "member", RUN, self._owner, ticket="")
        except SwarmError:
            self._counts["cut deliveries"] += 1
            self._newest_offered = []
        self._check(self._owner, self._newest_offered, "deliveries")

    async def call(self, peer_id: str, method: str, header: dict[str, Any], **options: Any) -> tuple[object, bytes]:
        """The link to the member."""
        if method == "refs" and not header.get("is_done"):
            self._newest_offered = await self._save_newest()
        elif method == "chunk":
            self._pieces_until_break -= 1
            if self._pieces_until_break < 0:
                self._pieces_until_break = self._rng.choice([-100, 5, 30]) if self._pieces_until_break == -1 else -100
                raise PeerGone("the link has closed")
        answer: tuple[object, bytes] = await getattr(self._object_source, method)(mock.Mock(waiting_bytes=0), header)
        return answer

    async def _save_newest(self) -> list[GlobalState]:
        """The states that a command may expect; none if they are damaged, or if the member is still starting."""
        await self._save()
        return self._member.averager.states() if self._member.averager.is_serving and self._is_intact() else []

    def _is_intact(self) -> bool:
        try:
            return all(len(vector[:]) for state in self._member.averager.states() for vector in state.vectors)
        except OSError:
            return False

    def _check(self, store: RunStore, newest: Sequence[GlobalState], what: str) -> None:
        found = self._load(store, StateStore())
        states = found.states if found else []
        self._counts[what] += bool(states)
        committed = {event.digest for one in self._processes for event in one.events if isinstance(event, Round)}
        for state in states:
            assert state.digest in self.right_states, f"one of the {what} has damaged weights with a valid digest"
            assert state.digest in committed or not state.version, f"one of the {what} was never committed"
        tokens = sum(state.tokens for state in states)
        assert tokens >= sum(state.tokens for state in newest), f"one of the {what} is older than the member's weights"

    def _load(self, store: RunStore, states: StateStore) -> checkpoint.Checkpoint | None:
        numels = {index: layout.numel for index, layout in enumerate(LAYOUTS)}
        reader = StateReader(numels, outer_step.num_buffers(RUN), states)
        return checkpoint.load_newest(store, reader, num_fragments=RUN.fragments)


def play_storage(seed: int, counts: Counter[str]) -> str:
    """Returns the broken rule, or an empty string. The faults and exports are added to `counts`."""
    problems = []
    advance = outer_step.advance

    async def tell(loop: StepLoop) -> None:
        story = Story(loop, seed, Path(folder), counts)

        def advance_both(run: RunConfig, state: GlobalState, *arguments: Any, **options: Any) -> GlobalState:
            if (base := story.right_states.get(state.digest)) is not None:
                in_memory: dict[str, Any] = options | {"store": StateStore()}
                right = advance(run, replace(base, credit=state.credit), *arguments, **in_memory)
                story.right_states[right.digest] = right
            return advance(run, state, *arguments, **options)

        try:
            with mock.patch.object(outer_step, "advance", advance_both):
                await story.tell()
        except AssertionError as error:
            problems.append(str(error))

    with (
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(vectors, "SMALL_VALUES", 0),
        mock.patch.object(chunks, "CHUNK_BYTES", PIECE_BYTES),
        mock.patch.object(pull, "CHUNK_BYTES", PIECE_BYTES),
        mock.patch.object(server, "CHUNK_BYTES", PIECE_BYTES),
        shortcuts(),
    ):
        problems += play(tell, random.Random(seed)).problems
    return problems[0] if problems else ""
