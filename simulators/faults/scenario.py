"""Plays a schedule with real averagers, and checks the invariants throughout. It has five phases:

faults     as scheduled; the ledgers of each process are checked every second, and at each commit
recovery   partitions heal unless they are permanent; each process must reach a new commit or the end (I3, I5)
settling   training stops; what is not stale must get into commits that all peers agree on (I1, I2)
quiet      no task may still be waiting (I3)
ending     if the run is complete, its peers must agree on one result (ending.py)
"""

import asyncio
import logging
import math
import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from unittest import mock

import torch

from simulators.faults.ending import Ending, play_ending
from simulators.faults.fragments import layouts_with, starts_of
from simulators.faults.harm import BROKEN, Broken
from simulators.faults.insiders import Insider, check_guards, wrong_reducers
from simulators.faults.invariants import InvariantChecker
from simulators.faults.liar import Liar
from simulators.faults.long_schedule import MAX_PEERS
from simulators.faults.loop import START_S, StepLoop, play, running
from simulators.faults.network import Network
from simulators.faults.owner import Owner
from simulators.faults.peer import Disk, Environment, Peer
from simulators.faults.schedule import Amend, BusyLine, Crash, Cut, Fault, Freeze, Infiltrate, Join, Schedule, Storm
from simulators.faults.shortcuts import shortcuts
from simulators.faults.uplink import BYTES_PER_MBIT, Downlink, Uplink
from swarm.averaging.catch_up import replayer
from swarm.averaging.commits import history
from swarm.averaging.commits.messages import Commit
from swarm.averaging.state import contributor_history, outer_step, policy, vectors
from swarm.averaging.state.global_state import GlobalState
from swarm.codec import compress
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.events import Warning
from swarm.host.hardware import retention
from swarm.host.hardware.retention import FULL_RETENTION, MINIMAL_RETENTION, Retention
from swarm.network.wire.keys import Keypair
from swarm.peer.result.result_file import RunResult

MAX_ROUND_S = 8.0
GO_ON_S = 60.0
SETTLE_S = 120.0
QUIET_S = 70.0
"""The longest timeout that an idle peer may still have, for a contribution that is not needed any more"""
LOOK_S = 1.0
LAYOUTS = layouts_with(Schedule.rows)
STARTS = starts_of(LAYOUTS)
SCALE = 1000
KEYS = [Keypair(bytes([number]) * 32) for number in range(1, MAX_PEERS + 1)]


@dataclass
class Outcome:
    """What is recorded of a scenario: its figures and its log."""

    schedule: Schedule
    problem: str = ""
    """which invariant does not hold; empty: all do"""
    commits: int = 0
    versions: int = 0
    """of the fragment that has most"""
    tokens_trained: int = 0
    tokens_lost: int = 0
    """died with killed processes, or were discarded"""
    tokens_stale: int = 0
    """were discarded because they were stale, or trained on a final version"""
    left_histories: int = 0
    """times that a peer kept a history on its disk and moved to another"""
    simulated_s: float = 0.0
    going_on_s: float = 0.0
    """until the last process had a new commit, after the last fault"""
    settling_s: float = 0.0
    counts: Counter[str] = field(default_factory=Counter)
    """How often something has happened that a kind of scenario is about"""
    warnings: list[str] = field(default_factory=list)
    """that honest peers have shown to their users"""
    log: list[str] = field(default_factory=list)


class Notes(logging.Handler):
    """Copies the product's log messages to the scenario's log."""

    def __init__(self, checker: InvariantChecker) -> None:
        super().__init__()
        self._checker = checker

    def emit(self, record: logging.LogRecord) -> None:
        self._checker.note(running(), f"  ({record.getMessage()})")


class Scenario:
    peer_class = Peer

    def __init__(self, loop: StepLoop, schedule: Schedule, outcome: Outcome) -> None:
        self.loop, self.schedule, self.outcome = loop, schedule, outcome
        self.rng = random.Random(f"story {schedule.seed}")
        self.checker = InvariantChecker(log=outcome.log, is_exact=schedule.is_exact)
        self.network = Network(loop, self.rng, loss=schedule.loss, twice=schedule.twice, delay_s=schedule.delay_s)
        fragments = 1 + max(index for holds in schedule.holds for index in holds)
        is_exact, speeds = schedule.is_exact, [schedule.step_tokens / step_s for step_s in schedule.every_s]
        speed = max(speeds) if schedule.adaptive else sum(speeds)
        total_tokens = 10**12 if schedule.run_s is None else int(schedule.run_s / fragments * sum(speeds))
        access = AccessConfig(KEYS[0].peer_id, "invite" if schedule.is_private else "open")
        run = RunConfig(
            name="faults",
            fragments=fragments,
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(stdlib=True),
            train=TrainConfig(  # the size limit, which follows the rate, must not change averages
                total_tokens=total_tokens, learning_rate=10.0, final_learning_rate=1.0, warmup_tokens=0
            )
            if schedule.run_s is not None
            else TrainConfig(total_tokens=total_tokens, learning_rate=10.0),
            averaging=AveragingConfig(
                bits=schedule.bits,
                max_round_s=MAX_ROUND_S,
                robust=not is_exact,
                warm_steps=0 if is_exact else AveragingConfig.warm_steps,
                tokens_per_round=int(schedule.round_s / fragments * speed),
                adaptive=schedule.adaptive,
                long_run=schedule.long_run,
                lookahead=schedule.long_run,
            ),
            access=access if schedule.has_owner else None,
        )
        layouts = layouts_with(schedule.rows[:fragments])
        starts = starts_of(layouts, outer_step.num_buffers(run))
        fine = layouts[0].num_fine_blocks
        contribution_mbit = compress.usual_bytes(fine, layouts[0].num_blocks - fine, schedule.bits) / BYTES_PER_MBIT
        for key, upload_s in zip(KEYS, schedule.upload_s, strict=False):
            # The scale keeps the lists of commits small beside the tensors, as they are in a real run.
            self.network.uplinks[key.peer_id] = Uplink(loop, SCALE * contribution_mbit / upload_s, scale=SCALE)
        self.around = Environment(loop, self.network, run, layouts, starts, self.rng, self.checker.watch)
        self.peers: dict[int, Peer] = {}
        """the newest process of each peer"""
        self.coming_back = 0
        """The number of crashed peers that will restart"""
        self.disks = [Disk() for _ in schedule.holds]
        if schedule.homes:
            self._draw_homes(SCALE * contribution_mbit)
        self.insiders: list[Insider] = []
        self.owner = Owner(run, KEYS[0], self.disks[0], self.rng)
        self.checker.on_step = self.on_step
        self.next_cuts: list[tuple[Cut, set[str]]] = []
        """partitions that begin with the next commit, and their sides"""

    def _draw_homes(self, contribution_mbit: float) -> None:
        rng = random.Random(f"homes {self.schedule.seed}")
        downlinks: dict[str, Downlink] = {}
        for number, (key, disk) in enumerate(zip(KEYS, self.disks, strict=False)):
            uplink = Uplink(self.loop, 20 * contribution_mbit, scale=SCALE)
            self.network.uplinks.setdefault(key.peer_id, uplink).downlinks = downlinks
            downlinks[key.peer_id] = Downlink(rng.choice((5, 20, 100)) * contribution_mbit)
            if not self.keep(number).in_files:
                disk.spool.free = rng.choice((1.5, 3, math.inf)) * self.around.starts[0].num_bytes

    # -- a swarm and its faults -------------------------------------------------------------------------------------

    async def run_scenario(self) -> None:
        first = [number for number in range(len(self.schedule.holds)) if number not in self.schedule.late]
        for number in first:
            self.disks[number].known = {KEYS[other].peer_id for other in first if other != number}
            self.begin(number)
        liar = Liar(self.around, [KEYS[number].peer_id for number in first], self.rng) if self.schedule.liar else None
        for fault in self.schedule.faults:
            self.loop.call_later(fault.at_s, self.happens, fault)
        began = self.loop.time()
        while self.loop.time() - began < self.schedule.until_s or self.coming_back:
            await self.poll()
        for peer in self.alive():
            peer.process.on_step.clear()
            peer.process.thaw()
        self.network.loss = self.network.twice = 0.0
        await self.advance()
        if self.schedule.steady_versions:
            await self.advance_steadily()
        if self.schedule.ends_with_stop:
            await self.stop_run()
        await self.settle()
        for insider in self.insiders:
            insider.kill()
        if liar is not None:
            liar.process.kill()
            self.network.dies(liar)
        await self.be_quiet()
        self.end_run()

    def end_run(self) -> None:
        for side in self.sides():
            if side and all(peer.averager.is_serving and peer.averager.is_complete() for peer in side):
                averager = side[0].averager
                changes = averager.changes()
                proposals = [
                    (peer.key, RunResult(amendment=changes.number, final=peer.averager.tips())) for peer in side
                ]
                play_ending(
                    Ending(self.schedule.seed, self.around.run, proposals, averager.total_tokens(), changes.is_stopped)
                )

    def begin(self, number: int) -> None:
        """A new process of a peer."""
        schedule = self.schedule
        self.peers[number] = self.peer_class(
            self.around,
            KEYS[number],
            self.disks[number],
            name=f"p{number}",
            holds=schedule.holds[number],
            keep=self.keep(number),
            tokens=schedule.step_tokens,
            every_s=schedule.every_s[number],
            newcomer=number in schedule.late and not self.disks[number].processes,
        )
        self.checker.say(self.peers[number], "begins")

    def keep(self, number: int) -> Retention:
        keep = MINIMAL_RETENTION if self.schedule.little[number] else FULL_RETENTION
        keep = replace(keep, in_files=self.schedule.in_files and number % 3 < 2)
        fine, blocks = self.around.layouts[0].num_fine_blocks, self.around.layouts[0].num_blocks
        round_bytes = compress.max_size(fine, blocks - fine, self.schedule.bits)
        return replace(keep, results_bytes=round_bytes) if self.schedule.large else keep

    def alive(self) -> list[Peer]:
        return [peer for _, peer in sorted(self.peers.items()) if not peer.process.dead]

    def happens(self, fault: Fault) -> None:
        if isinstance(fault, Join):
            living = self.alive()
            if not living:
                self.loop.call_later(1.0, self.happens, fault)
                return
            through, disk = self.rng.choice(living), self.disks[fault.peer]
            disk.known, disk.trusted = {through.id}, through.disk.trusted | {through.id}
            self.begin(fault.peer)
        elif isinstance(fault, Infiltrate):
            self.insiders.append(
                Insider(
                    self.around,
                    len(self.insiders),
                    fault.lie,
                    through=self.rng.choice(self.alive()),
                    tokens=self.schedule.step_tokens,
                    honest_s=fault.honest_s,
                )
            )
        elif isinstance(fault, Amend):
            self.checker.say(None, f"{fault}")
            self.owner.amend(fault.kind)
        elif isinstance(fault, Cut):
            side = {KEYS[number].peer_id for number in fault.side}
            side |= {insider.id for insider in self.insiders if fault.with_insiders}
            if fault.at_commit:
                self.next_cuts.append((fault, side))
                self.loop.call_later(2 * self.schedule.round_s, self.begin_next_cuts)  # there may be no commit
            else:
                self.cut(fault, side)
            if fault.for_s is not None:
                self.loop.call_later(fault.for_s, self.heal, side)
        elif isinstance(fault, BusyLine):
            self.fill_uplink(fault)
        elif isinstance(fault, Storm):
            self.checker.say(None, f"{fault}")
            self.network.storms.append(fault.loss)
            self.loop.call_later(fault.for_s, self.network.storms.remove, fault.loss)
        elif isinstance(fault, Crash | Freeze):
            peer = self.peers.get(fault.peer)
            if peer is None or peer.process.dead:
                return
            act = partial(self.crash, fault) if isinstance(fault, Crash) else partial(self.freeze, fault)
            peer.process.at_step(fault.steps, lambda: act(peer))

    def fill_uplink(self, fault: BusyLine) -> None:
        """Rounds get a third of the time to adapt, and must make a commit in the rest."""

        def clear(commits_before: int) -> None:
            self.checker.say(None, "the line is free again")
            del self.network.queues_s[KEYS[fault.peer].peer_id]
            is_training = any(peer.averager.is_serving and not peer.averager.is_complete() for peer in self.alive())
            if is_training and len(self.checker.steps) == commits_before:
                BROKEN.append(f"I3: no commit during {fault}")

        def count_commits() -> None:
            self.loop.call_later(fault.for_s * 2 / 3, clear, len(self.checker.steps))

        self.checker.say(None, f"{fault}")
        self.network.queues_s[KEYS[fault.peer].peer_id] = fault.queue_s
        self.loop.call_later(fault.for_s / 3, count_commits)

    def on_step(self, base: GlobalState, state: GlobalState) -> None:
        self.owner.check_step(base, state)
        self.begin_next_cuts(self.checker.steps[state.digest].commit)

    def begin_next_cuts(self, commit: Commit | None = None) -> None:
        while self.next_cuts:
            fault, side = self.next_cuts.pop()
            if commit is not None and len(side) == 1 and (limited := self.checker.limited_members(commit)):
                side.clear()  # in place, since `heal` has the same set
                side.add(limited[0])
            self.cut(fault, side)

    def cut(self, fault: Cut, side: set[str]) -> None:
        self.checker.say(None, f"{fault}: {sorted(peer.name for peer in self.alive() if peer.id in side)}")
        self.network.cut(side)

    def heal(self, side: set[str]) -> None:
        self.checker.say(None, "the connection is restored")
        self.network.heal(side)

    def crash(self, fault: Crash, peer: Peer) -> None:
        if not peer.process.dead:
            self.checker.say(peer, f"{'pauses' if fault.is_clean else 'dies'} at its step {peer.process.steps}")
            if fault.is_clean:
                peer.save_for_pause()
            peer.kill()
            if fault.back_s is not None:
                self.coming_back += 1
                self.loop.call_later(fault.back_s, self.come_back, fault.peer)

    def come_back(self, number: int) -> None:
        self.coming_back -= 1
        self.begin(number)

    def freeze(self, fault: Freeze, peer: Peer) -> None:
        self.checker.say(peer, f"freezes at its step {peer.process.steps} for {fault.for_s:.1f} s")
        peer.process.frozen = True
        self.loop.call_later(fault.for_s, self.thaw, peer)

    def thaw(self, peer: Peer) -> None:
        self.checker.say(peer, "thaws")
        peer.process.thaw()

    # -- what must hold ---------------------------------------------------------------------------------------------

    async def poll(self) -> None:
        await asyncio.sleep(LOOK_S)
        if BROKEN:
            raise Broken(BROKEN[0])
        for peer in self.alive():
            for fragment in peer.averager.held():
                self.checker.check(peer, fragment)
            check_guards(peer, self.insiders)

    async def wait(self, condition: Callable[[], bool], *, limit_s: float, what: Callable[[], str]) -> float:
        """Seconds until it holds. Raises Broken."""
        began = self.loop.time()
        while not condition():
            if self.loop.time() - began > limit_s:
                raise Broken(f"I3: not within {limit_s:.0f} s: {what()}")
            await self.poll()
        return self.loop.time() - began

    def tips(self) -> dict[tuple[str, int], str]:
        """(process, fragment) -> digest"""
        return {
            (peer.process.name, state.fragment): state.digest
            for peer in self.alive()
            for state in peer.averager.states()
        }

    async def advance(self) -> None:
        self.checker.say(None, "no more faults")
        self.introduce()
        first = self.tips()
        moved: set[tuple[str, int]] = set()

        def all_have_moved() -> bool:
            self.introduce()
            stranded = self.stranded() | {peer.process.name for peer in self.alive() if peer.averager.is_complete()}
            moved.update(key for key, digest in self.tips().items() if first.get(key) != digest or key[0] in stranded)
            joined = all(peer.averager.is_serving or peer.process.name in self.stranded() for peer in self.alive())
            return joined and moved >= self.tips().keys() and all(map(self.is_amended, self.alive()))

        self.outcome.going_on_s = await self.wait(
            all_have_moved,
            limit_s=GO_ON_S,
            what=lambda: f"a new commit at {sorted(self.tips().keys() - moved)}, a join, or an amendment",
        )

    async def advance_steadily(self) -> None:
        """Peers abstain after a fault, which hides rounds that cannot get a majority. Each fragment has its own goal,
        since one that has had fewer rounds than another never makes up for them."""

        def versions(fragment: int) -> list[int]:
            states = [state for peer in self.alive() for state in peer.averager.states()]
            return [state.version for state in states if state.fragment == fragment]

        abstaining = {(peer, index) for peer in self.alive() for index in peer.holds}

        def all_have_voted() -> bool:  # not necessarily at once: a peer abstains again after each download
            abstaining.intersection_update((peer, index) for peer in self.alive() for index in peer.averager.abstains())
            return not abstaining

        await self.wait(all_have_voted, limit_s=GO_ON_S, what=lambda: "a vote")
        fragments = range(self.around.run.fragments)
        goals = [max(versions(fragment)) + self.schedule.steady_versions for fragment in fragments]

        def all_have_advanced() -> bool:
            is_complete = all(peer.averager.is_complete() for peer in self.alive())
            return is_complete or all(min(versions(fragment)) >= goals[fragment] for fragment in fragments)

        await self.wait(
            all_have_advanced, limit_s=GO_ON_S, what=lambda: f"versions {goals}: {list(map(versions, fragments))}"
        )

    async def stop_run(self) -> None:
        self.happens(Amend(0.0, "stop"))
        await self.wait(
            lambda: all(peer.averager.is_complete() for peer in self.alive()),
            limit_s=GO_ON_S,
            what=lambda: f"the stop at {[peer.name for peer in self.alive() if not peer.averager.is_complete()]}",
        )

    def is_amended(self, peer: Peer) -> bool:
        """Whether the owner's changes hold. A stop needs no commit, but all others get one while peers train."""
        wanted = self.owner.changes
        if wanted.is_stopped:
            return all(one.control.changes.rollback_number == wanted.rollback_number for one in peer.averager.states())
        return all(state.control.changes == wanted for state in peer.averager.states())

    def introduce(self) -> None:
        """Give a peer that knows no living peer an address, as a friend would. A starter that has never trained with
        the others takes them for strangers, so its user joins through one of them, as its warning advises."""
        for peer in self.alive():
            others = self.reachable(peer)
            if others and not peer.disk.known & set(others):
                peer.disk.known.add(others[0])
            if self.schedule.late and peer.disk.trusted == {peer.id} and peer.id not in self.checker.accompanied:
                peer.trust(others[:1])

    def reachable(self, peer: Peer) -> list[str]:
        return [other.id for other in self.alive() if other is not peer and self.network.can_talk(peer.id, other.id)]

    def stranded(self) -> set[str]:
        """Joining processes that a permanent partition separates from all other peers."""
        return {peer.process.name for peer in self.alive() if peer.is_unanswered() and not self.reachable(peer)}

    async def settle(self) -> None:
        self.checker.say(None, "nobody trains any more")
        for peer in [*self.alive(), *self.insiders]:
            peer.training = False
            peer.averager.begin_leaving()

        def is_settled() -> bool:
            if any(any(peer.averager.pending()) or not self.is_amended(peer) for peer in self.alive()):
                return False
            return all(
                len({peer.averager._fragments[index].ledger.state.digest for peer in side if index in peer.holds}) <= 1
                for side in self.sides()
                for index in range(self.around.run.fragments)
            )

        def where() -> str:
            return "; ".join(
                f"{peer.process.name} at {[(s.version, s.digest[:6], s.tokens) for s in peer.averager.states()]} with "
                f"{peer.averager.pending()} pending{'' if self.is_amended(peer) else ', not amended'}"
                for peer in self.alive()
            )

        self.outcome.settling_s = await self.wait(is_settled, limit_s=SETTLE_S, what=where)

    def sides(self) -> list[list[Peer]]:
        return [
            [peer for number, peer in sorted(self.peers.items()) if number in side and not peer.process.dead]
            for side in self.schedule.sides()
        ]

    async def be_quiet(self) -> None:
        for side in self.sides():
            for fragment in range(self.around.run.fragments):
                self.checker.check_agreement(side, fragment)
        for peer in self.alive():
            peer.rest()
        await self.wait(
            lambda: not any(peer.process.left() or peer.is_busy() for peer in self.checker.peers),
            limit_s=QUIET_S,
            what=lambda: "; ".join(
                f"{peer.process.name} still waits in {place}"
                for peer in self.checker.peers
                for place in [*peer.waits_in(), *(["a round"] if peer.is_busy() else [])]
            ),
        )


def outcome_of(schedule: Schedule, *, notes: bool = False, kind: type[Scenario] = Scenario) -> Outcome:
    """Play a schedule. A broken invariant is reported in the outcome; only bugs of the simulation raise an exception.
    `notes`: include the product's log messages."""
    outcome = Outcome(schedule)
    BROKEN.clear()
    scenarios: list[Scenario] = []

    async def told(loop: StepLoop) -> None:
        scenario = kind(loop, schedule, outcome)
        scenarios.append(scenario)
        handler, log = Notes(scenario.checker), logging.getLogger("swarm")
        level, handlers = log.level, log.handlers
        if notes:
            log.handlers = [handler]
            log.setLevel(logging.INFO)
        try:
            await scenario.run_scenario()
        except Broken as broken:
            outcome.problem = str(broken)
            outcome.log += [f"nobody asked for {problem}" for problem in loop.problems]
            outcome.log += [
                f"{peer.process.name} waits in {place}" for peer in scenario.alive() for place in peer.waits_in()
            ]
        finally:
            log.handlers = handlers
            log.setLevel(level)

    with (
        mock.patch.object(policy, "MAX_MEMBERS", schedule.places),
        mock.patch.object(policy, "FEW_REDUCERS", schedule.reducers),
        mock.patch.object(history, "KEPT_COMMITS", schedule.kept_commits),
        mock.patch.object(contributor_history, "MAX_ENTRIES", schedule.kept_contributors),
        mock.patch.object(retention, "MAX_OWN_CONTRIBUTIONS", schedule.kept_commits),
        # states in files stand for large fragments, whose drift is read while training goes on
        mock.patch.object(vectors, "SMALL_VALUES", 0 if schedule.in_files else vectors.SMALL_VALUES),
        mock.patch.object(replayer, "SMALL_STATE_CHUNKS", 0 if schedule.homes else replayer.SMALL_STATE_CHUNKS),
        wrong_reducers(),
        shortcuts(),
        torch.inference_mode(),
    ):
        loop = play(told, random.Random(f"loop {schedule.seed}"))
    [scenario] = scenarios
    if not outcome.problem and loop.problems:
        outcome.problem = f"an exception that nobody asked for: {loop.problems[0]}"
    checker = scenario.checker
    states = [state for peer in scenario.alive() for state in peer.averager.states()]
    outcome.commits, outcome.simulated_s = len(checker.steps), loop.time() - START_S
    outcome.versions = max((state.version for state in states), default=0)
    events = [event for peer in checker.peers if peer.is_honest for event in peer.events]
    outcome.warnings = [event.text for event in events if isinstance(event, Warning)]
    outcome.tokens_stale = checker.stale_tokens
    outcome.left_histories = sum(len(disk.left) for disk in scenario.disks)
    trained = {peer.account: sum(peer.trained_in.values()) for peer in checker.peers if peer.is_honest}
    outcome.tokens_trained = sum(trained.values())
    newest = {state.fragment: checker.steps.get(state.digest) for state in sorted(states, key=lambda one: one.tokens)}
    committed = sum(step.own.get(account, 0) for step in newest.values() if step is not None for account in trained)
    outcome.tokens_lost = outcome.tokens_trained - committed
    return outcome
