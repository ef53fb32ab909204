"""Schedules in which friends with consecutive hours pass a model around for three days, without a mailbox.

Computers are switched off, miss days, are killed and run out of disk, and their clocks differ. The peers decide with
the product's `Takeover` and `LastActivePeers`. Besides the usual invariants, these hold:

- All work of a process that has stopped cleanly is in the final model.
- A peer that waits within its hours names a person.
- It does not wait for long if everybody is online and has room on their disk.
"""

import asyncio
import math
import random
from collections.abc import Callable
from typing import Any, cast

from simulators.faults.harm import Broken
from simulators.faults.loop import StepLoop
from simulators.faults.resting import Computer, SimulatedDisk, WaitingProcess
from simulators.faults.returns import ReturningPeer, ReturnScenario
from simulators.faults.scenario import KEYS, Outcome
from simulators.faults.schedule import Schedule
from swarm.averaging.company import THE_OWNER
from swarm.averaging.takeover import Takeover
from swarm.network.wire.records import Status

DAYS = 3
TOGETHER_S = 20.0
"""The friends train together for this long before they set their hours."""
TURN_S = 50.0
IMPORT_S = 4.0
POLL_S = 0.5
UNNAMED_S = 20.0
NEEDLESS_S = 45.0
HANDING_ON_S = 40.0


def draw_club(seed: int) -> Schedule:
    """The same seed gives the same schedule, on every machine. The scenario draws the hours and the faults."""
    rng = random.Random(f"club {seed}")
    count = rng.choice((2, 3, 4, 4))
    return Schedule(
        seed=seed,
        holds=((0,),) * count,
        little=(False,) * count,
        every_s=tuple(rng.choice((2.0, 4.0)) for _ in range(count)),
        bits=4,
        loss=0.0,
        twice=rng.choice((0.0, 0.02)),
        delay_s=rng.choice((0.01, 0.05, 0.2)),
        faults=(),
        rows=(6, 6),
        round_s=8.0,
        has_owner=True,
        is_private=rng.random() < 0.8,
    )


class ClubPeer(ReturningPeer):
    will_rest: Callable[[], bool] = staticmethod(lambda: False)
    new_givers: Callable[[], list[str]] = staticmethod(list)

    def status(self) -> Status:
        has_stepped = self.stepped_at > -math.inf
        return super().status().model_copy(update={"tokens": int(has_stepped), "will_rest": self.will_rest()})


class Member:
    """One friend's processes, one after the other, as peer/peer.py and peer/hours/callback.py start and end them."""

    def __init__(self, scenario: ClubScenario, number: int, computer: Computer) -> None:
        self.computer = computer
        self.current: ClubPeer | WaitingProcess = cast(ClubPeer, scenario.peers[number])
        self.is_on = True
        self.named_at = self.useful_at = 0.0
        """When it has last trained or named a person, and when it has last trained or had a reason to wait."""
        self._scenario = scenario
        self._number = number
        self._next_start_at = self._idle_at = 0.0
        self._hands_on_until = -math.inf
        self._watch(self.current)

    def switch_off(self) -> None:
        """Stop the peer cleanly. In a private run, it first hands the model on."""
        if self.is_on and self._scenario.around.run.is_private:
            self._hands_on_until = self._scenario.loop.time() + HANDING_ON_S
        self.is_on = False

    def kill(self, steps: int, off_s: float) -> None:
        def kill_now() -> None:
            self._scenario.checker.note(process.process.name, "is killed")
            self._scenario.outcome.counts["kills"] += 1
            self._next_start_at = self._scenario.loop.time() + off_s
            self._hands_on_until = -math.inf
            process.kill()

        process = self.current
        if not process.process.dead:
            process.process.at_step(steps, kill_now)

    def poll(self) -> None:
        now = self._scenario.loop.time()
        current = self.current
        is_due = self.is_on and self.computer.is_within_hours()
        self.computer.is_exiting = not self.is_on
        self._idle_at = self._idle_at if is_due else now
        if current.process.dead:
            self._start(now, is_due=is_due)
            return
        self._next_start_at = max(self._next_start_at, now + self._scenario.rng.uniform(0.5, 5.0))
        if isinstance(current, ClubPeer):
            is_waiting = current.company is not None and current.company.is_returning
            if not current.averager.leaving and (not is_due or (is_waiting and current.new_givers())):
                current.process.begin(current.stop())
        elif current.has_joined:
            current.kill()
            self._scenario.begin(self._number)
            self.current = cast(ClubPeer, self._scenario.peers[self._number])
            self._watch(self.current, current.takeover)
        elif current.is_resting and is_due and now < self._idle_at + IMPORT_S:
            pass  # It loads torch.
        elif current.is_resting == is_due or not (self.is_on or self._is_handing_on(current, now)):
            current.kill()
            self._hands_on_until = -math.inf if current.is_resting else self._hands_on_until

    def _is_handing_on(self, process: WaitingProcess, now: float) -> bool:
        return now < self._hands_on_until and (not process.has_met or process.takeover.successor() is not None)

    def _start(self, now: float, *, is_due: bool) -> None:
        if now >= self._next_start_at and (self.is_on or now < self._hands_on_until):
            self.current = WaitingProcess(self._scenario.around, self.computer, is_resting=not is_due)
            self._scenario.checker.note(self.current.process.name, "joins" if is_due else "rests")

    def _watch(self, peer: Any, joined_with: Takeover | None = None) -> None:
        """The takeover of a join keeps what it has tried, and goes on with the directory of the peer."""
        loop = self._scenario.loop
        takeover = joined_with or Takeover(peer.id, 1, SimulatedDisk(self.computer, peer), peer, peer)
        takeover._peers = peer
        peer.new_givers = lambda: takeover.new_givers(loop.time())
        peer.will_rest = lambda: self.is_on and not self.computer.is_within_hours()

    def waits_for(self) -> str:
        return "" if self.current.process.dead else self.current.waits_for()


class ClubScenario(ReturnScenario):
    peer_class = ClubPeer

    def __init__(self, loop: StepLoop, schedule: Schedule, outcome: Outcome) -> None:
        super().__init__(loop, schedule, outcome)
        self._members: list[Member] = []
        self._is_rough = self.rng.random() < 0.75

    async def run_scenario(self) -> None:
        count = len(self.disks)
        for number, disk in enumerate(self.disks):
            disk.known = {key.peer_id for key in KEYS[:count]} - {KEYS[number].peer_id}
            disk.company = disk.company if number else type(disk.company)({})
            self.begin(number)
        turns = list(range(count))
        if count > 2 and self.rng.random() < 0.3:  # Two friends wake together.
            turns[-1] = turns[-2]
        day_s = TURN_S * len(set(turns))
        first_day_at = self.loop.time() + TOGETHER_S
        for number, turn in enumerate(turns):
            self._add_member(number, first_day_at + turn * TURN_S, day_s)
        await asyncio.sleep(TOGETHER_S)
        await self._live_until(first_day_at + DAYS * day_s)
        await self._gather()
        await self.advance()
        await self.settle()
        await self.be_quiet()

    def _add_member(self, number: int, begins_at: float, day_s: float) -> None:
        rng = self.rng
        clock_error_s = rng.choice((0.0, rng.uniform(-3.0, 3.0), rng.uniform(-15.0, 15.0)))
        computer = Computer(
            KEYS[number].peer_id, f"p{number}", self.disks[number], self.loop, self.outcome.counts, self.checker.note
        )
        computer.set_hours(begins_at, TURN_S, day_s, clock_error_s)
        computer.download_s = rng.choice((0.5, 3.0, 12.0))
        member = Member(self, number, computer)
        self._members.append(member)
        switches_off = rng.random() < 0.3
        for day in range(DAYS):
            at = begins_at + day * day_s
            if switches_off:
                self._switch_off(member, at + TURN_S + rng.uniform(-10.0, 10.0), at + day_s - rng.uniform(0.0, 10.0))
            elif rng.random() < 0.15:  # It misses this day.
                self._switch_off(member, at - rng.uniform(0.0, TURN_S), at + TURN_S + rng.uniform(0.0, 20.0))
            if self._is_rough and rng.random() < 0.35:
                handover_at = rng.choice((at, at + TURN_S)) + rng.uniform(-2.0, 15.0)
                self._at(handover_at, member.kill, rng.randrange(60), rng.choice((2.0, 20.0, TURN_S)))
            if self._is_rough and rng.random() < 0.15:
                full_at = rng.choice((at, at + TURN_S)) - rng.uniform(0.0, 20.0)
                self._at(full_at, setattr, computer, "room", rng.choice(("empty files", "nothing")))
                self._at(full_at + rng.uniform(20.0, day_s), setattr, computer, "room", "all")

    def _switch_off(self, member: Member, at: float, until: float) -> None:
        self._at(at, member.switch_off)
        self._at(until, setattr, member, "is_on", True)

    def _at(self, moment: float, function: Callable[..., None], *arguments: object) -> None:
        def unless_over() -> None:
            if self._members[0].computer.has_hours:
                function(*arguments)

        self.loop.call_later(max(TOGETHER_S, moment - self.loop.time()), unless_over)

    async def _live_until(self, end: float) -> None:
        for member in self._members:
            member.named_at = member.useful_at = self.loop.time()
        while self.loop.time() < end:
            for _ in range(round(1 / POLL_S)):
                await asyncio.sleep(POLL_S)
                for member in self._members:
                    member.poll()
            self._check_waits()
            for peer in self.alive():
                self.checker.check(peer, 0)

    async def _gather(self) -> None:
        """In the end, all friends come online without hours."""
        for member in self._members:
            member.computer.has_hours = False
            member.computer.room = "all"
            member.is_on = True
            member.current.process.on_step.clear()
        await self._live_until(self.loop.time() + TURN_S + 10.0)
        while not all(_is_training(member.current) for member in self._members):
            await self._live_until(self.loop.time() + 2 * NEEDLESS_S)

    def _check_waits(self) -> None:
        now = self.loop.time()
        members = self._members
        is_trained = any(_is_training(member.current) for member in members)
        has_reason = any(not one.is_on or one.current.process.dead or one.computer.room != "all" for one in members)
        due = [member for member in members if member.is_on and member.computer.is_within_hours()]
        if due and members[0].computer.has_hours:
            self.outcome.counts["seconds of open hours"] += 1
            self.outcome.counts["seconds of training"] += is_trained
        for member in members:
            is_idle = member in due and not is_trained and not member.current.process.dead
            text = member.waits_for()
            if not is_idle or any(name in text for name in [THE_OWNER, *(one.computer.name for one in members)]):
                member.named_at = now
            if not is_idle or has_reason or member.computer.has_failed:
                member.useful_at = now
            if now - member.named_at > UNNAMED_S:
                raise Broken(f"{member.computer.name} does not train within its hours, and says {text!r}")
            if now - member.useful_at > NEEDLESS_S:
                raise Broken(f"{member.computer.name} waits although all are online: {text!r}")

    def _check_resumed_work(self) -> None:
        processes = cast(list[ClubPeer], self.checker.peers)
        [digest] = {state.digest for peer in self.running() for state in peer.averager.states()}
        killed = {peer.account for peer in processes if peer.process.dead and not peer.has_exited}
        for account, trained in {peer.account: peer.trained_in[0] for peer in processes}.items():
            lost = trained - self.checker.steps[digest].own.get(account, 0)
            if lost and account not in killed:
                raise Broken(f"{lost} of the {trained} tokens that {account} has trained are discarded")
            self.outcome.counts["tokens lost to kills" if lost else "tokens kept"] += lost or trained


def _is_training(process: ClubPeer | WaitingProcess) -> bool:
    if process.process.dead or not isinstance(process, ClubPeer):
        return False
    return process.training and process.company is not None and not process.company.is_returning
