"""A simulated peer with a text of its own. Row hashes, the owner's list, states and pace are the product's."""

import asyncio
import math
import random
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path

from simulators.faults.peer import Disk, Environment, Peer
from swarm.data.base.sample import Sample
from swarm.events import Warning
from swarm.home.run_store import RunStore
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.network.access.membership import Membership
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import SHARED_TEXT, Status
from swarm.private_data.own_rows import OwnRows, RowHashes
from swarm.private_data.pacer import TextPacer
from swarm.private_data.text_balance import BALANCE_TOPIC, TextBalance

ROW_TOKENS = 100
STEP_TOKENS = 100
LAST_ROUND_S = 10.0


@dataclass
class Computer:
    """What outlasts a process: a home folder and a file."""

    name: str
    key: Keypair
    folder: Path
    topic: str
    """The rows of different topics have nothing in common"""
    num_rows: int
    step_s: float
    line_end: str = "\n"
    is_later_stage: bool = False
    disk: Disk = field(default_factory=Disk)

    def read_rows(self, run_id: str) -> OwnRows | None:
        if not self.num_rows:
            return None
        hashes = RowHashes(run_id)
        hashes.add(Sample("", self.line_end.join(f"{self.topic} {row:04}" for row in range(self.num_rows))))
        rows = OwnRows(hashes, self.num_rows * ROW_TOKENS, RunStore(self.folder))
        rows.save()
        return rows


class Friend(Peer):
    """A later stage is only announced: the peer keeps its fragment, but reads no text."""

    def __init__(self, around: Environment, computer: Computer, *, finish_after_s: float = math.inf) -> None:
        super().__init__(
            around,
            computer.key,
            computer.disk,
            name=computer.name,
            holds=(0,),
            keep=FULL_RETENTION,
            tokens=STEP_TOKENS,
            every_s=computer.step_s,
            newcomer=bool(computer.disk.known) and not computer.disk.processes,
        )
        self.computer = computer
        self.topic = computer.topic
        self.rows = computer.read_rows(around.run.run_id)
        self.declared = self.rows.declared if self.rows is not None else None
        self.topic_steps = Counter[str]()
        self._pacer = TextPacer(around.run)
        self.balance = TextBalance(
            self.averager,
            self._pacer,
            self,
            RunStore(computer.folder),
            status=self.status,
            membership=Membership(),
            finish_after_s=finish_after_s,
        )

    def warning(self) -> str:
        """What its screen says about a wait."""
        shown = [event for event in self.events if isinstance(event, Warning) and event.topic == BALANCE_TOPIC]
        return shown[-1].text if shown and not shown[-1].is_over else ""

    async def leave(self, paused_until: float) -> None:
        self.balance.announce_pause(paused_until)
        self.training = False
        self.averager.begin_leaving()
        await asyncio.gather(*map(self.exchange_status, self.alive()))
        await self.averager.wait_until_committed(deadline_s=LAST_ROUND_S)
        self.save()
        self.kill()

    def status(self) -> Status:
        status = super().status()
        if not self.averager.is_serving:
            return status
        is_later = self.computer.is_later_stage
        presence = self.balance.presence(is_unreadable=is_later and self.rows is not None)
        return status.model_copy(update={"presence": presence, "pace": None if is_later else self.balance.pace()})

    async def _train_forever(self) -> None:
        self._spawn(self.balance.run_forever())
        await super()._train_forever()

    def _step(self, rng: random.Random) -> None:
        if not self.computer.is_later_stage:
            self._pacer.choose_text()
            self.topic_steps[self.topic if self._pacer.reads_own() else SHARED_TEXT] += 1
            self._train(0)
            self._pacer.count(STEP_TOKENS)
