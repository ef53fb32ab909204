"""Schedules in which people stop, kill and resume their peers in any order, and passes hang.

The peers decide with the product's `LastActivePeers`, `LastHolders` and `HangWatch`, and describe their waits with its
`waiting_activity`. Besides the usual invariants, these hold:

- While training stands still, every running peer names a person who is the cause.
- No work that a resumed peer has trained is discarded, unless somebody has given `--alone`.
- A pass that is slow from the start is never reported.
- No trained fragment begins again.

There are no partitions, since running peers cannot tell one from the end of the other side.
"""

import asyncio
import math
import random
from collections.abc import Callable, Iterable
from typing import Any, cast

from simulators.faults.files import SimulatedSpares, SimulatedStart
from simulators.faults.harm import Broken
from simulators.faults.loop import StepLoop
from simulators.faults.peer import Peer
from simulators.faults.scenario import Outcome, Scenario
from simulators.faults.schedule import Crash, Fault, Hang, Join, Resume, Schedule, Stop
from swarm.averaging.company import THE_OWNER, LastActivePeers
from swarm.averaging.gate import Reason
from swarm.events import Bus
from swarm.host.hardware.retention import Retention
from swarm.model.specs import FragmentSpec
from swarm.network.access.membership import Membership
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.wire.records import Status
from swarm.peer import leave
from swarm.peer.health.hang_watch import HANG_TOPIC, STUCK_S, Computing, HangWatch
from swarm.peer.join.company_keeper import COMPANY_POLL_S
from swarm.peer.reports.report import waiting_activity
from swarm.train.meter import SPEED_WINDOW_S

FIRST_FAULT_S = 25.0
"""By then the run is past its start, in which lost layers are rebuilt"""
SILENT_S = 20.0
"""Training may stand still for this long without a name, as while a peer joins"""
SLOW_PASS_S = 150.0
SCRIPT_S = 30.0
"""After this long, a service manager starts a peer again that has exited"""


def draw_returns(seed: int) -> Schedule:
    """The same seed gives the same schedule, on every machine."""
    rng = random.Random(f"returns {seed}")
    holds: list[tuple[int, ...]] = [(0,)] * rng.choice((2, 2, 3, 3, 4))
    if has_stages := rng.random() < 0.4:
        holds = [(0,), (1,), *[(rng.randrange(2),)] * rng.randrange(2)]
    count = len(holds)
    faults: list[Fault] = []
    at_s = FIRST_FAULT_S
    if has_stages and rng.random() < 0.5:  # somebody joins in the place of a stage that is gone
        holds.append((1,))
        faults += [_departure(rng, at_s, 1), Join(at_s + rng.uniform(3.0, 15.0), count), Resume(at_s + 70.0, 1)]
        at_s += 90.0
    every_s = [rng.choice((0.5, 1.0, 2.0)) for _ in holds]
    if rng.random() < 0.35:
        for_s = rng.choice((None, rng.uniform(20.0, 80.0), rng.uniform(100.0, 200.0)))
        faults.append(Hang(at_s, rng.randrange(count), for_s))
        at_s += (for_s or rng.choice((2 * STUCK_S, 650.0))) + 10.0
    elif count > 2 and not has_stages and rng.random() < 0.4:
        every_s[-1] = SLOW_PASS_S
        at_s += SLOW_PASS_S
    may_go_alone = rng.random() < 0.15
    for _ in range(rng.randint(1, 2)):
        for peer in rng.sample(range(len(holds)), len(holds)):
            faults.append(_departure(rng, at_s, peer))
            at_s += rng.choice((0.0, rng.uniform(0.0, 2.0), rng.uniform(2.0, 25.0)))
        at_s += 10.0
        for peer in rng.sample(range(len(holds)), len(holds)):
            faults.append(Resume(at_s, peer, alone=may_go_alone and rng.random() < 0.5))
            at_s += rng.choice((rng.uniform(0.0, 3.0), rng.uniform(25.0, 40.0)))
            if rng.random() < 0.4:  # one peer trains alone
                faults.append(_departure(rng, at_s, peer))
                at_s += 10.0
        faults += [Resume(at_s + rng.uniform(0.0, 3.0), peer) for peer in range(len(holds))]
        at_s += 25.0
    return Schedule(
        seed=seed,
        holds=tuple(holds),
        little=(False,) * len(holds),
        every_s=tuple(every_s),
        bits=4,
        loss=0.0,
        twice=rng.choice((0.0, 0.02)),
        delay_s=rng.choice((0.01, 0.05, 0.2)),
        faults=tuple(sorted(faults, key=lambda fault: fault.at_s)),
        rows=(6, 6),
        has_owner=rng.random() < 0.85,
        is_private=rng.random() < 0.6,
        has_spares=rng.random() < 0.6,
    )


def _departure(rng: random.Random, at_s: float, peer: int) -> Fault:
    return Stop(at_s, peer) if rng.random() < 0.6 else Crash(at_s, peer, rng.randrange(80), None)


class ReturningPeer(Peer):
    """A stage takes a step only while all other fragments are served by peers that answer, as in a pipeline."""

    running: Callable[[], list[ReturningPeer]]

    def _build(self, keep: Retention, **options: Any) -> None:
        disk = self.disk
        self.is_resumed = disk.processes > 1
        self.goes_alone = False
        self.has_gone_alone = False
        self.has_exited = False
        """Whether it has ended by itself, and not by a kill"""
        self.hang_s = 0.0
        """How much longer its next pass takes"""
        self.stepped_at = -math.inf
        self.pass_began_at: float | None = None
        self.company: LastActivePeers | None = None
        if disk.paused is not None and not any(work.tokens for work in disk.paused[1].values()):
            disk.paused = None  # so that the tokens of this process are counted apart
        specs = [FragmentSpec(index, (index, index + 1), ()) for index in range(self.around.run.fragments)]
        super()._build(keep, spare_store=disk.spares, specs=specs, initial_model=SimulatedStart())
        self.averager.last_holders.resume(disk.holders)
        self.watch = HangWatch(self.averager.gate, Bus(self.events.append))

    def _begin_serving(self) -> None:
        self.company = LastActivePeers(self.averager, self.disk.company, Membership())
        self._poll_company(self.company)
        self._spawn(self.poll_forever(self.company))
        super()._begin_serving()

    async def poll_forever(self, company: LastActivePeers) -> None:
        while True:
            await asyncio.sleep(COMPANY_POLL_S)
            self._poll_company(company)
            computing = Computing(self.steps[self.holds[0]], self.pass_began_at is not None, self.stepped_at > 0)
            self.watch.poll(self.around.loop.time(), computing)

    def _poll_company(self, company: LastActivePeers) -> None:
        """As peer/join/company_keeper.py does with real files."""
        company.poll(self.around.loop.time(), is_leaving=self.averager.leaving)
        if self.goes_alone and company.absent:
            company.go_alone()
            self.has_gone_alone = True
        versions = {index: state.version for index, state in self.disk.states.items()}
        if not (company.is_returning or self.process.dead):
            self.disk.company = company.record(versions)
            self.disk.holders = self.averager.last_holders.known

    async def _train_forever(self) -> None:
        loop = self.around.loop
        while True:
            if not self._may_step():
                await asyncio.sleep(0.5)
                continue
            self.pass_began_at = loop.time()
            await asyncio.sleep(self._every_s)
            while self.hang_s > 0:
                self.hang_s -= 1
                await asyncio.sleep(1)
            self.pass_began_at = None
            if self.training:
                self.stepped_at = loop.time()
                for index in self.holds:
                    self._train(index)

    def _may_step(self) -> bool:
        hung = {peer.id for peer in self.running() if peer.hang_s > 0}
        others = [status for peer_id, status in self.alive().items() if peer_id not in hung]
        spans = [status.serving for status in [self.status(), *others] if not status.leaving]
        served = {index for span in spans if span is not None for index in range(*span)}
        is_whole = len(served) == self.around.run.fragments
        return is_whole and self.training and self.averager.gate.may_read()

    @property
    def is_stuck(self) -> bool:
        return self.averager.gate.is_held_for(Reason.HUNG_PASS)

    def status(self) -> Status:
        averager = self.averager
        serves = averager.is_serving and averager.gate.may_serve()
        status = super().status()
        is_idle = self.around.loop.time() - self.stepped_at > max(SPEED_WINDOW_S, 5 * self._every_s)
        return status.model_copy(update={
            "tokens_per_s": 0.0 if is_idle else status.tokens_per_s,
            "company": self.company.peers if self.company is not None else {},
            "is_returning": averager.context.is_returning,
            "is_stuck": self.is_stuck,
            "serving": [self.holds[0], self.holds[-1] + 1] if serves else None,
        })  # fmt: skip

    def waits_for(self) -> str:
        """What its user is shown, if it waits."""
        if not self.averager.is_serving:
            return self.averager.last_holders.describe()
        activity = waiting_activity(self.averager, self.status(), self.alive(), blocks=[])
        return "" if activity is None else activity.text

    async def exchange_all_statuses(self) -> None:
        await asyncio.gather(*map(self.exchange_status, self.alive()))

    async def stop(self) -> None:
        """A pass that hangs is not waited for."""
        if self.company is not None:
            self.training = False
            self.averager.begin_leaving()
            await leave.hand_over(self.averager, cast(PeerDirectory, self))
            self.save_for_pause()
            self._poll_company(self.company)
        self.has_exited = True
        self.kill()


class ReturnScenario(Scenario):
    peer_class = ReturningPeer

    def __init__(self, loop: StepLoop, schedule: Schedule, outcome: Outcome) -> None:
        super().__init__(loop, schedule, outcome)
        self._still_since = loop.time()
        for disk in self.disks if schedule.has_spares else ():
            disk.spares = SimulatedSpares(self.around.starts, 1)

    def running(self) -> list[ReturningPeer]:
        return cast(list[ReturningPeer], self.alive())

    def begin(self, number: int) -> None:
        super().begin(number)
        cast(ReturningPeer, self.peers[number]).running = self.running
        self._still_since = self.loop.time()

    def happens(self, fault: Fault) -> None:
        if not isinstance(fault, Stop | Resume | Hang):
            super().happens(fault)
            return
        peer = cast(ReturningPeer, self.peers[fault.peer])
        if isinstance(fault, Resume):
            self._resume(fault, peer)
        elif not peer.process.dead:
            self.checker.say(peer, f"{fault}")
            if isinstance(fault, Hang):
                peer.hang_s = fault.for_s or math.inf
            elif not peer.averager.leaving:
                peer.process.begin(peer.stop())

    def _resume(self, fault: Resume, before: ReturningPeer) -> None:
        if before.process.dead:
            self.begin(fault.peer)
            cast(ReturningPeer, self.peers[fault.peer]).goes_alone = fault.alone
        elif before.averager.leaving or before.process.on_step:  # it is about to end
            self.coming_back += 1
            self.loop.call_later(1.0, self._resume_later, fault)

    def _resume_later(self, fault: Resume) -> None:
        self.coming_back -= 1
        self.happens(fault)

    async def poll(self) -> None:
        await super().poll()
        for peer in self.running():
            if peer.averager.rebuilt:
                raise Broken(f"{peer.process.name} has reset a trained fragment")
            if peer.is_stuck and peer._every_s == SLOW_PASS_S:
                raise Broken(f"{peer.process.name} takes a slow pass for a hung one")
            if peer.watch.error is not None:
                self._exit_hung(peer)
            elif peer.company is not None and peer.company.strangers_ahead and not peer.averager.leaving:
                self._join_again(peer, peer.company.strangers_ahead)
        if any(peer.training for peer in self.running()):
            self._check_named()

    def _join_again(self, peer: ReturningPeer, strangers: Iterable[str]) -> None:
        """Its user follows the advice, and takes the join command of those that have replaced it."""
        self.outcome.counts["joins through a peer that had taken the layers over"] += 1
        peer.disk.trusted = peer.disk.trusted.union(strangers)
        self.happens(Stop(0.0, int(peer.name[1:])))
        self.coming_back += 1
        self.loop.call_later(SCRIPT_S, self._resume_later, Resume(0.0, int(peer.name[1:])))

    def _exit_hung(self, peer: ReturningPeer) -> None:
        self.checker.say(peer, "exits, since its pass hangs")
        peer.save()
        peer.kill()
        self.outcome.counts["hung peers that exited"] += 1
        self.coming_back += 1
        self.loop.call_later(SCRIPT_S, self._resume_later, Resume(0.0, int(peer.name[1:])))

    def _check_named(self) -> None:
        """A pass counts as training until it has hung for as long as the product waits."""
        now = self.loop.time()
        peers = [peer for peer in self.running() if peer.training]
        for peer in peers:
            if peer.pass_began_at is not None and (peer.hang_s <= 0 or now - peer.pass_began_at < STUCK_S):
                self._still_since = now
        for peer in peers:
            if now - self._still_since > SILENT_S:
                causes = [
                    f"p{number}"
                    for number, other in self.peers.items()
                    if other.process.dead or cast(ReturningPeer, other).is_stuck or not other.averager.is_serving
                ]
                if "p0" in causes:
                    causes.append(THE_OWNER)
                if not peer.is_stuck and not any(name in peer.waits_for() for name in causes):
                    raise Broken(f"training stands still, and {peer.process.name} says {peer.waits_for()!r}")
                self.outcome.counts["seconds of waiting for a named person"] += 1

    async def be_quiet(self) -> None:
        self._check_resumed_work()
        await super().be_quiet()

    def _check_resumed_work(self) -> None:
        """A kill loses what is in no checkpoint, so only the other processes count."""
        processes = cast(list[ReturningPeer], self.checker.peers)
        counts = self.outcome.counts
        went_alone = any(peer.has_gone_alone for peer in processes)
        newest = {state.fragment: state.digest for peer in self.running() for state in peer.averager.states()}
        killed = {peer.account for peer in processes if peer.process.dead and not peer.has_exited}
        for peer in processes:
            counts["resumes"] += peer.is_resumed
            counts["hung passes that were reported"] += any(
                getattr(one, "topic", "") == HANG_TOPIC for one in peer.events
            )
            if not peer.is_resumed or peer.account in killed or peer.account != peer.process.name:
                continue
            for index, trained in peer.trained_in.items():
                lost = trained - self.checker.steps[newest[index]].own.get(peer.account, 0)
                counts["resumed tokens"] += trained
                if lost and not went_alone:
                    raise Broken(f"{lost} of the {trained} tokens that {peer.process.name} has trained are discarded")
                counts["resumed tokens discarded after --alone"] += lost
