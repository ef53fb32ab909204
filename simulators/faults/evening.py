"""Plays an evening of friends with their own texts: edits, pauses, new computers and slow lines, in random order.

- The run completes. If a friend has left for good, the owner types the command that the screen advises.
- No screen keeps naming a person who is there, and no timeout expires unless somebody has left without notice.
- The newest version of each text that is present at the end has had its epochs, and each text the share that the owner
  has signed, within `TOLERANCE`. Only committed work counts.
- The run grows only for new rows, or for a text that it had gone on without.
"""

import asyncio
import contextlib
import dataclasses
import logging
import math
import random
import re
import tempfile
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import torch

from simulators.faults.fragments import layouts_with, starts_of
from simulators.faults.friend import ROW_TOKENS, STEP_TOKENS, Computer, Friend
from simulators.faults.harm import Broken
from simulators.faults.loop import START_S, StepLoop, play
from simulators.faults.network import Network
from simulators.faults.peer import Disk, Environment
from simulators.faults.shortcuts import shortcuts
from swarm.averaging import scheduler
from swarm.averaging.state import outer_step
from swarm.averaging.state.global_state import GlobalState
from swarm.checkpoint import amendment_file
from swarm.config import AccessConfig, AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.home.run_store import RunStore
from swarm.network.wire.keys import Keypair
from swarm.network.wire.records import SHARED_TEXT
from swarm.private_data import pause_book, text_balance, text_messages
from swarm.private_data.plan import TextPlan
from swarm.private_data.text_limits import limit_text

EPOCHS = 3
OWNER_ROWS = 40
TOLERANCE = 0.25
TIMEOUT_S = 25.0
NOTICE_S = 15.0
"""The interval of private_data/pause_notice.py, which like the real one is shorter than the timeout"""
LIMIT_S = 900.0
POLL_S = 0.7
"""Simulated peers poll less often than real ones, which makes a schedule cheaper"""
LAST_EVENT = 0.7
"""Nothing begins after this share of the run"""
OWNER_RETURN = 0.8
"""The owner is back by this share, since a run that ends without the owner cannot grow for a changed text"""
OWNER_EVENTS = ("pause", "crash", "append", "replace", "delay", "stage")
EVENTS = (*OWNER_EVENTS, "move", "second computer", "copy", "quit")


@dataclass(frozen=True)
class Counts:
    """Up to one state."""

    tokens: int = 0
    credit: Mapping[str, int] = field(default_factory=dict)
    committed: Counter[Friend] = field(default_factory=Counter)
    """By process, since a restart can change a peer's rows"""
    planned: Counter[str] = field(default_factory=Counter)
    """By topic"""

    def trained(self) -> dict[str, float]:
        """Tokens by topic. The work of a process is divided as its steps were."""
        trained = defaultdict[str, float](float)
        for peer, tokens in self.committed.items():
            for topic, steps in peer.topic_steps.items():
                trained[topic] += tokens * steps / peer.topic_steps.total()
        return trained


class TextTally:
    """Counts how much of each text is in a simulated model, and how much the owner's lists had planned. The run returns
    to an earlier state if all holders of the newest one leave, so each state has its own counts."""

    def __init__(self) -> None:
        self.counts = Counts()
        self._by_digest = {"": self.counts}

    def follow(self, state: GlobalState, processes: Mapping[str, Friend], shares: Mapping[str, float]) -> None:
        """`processes` is by peer id, and `shares` by topic."""
        if state.digest not in self._by_digest:
            before = next(
                counts
                for counts in [self.counts, *reversed(self._by_digest.values())]
                if all(tokens <= state.credit.get(peer_id, 0) for peer_id, tokens in counts.credit.items())
            )
            added = Counter(state.credit) - Counter(before.credit)
            committed = Counter({processes[peer_id]: tokens for peer_id, tokens in added.items()})
            planned = Counter({topic: round(share * added.total()) for topic, share in shares.items()})
            counts = Counts(state.tokens, state.credit, before.committed + committed, before.planned + planned)
            self._by_digest[state.digest] = counts
        self.counts = self._by_digest[state.digest]


@dataclass
class EveningOutcome:
    problem: str = ""
    log: list[str] = field(default_factory=list)
    commands: int = 0
    """How often the owner had to end a wait"""
    epochs: dict[str, float] = field(default_factory=dict)
    """Of each present text, as a multiple of the run's epochs"""
    shares: dict[str, float] = field(default_factory=dict)
    """The same as a multiple of what the owner's lists have planned"""


@dataclass
class Person:
    peer: Friend
    is_busy: bool = False
    has_quit: bool = False
    is_paused: bool = False
    absent_at: float = -math.inf
    gone_at: float = -math.inf
    """When they were last absent without notice"""


class Evening:
    def __init__(self, loop: StepLoop, seed: int, folder: Path, outcome: EveningOutcome) -> None:
        self._loop = loop
        self._folder = folder
        self._outcome = outcome
        self._rng = random.Random(f"evening {seed}")
        self._finish_after_s = self._rng.choice([math.inf, math.inf, TIMEOUT_S])
        self._owner_key = Keypair(self._rng.randbytes(32))
        self._run = RunConfig(
            name="evening",
            fragments=1,
            model=ModelConfig(config={"model_type": "gptj"}),
            data=DataConfig(files=["text"]),
            train=TrainConfig(
                total_tokens=EPOCHS * OWNER_ROWS * ROW_TOKENS,
                epochs=float(EPOCHS),
                learning_rate=10.0,
                warmup_tokens=0,
                sequence_length=8,  # so that the run has enough steps to gain from several peers
                batch_sequences=1,
            ),
            averaging=AveragingConfig(adaptive=True, tokens_per_round=8 * STEP_TOKENS, bits=32, max_round_s=8.0),
            access=AccessConfig(self._owner_key.peer_id, "invite"),
            share_text=self._rng.random() < 0.3,
        )
        chance = random.Random(f"network {seed}")
        self._network = Network(loop, chance, loss=0.0, twice=0.0, delay_s=0.03)
        layouts = layouts_with((2,))
        starts = starts_of(layouts, outer_step.num_buffers(self._run))
        self._around = Environment(loop, self._network, self._run, layouts, starts, chance, lambda peer: None)
        self._people: dict[str, Person] = {}
        self._peers: dict[str, Friend] = {}
        """The newest process of each computer"""
        self._topics = {SHARED_TEXT: SHARED_TEXT}
        self._tally = TextTally()
        self._may_grow = False

    async def play(self, kinds: Sequence[str]) -> None:
        rng = self._rng
        rows = 0 if self._run.share_text else OWNER_ROWS
        owner = Computer("owner", self._owner_key, self._folder, "owner", rows, step_s=0.3)
        self._people["owner"] = Person(self._start(owner))
        for name in ["ada", "bo"][: rng.randint(1, 2)]:
            computer = self._new_computer(owner, name)
            computer.topic = name
            computer.num_rows = rng.randint(15, 50)
            self._people[name] = Person(self._start(computer))
        await self._watch_until(lambda: len(self._plan().texts) == len(self._people))
        first_length = self._plan().total_tokens
        events = asyncio.create_task(self._draw_events(kinds))
        await self._watch_until(lambda: events.done() and all(peer.averager.is_complete() for peer in self._alive()))
        events.result()
        if not self._may_grow and self._plan().total_tokens > first_length:
            raise Broken(f"the run has grown from {first_length} to {self._plan().total_tokens} tokens")
        self._check_epochs()

    # -- what people do ---------------------------------------------------------------------------------------------

    async def _draw_events(self, kinds: Sequence[str]) -> None:
        stories = []
        for _ in range(self._rng.randint(3, 7)):
            await asyncio.sleep(self._rng.uniform(1, 14))
            free = [person for person in self._people.values() if not person.is_busy]
            if free and self._done() < LAST_EVENT:
                person = self._rng.choice(free)
                possible = [kind for kind in kinds if kind in OWNER_EVENTS or person.peer.name != "owner"]
                event = self._rng.choice(possible or ["delay"])
                self._say(f"{person.peer.name}: {event}")
                person.is_busy = True
                stories.append(asyncio.create_task(self._live_through(person, event)))
        await asyncio.gather(*stories)

    async def _live_through(self, person: Person, event: str) -> None:
        computer = person.peer.computer
        seconds = self._rng.uniform(2, 1.6 * TIMEOUT_S)
        match event:
            case "delay":
                self._network.queues_s[person.peer.id] = self._rng.uniform(1, 4)
                await asyncio.sleep(seconds)
                del self._network.queues_s[person.peer.id]
            case "stage":
                self._may_grow = True
                computer.is_later_stage = True
                await self._sleep(seconds)
                computer.is_later_stage = False
            case "copy" | "second computer":
                name = f"guest-{len(self._peers)}" if event == "copy" else computer.name
                helper = self._start(self._new_computer(computer, name))
                await asyncio.sleep(seconds)
                helper.kill()
            case "pause":
                await self._pause(person, seconds)
            case "crash" | "move":
                self._may_grow |= self._finish_after_s < math.inf
                person.peer.kill()
                await self._sleep(seconds)
                if event == "move":
                    computer = self._new_computer(computer, computer.name)
                    self._edit(computer, self._rng.choice(["", "append", "replace"]))
            case "append" | "replace":
                await self._leave(person.peer)
                self._edit(computer, event)
            case "quit":
                self._may_grow = True  # the remaining texts are weighted anew
                person.has_quit = True
                await self._leave(person.peer)
                return
        if person.peer.process.dead:
            self._count(person.peer.averager.states()[0])  # its last round is not the work of the next process
            self._count_commits()
            person.peer = self._start(computer)
        while not person.peer.averager.is_serving:
            await asyncio.sleep(1)
        self._say(f"{computer.name}: end of {event}")
        person.is_paused = False
        person.is_busy = False

    async def _pause(self, person: Person, seconds: float) -> None:
        person.is_paused = True
        heard = set(self._peers) & person.peer.alive().keys()
        await self._leave(person.peer, self._rng.choice([math.inf, self._loop.time() + seconds]))
        heard &= {peer.id for peer in self._alive()}
        pauses = pause_book.PauseBook(RunStore(person.peer.computer.folder)).pauses
        for _ in range(math.ceil(seconds / NOTICE_S)):
            await self._sleep(min(seconds, NOTICE_S))
            for peer in self._alive():
                if peer.id not in heard:
                    peer.balance._book.merge(pauses)

    async def _leave(self, peer: Friend, paused_until: float = 0.0) -> None:
        peer.process.begin(peer.leave(paused_until))
        while not peer.process.dead:
            await asyncio.sleep(0.5)

    async def _sleep(self, seconds: float) -> None:
        end = self._loop.time() + seconds
        while self._loop.time() < end and self._done() < OWNER_RETURN:
            await asyncio.sleep(1)

    def _edit(self, computer: Computer, event: str) -> None:
        if event and computer.num_rows:
            self._may_grow = True
            if event == "append":
                computer.num_rows += self._rng.choice([1, 10])
            else:
                computer.topic += "+"
            self._say(f"{computer.name} has {computer.num_rows} rows of {computer.topic}")

    def _new_computer(self, like: Computer, name: str) -> Computer:
        """With a new key, an empty home folder, and a copy of the file."""
        key = Keypair(self._rng.randbytes(32))
        folder = self._folder / key.peer_id
        folder.mkdir()
        step_s = self._rng.uniform(0.15, 0.5)
        disk = Disk(known=set(self._peers))
        return dataclasses.replace(like, name=name, key=key, folder=folder, step_s=step_s, line_end="\r\n", disk=disk)

    def _start(self, computer: Computer) -> Friend:
        finish_after_s = self._finish_after_s if computer.key is self._owner_key else math.inf
        peer = Friend(self._around, computer, finish_after_s=finish_after_s)
        self._peers[peer.id] = peer
        if peer.declared is not None:
            self._topics[peer.declared.key] = peer.topic
        return peer

    def _follow_advice(self) -> None:
        """As `swarm run without` does."""
        owner = self._people["owner"].peer
        if owner.process.dead or owner.balance.overdue(TIMEOUT_S) is None:
            return
        advice = re.search(r"swarm run without (\S+)$", owner.warning())
        plan = self._plan()
        quitters = {name for name, person in self._people.items() if person.has_quit}
        if advice and advice[1] in quitters.intersection(text.name for text in plan.texts if text.limit):
            self._say(f"the owner types: {advice[0]}")
            self._outcome.commands += 1
            plan, _ = limit_text(self._run, plan, advice[1], 0, tokens=self._tally.counts.tokens)
            before = owner.averager.context.amendments.newest
            signed = amendment_file.next_amendment(owner.key, self._run, before, **plan._asdict())
            owner.disk.amendment = signed
            amendment_file.save_amendment(RunStore(owner.computer.folder), signed)

    # -- what must hold ---------------------------------------------------------------------------------------------

    async def _watch_until(self, condition: Callable[[], bool]) -> None:
        shown = self._plan()
        while not condition():
            if self._loop.time() - START_S > LIMIT_S:
                raise Broken(f"the run does not end: {[(peer.name, peer.warning()) for peer in self._alive()]}")
            await asyncio.sleep(1)
            self._count_commits()
            self._check_waits()
            self._follow_advice()
            if shown != self._plan():
                shown = self._plan()
                self._say("listed: " + ", ".join(f"{self._topics[one.key]} {one.share:.0%}" for one in shown.texts))
        self._count_commits()

    def _count_commits(self) -> None:
        states = [peer.averager.states()[0] for peer in self._alive() if peer.averager.is_serving]
        if states:
            self._count(max(states, key=lambda state: state.tokens))

    def _count(self, state: GlobalState) -> None:
        """A share belongs to the rows that its person has now, even if the owner has not listed them yet."""
        shares = {}
        for text in self._plan().texts:
            person = self._people.get(text.name)
            shares[person.peer.topic if person else self._topics[text.key]] = text.share
        self._tally.follow(state, self._peers, shares)

    def _check_waits(self) -> None:
        now = self._loop.time()
        for person in self._people.values():
            if person.peer.process.dead or person.peer.averager.leaving or not person.peer.averager.is_serving:
                person.absent_at = now
                if not person.is_paused:
                    person.gone_at = now
        for peer in self._alive():
            if peer.averager.is_complete():
                continue
            for view in peer.balance.awaited:
                named = self._people.get(view.text.name)
                is_shown = view.text.label in peer.warning()
                if is_shown and (named is None or now - named.absent_at > NOTICE_S):
                    raise Broken(f"{view.text.label} is there, but {peer.name} says: {peer.warning()}")
            if peer.balance.overdue(TIMEOUT_S) and all(now - one.gone_at > TIMEOUT_S for one in self._people.values()):
                raise Broken(f"nobody is gone, but {peer.name} times out: {peer.warning()}")

    def _check_epochs(self) -> None:
        trained = self._tally.counts.trained()
        present = [person.peer.computer for person in self._people.values() if not person.has_quit]
        for computer in present:
            topic = computer.topic if computer.num_rows else SHARED_TEXT
            epochs = trained[topic] / (EPOCHS * ROW_TOKENS * (computer.num_rows or OWNER_ROWS))
            share = trained[topic] / max(1.0, self._tally.counts.planned[topic])
            self._outcome.epochs[topic] = epochs
            self._outcome.shares[topic] = share
            if epochs < 1 - TOLERANCE or abs(share - 1) > TOLERANCE:
                raise Broken(f"{topic} has had {epochs:.0%} of its epochs, and {share:.0%} of its planned tokens")

    def _alive(self) -> list[Friend]:
        return [peer for peer in self._peers.values() if not peer.process.dead]

    def _plan(self) -> TextPlan:
        owner = self._people["owner"].peer
        newest = owner.averager.context.amendments.newest or owner.disk.amendment
        if newest is None:
            return TextPlan([], self._run.train.total_tokens)
        return TextPlan(newest.texts, newest.changes.total_tokens or self._run.train.total_tokens)

    def _done(self) -> float:
        return self._tally.counts.tokens / self._plan().total_tokens

    def _say(self, text: str) -> None:
        self._outcome.log.append(f"{self._loop.time() - START_S:5.0f} s {self._done():4.0%}  {text}")


def play_evening(seed: int, kinds: Sequence[str] = EVENTS) -> EveningOutcome:
    """Draw events of these `kinds`. A broken rule is reported in the outcome."""
    outcome = EveningOutcome()

    async def scenario(loop: StepLoop) -> None:
        clock = SimpleNamespace(time=loop.time, monotonic=loop.time)
        for module in (amendment_file, pause_book, text_balance, text_messages):
            stack.enter_context(mock.patch.object(module, "time", clock))
        try:
            await Evening(loop, seed, Path(folder), outcome).play(kinds)
        except Broken as broken:
            outcome.problem = str(broken)

    with (
        contextlib.ExitStack() as stack,
        tempfile.TemporaryDirectory() as folder,
        mock.patch.object(text_balance, "POLL_S", POLL_S),
        mock.patch.object(scheduler, "TICK_S", POLL_S),
        mock.patch.object(text_balance, "log", mock.Mock(wraps=logging.getLogger(__name__))) as log,
        shortcuts(),
        torch.inference_mode(),
    ):
        loop = play(scenario, random.Random(f"loop {seed}"))
    if loop.problems or log.exception.called:
        outcome.problem = f"an unexpected exception: {loop.problems[:1] or log.exception.call_args}"
    return outcome
