"""A simple interface to the simulated clock, network and peer of faults/, for tests that script a scenario themselves.

All peers of a `World` know each other, and do nothing until they are started. Minutes of a swarm take a fraction of a
second, and the same seed gives the same scenario.
"""

import asyncio
import dataclasses
import random
from collections.abc import Callable, Collection, Coroutine, Iterable
from typing import Any

import torch

from simulators.faults import loop, peer
from simulators.faults.fragments import starts_of
from simulators.faults.network import Link, Network, Party
from swarm.averaging.state.layout import FragmentLayout
from swarm.config import RunConfig
from swarm.events import Round
from swarm.host.hardware.retention import FULL_RETENTION
from swarm.network.wire.keys import Keypair


class World(Network):
    def __init__(
        self, run: RunConfig, *layouts: FragmentLayout, seed: int, loss: float = 0.0, delay_s: float = 0.1
    ) -> None:
        """Create it within `play`. `layouts`: of each fragment of the run. `loss`: of one-way messages."""
        clock, rng = asyncio.get_running_loop(), random.Random(seed)
        assert isinstance(clock, loop.StepLoop)
        super().__init__(clock, rng, loss=loss, twice=0.0, delay_s=delay_s)
        self.run, self.layouts = dataclasses.replace(run, fragments=len(layouts)), layouts
        self.around = peer.Environment(clock, self, self.run, layouts, starts_of(layouts), rng, lambda one: None)
        self.peers: dict[str, Peer] = {}
        self.addresses: set[str] = set()
        self.parted: set[frozenset[str]] = set()
        """pairs of peers that cannot reach each other, although both reach all others"""

    def can_talk(self, one: str, other: str) -> bool:
        return frozenset((one, other)) not in self.parted and super().can_talk(one, other)

    def send(self, link: Link, sender: Party, deliver: Callable[[], None]) -> None:
        if not sender.process.dead:
            self._travel(link, sender, deliver)

    def part(self, side: Iterable[str]) -> None:
        self.cut(set(side))


class Peer(peer.Peer):
    def __init__(
        self,
        world: World,
        key: Keypair,
        holds: Collection[int] | None = None,
        *,
        disk: peer.Disk | None = None,
        **options: Any,
    ) -> None:
        """`holds`: its fragments, by default all. `disk`: one to resume from. `options`: for its `Averager`."""
        everything = range(len(world.layouts))
        super().__init__(
            world.around,
            key,
            disk or peer.Disk(),
            name=f"p{len(world.peers)}",
            keep=FULL_RETENTION,
            tokens=100,
            every_s=1.0,
            holds=tuple(everything if holds is None else holds),
            newcomer=True,
            **options,
        )
        for parameter in self.parameters.values():
            parameter.requires_grad_()
        self.world, self.trained, self.ever_held = world, 0, set(self.holds)
        self.trained_in = dict.fromkeys(everything, 0)
        self.untrained: set[int] = set()
        """fragments that it holds and does not train, because it is about to remove them"""
        self._is_beating = False
        self.disk.known = world.addresses
        world.addresses.add(self.id)
        world.peers[self.id] = self

    async def _live(self) -> None:
        """The scenario decides what it does."""

    def start(self, *, tokens: int = 100, every_s: float = 0.4) -> None:
        self._tokens, self._every_s = tokens, every_s
        self.process.context.run(self.averager.start)
        self.start_beating()
        self.process.begin(self._train_forever())

    def start_beating(self) -> None:
        """Send heartbeats, as a peer does while it is joining."""
        if not self._is_beating:
            self._is_beating = True
            self.process.begin(self._beat_forever())

    async def stop_training(self) -> None:
        self.training = False

    async def kill(self) -> None:  # type: ignore[override]
        super().kill()
        await self.averager.stop()  # tasks that the scenario has started do not belong to the process

    def learn(self, tokens: int, fragment: int = 0) -> None:
        """Take an inner step now."""
        for slot in self.world.layouts[fragment].slots:
            self.parameters[slot.name].data.add_(torch.randn(slot.shape), alpha=1e-3)
        self.trained += tokens
        self.trained_in[fragment] += tokens
        self.averager.trained_fragment(fragment, tokens)

    def _step(self, rng: random.Random) -> None:
        if held := [index for index in self.averager.held() if index not in self.untrained]:
            self.learn(self._tokens * len(held), rng.choice(held))

    async def at_boundary[T](self, function: Callable[[], T]) -> T:
        return function()

    async def notify(self, *arguments: Any, **options: Any) -> None:
        if self.around.rng.random() >= self.world.loss:
            await super().notify(*arguments, **options)

    def is_responsive(self, peer_id: str) -> bool:
        """Without regard to heartbeats, which many scenarios leave out."""
        return self.world.can_talk(self.id, peer_id) and self.world.try_link(self, peer_id) is not None

    @property
    def dead(self) -> bool:
        return self.process.dead

    @property
    def tip(self) -> tuple[int, str, int]:
        return self.tip_of(self.averager.held()[0])

    def tip_of(self, fragment: int) -> tuple[int, str, int]:
        [state] = [state for state in self.averager.states() if state.fragment == fragment]
        return state.version, state.digest, state.tokens

    def rounds(self) -> list[Round]:
        return [event for event in self.events if isinstance(event, Round)]


def play(scenario: Coroutine[Any, Any, None]) -> None:
    """Run a scenario to its end on a simulated clock. An exception in a task that nobody awaits fails it too."""
    problems = loop.play(lambda clock: scenario, random.Random(0)).problems
    assert not problems, problems[0]
