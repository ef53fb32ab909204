"""A simulated peer that has no averager, because it rests outside its hours or is still joining (club.py)."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

from simulators.faults.directory import Directory
from simulators.faults.endpoint import Answer
from simulators.faults.loop import StepLoop
from simulators.faults.peer import Disk, Environment
from swarm.averaging.company import Names
from swarm.averaging.takeover import Takeover
from swarm.errors import DiskFull, NetworkError, SwarmError
from swarm.network.wire.records import Rest, Status

PIECES = 4
MEET_S = 1.0
LOADING_S = 2.0
POLL_S = 0.5
CALL_S = 5.0


@dataclass
class Computer:
    """What outlasts a process."""

    peer_id: str
    name: str
    disk: Disk
    loop: StepLoop
    counts: Counter[str]
    note: Callable[[str, str], None]
    download_s: float = 1.0
    room: str = "all"
    """What its disk has room for: `all`, `empty files` or `nothing`. This concerns only a takeover."""
    has_hours: bool = True
    is_exiting: bool = False
    has_failed: bool = False
    """Whether its last takeover has failed on a full disk, so that it tries again only after a long time."""
    arrived: Counter[str] = field(default_factory=Counter)
    """The pieces of an unfinished download, by its digest."""

    def set_hours(self, begins_at: float, length_s: float, day_s: float, clock_error_s: float) -> None:
        """The hours follow its own clock, which is ahead by `clock_error_s`."""
        self._begins_at = begins_at
        self._length_s = length_s
        self._day_s = day_s
        self._clock_error_s = clock_error_s

    def is_within_hours(self) -> bool:
        return not self.has_hours or (self._now() - self._begins_at) % self._day_s < self._length_s

    def starts_at(self) -> float:
        if self.is_within_hours():
            return 0.0
        return self._begins_at + self._day_s * math.ceil((self._now() - self._begins_at) / self._day_s)

    def _now(self) -> float:
        return self.loop.time() + self._clock_error_s


class SimulatedDisk:
    """A `StoredPeer`, as peer/hours/stored_peer.py is with real files. Each write takes a moment."""

    def __init__(self, computer: Computer, process: Directory) -> None:
        self.giver = ""
        """The name of the peer whose model is being downloaded."""
        self._computer = computer
        self._disk = computer.disk
        self._process = process

    @property
    def company(self) -> Names:
        return dict(self._disk.company.peers or {})

    @property
    def model(self) -> Rest:
        return Rest(tokens=self._disk.states[0].tokens, is_whole=True) if self._disk.states else Rest()

    def is_removed(self, peer_id: str) -> bool:
        return False

    def knows(self, peer_id: str) -> bool:
        return True

    async def fetch_model(self, peer_id: str) -> None:
        computer = self._computer
        self.giver = self._process.online()[peer_id].name
        try:
            theirs = await self._ask(peer_id)
            digest = theirs["states"][0].digest
            computer.counts["downloads that were continued"] += computer.arrived[digest] > 0
            while computer.arrived[digest] < PIECES:
                await self._write(computer.download_s / PIECES)
                await self._ask(peer_id)
                computer.arrived[digest] += 1
        finally:
            self.giver = ""
        computer.arrived.clear()
        self._disk.states = theirs["states"]
        self._disk.commits = theirs["commits"]
        self._disk.paused = None
        computer.counts["models handed on"] += 1
        computer.note(computer.name, f"has the model {digest[:6]}")

    async def store_company(self, peers: Names) -> None:
        await self._write(0.02)
        self._set_company(peers)

    async def wait_for(self, peers: Names) -> None:
        if self._computer.room == "empty files":
            self._set_company(self.company | peers)
        else:
            await self.store_company(peers)

    def _set_company(self, peers: Names) -> None:
        self._disk.company = replace(self._disk.company, peers=dict(peers))
        self._computer.note(self._computer.name, f"stores the company {list(peers.values())}")

    async def _ask(self, peer_id: str) -> dict[str, Any]:
        return (await self._process.call(peer_id, "checkpoint", deadline_s=CALL_S))[0]

    async def _write(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        if self._computer.room != "all":
            self._computer.counts["writes to a full disk"] += 1
            raise DiskFull("the disk is full")


class WaitingProcess(Directory):
    """A resting peer, or the part of a join before the averager exists."""

    def __init__(self, around: Environment, computer: Computer, *, is_resting: bool) -> None:
        process = around.loop.process(f"{computer.name}{'r' if is_resting else 'j'}")
        super().__init__(around.loop, around.network, computer.peer_id, process, around.rng)
        self.is_resting = is_resting
        self.has_met = self.has_joined = False
        self._run = around.run
        self._computer = computer
        self._disk = SimulatedDisk(computer, self)
        self._awaited: list[str] = []
        self.takeover = Takeover(self.id, 1, self._disk, self, self)
        if is_resting:
            self.takeover.serve()
            self.register_handler("checkpoint", self._on_checkpoint)
        computer.has_failed = False
        around.network.arrives(self)
        process.begin(self._live())

    def known(self) -> set[str]:
        return self._computer.disk.known

    def waits_for(self) -> str:
        return " ".join([*self._awaited, self._disk.giver])

    def status(self) -> Status:
        computer = self._computer
        status = Status(run_id=self._run.run_id, name=computer.name, role="trainer")
        if not self.is_resting:
            return status
        starts_at = None if computer.is_exiting or computer.has_failed else computer.starts_at()
        rest = self._disk.model.model_copy(update={"starts_at": starts_at})
        fields = {"rest": rest, "company": self._disk.company, "leaving": True, "is_returning": True}
        return status.model_copy(update=fields)

    async def _live(self) -> None:
        self._spawn(self._beat_forever())
        for peer_id in sorted(self.known()):
            self._spawn(self.exchange_status(peer_id))
        await asyncio.sleep(MEET_S)
        self.has_met = True
        await (self._rest() if self.is_resting else self._join())

    async def _rest(self) -> None:
        while not self._computer.has_failed:
            await self._attempt(self.takeover.prepare(self.status(), may_fetch=self._run.is_private))
            await asyncio.sleep(POLL_S)

    async def _join(self) -> None:
        await self._attempt(self._fetch())
        await asyncio.sleep(LOADING_S)
        await self._attempt(self.takeover.relieve())
        self.has_joined = True

    async def _fetch(self) -> None:
        await self.takeover.await_friends(lambda names: setattr(self, "_awaited", names))
        self._awaited = []
        await self.takeover.fetch(self._loop.time())

    async def _attempt(self, step: Any) -> None:
        try:
            await step
        except NetworkError as error:
            self._computer.note(self.process.name, f"cannot take over: {error.summary}")
        except SwarmError:
            self._computer.has_failed = True

    async def _on_checkpoint(self, link: Any, header: dict[str, Any], body: bytes) -> Answer:
        disk = self._computer.disk
        return {"states": dict(disk.states), "commits": dict(disk.commits)}, b""
