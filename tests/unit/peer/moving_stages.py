"""Simulated stages with the product's mover, averager and spare copies. Only the model and its passes are stand-ins."""

import asyncio
from types import SimpleNamespace
from unittest import mock

import torch

from simulators import simulated_swarm
from simulators.faults.files import SimulatedSpares, SimulatedStart
from simulators.faults.fragments import layouts_with
from simulators.faults.shortcuts import shortcuts
from simulators.placement import stages_within
from simulators.simulated_swarm import Peer, World
from swarm.config import AveragingConfig, DataConfig, ModelConfig, RunConfig, TrainConfig
from swarm.model.specs import FragmentSpec
from swarm.network.wire.keys import Keypair
from swarm.peer import mover
from swarm.peer.reports.report import waiting_activity
from swarm.pipeline.placement.placement_snapshot import FragmentCosts
from swarm.train.fragment_tensors import FragmentTensors, InitialFragment

FRAGMENTS, ROOM = 6, 2
LAYOUTS = layouts_with((6,) * FRAGMENTS)
SPECS = [FragmentSpec(index, (index, index + 1), ()) for index in range(FRAGMENTS)]
BLOCKS = [spec.blocks for spec in SPECS]


class Chain:
    """The microbatches at a stage. An answer needs the whole pipeline, and a verdict the earlier stages."""

    stage_runner = SimpleNamespace(speed=1.0)

    def __init__(self, stage):
        self._stage = stage
        self._awaits_verdict = False

    def count_using(self, fragments):
        needed = range(min(fragments) if self._awaits_verdict else FRAGMENTS)
        return int(not self._stage.served().issuperset(needed))

    async def cancel_using(self, fragments, *, answered):
        self._awaits_verdict = not answered


class Stage(Peer):
    def __init__(self, world, span, *, joined_through=None, has_spares=True, fragment_bytes=0):
        key = Keypair(world.around.rng.randbytes(32))
        spares = SimulatedSpares(world.around.starts, 1) if has_spares else None
        super().__init__(world, key, range(*span), spare_store=spares, specs=SPECS, initial_model=SimulatedStart())
        vars(self.averager.context)["trusted"] = {(joined_through or self).id}
        self.stepped_at = 0.0
        self._weights_of_size = {"weights": torch.empty(fragment_bytes, dtype=torch.uint8, device="meta")}
        planner = mock.MagicMock(max_fragments=ROOM, stage_speeds=stages_within(ROOM, (1,) * FRAGMENTS))
        planner.fragments = lambda: FragmentCosts((1.0,) * FRAGMENTS)
        planner.for_stage = lambda stage: planner
        planner.memory_mode.streamed_layers = 0
        planner.memory_mode.build = self._build_fragment
        trainer = mock.MagicMock(stop_origin=self._stop_origin, start_origin=mock.AsyncMock())
        serving = mock.MagicMock(chain=Chain(self))
        context = mover.MoverContext(
            world.run, planner, self.averager, serving, trainer, self, mock.AsyncMock(), mock.AsyncMock(),
            self.events.append, BLOCKS,
        )  # fmt: skip
        fragments = [FragmentTensors(SPECS[index], self._weights_of_size) for index in range(*span)]
        self.mover = mover.Mover(self.id, context, fragments, serving=span, target=span, may_move=True)

    def _build_fragment(self, index):
        start = self.world.around.starts[index]
        views = LAYOUTS[index].views(start.weights[:])
        self.parameters |= {name: torch.nn.Parameter(values.clone()) for name, values in views}
        fragment = SimpleNamespace(spec=SPECS[index], tensors=self._weights_of_size, parameters=self.parameters)
        return fragment, InitialFragment(LAYOUTS[index], start, is_run_start=True)

    async def _stop_origin(self, *, deadline_s):
        if not self.is_pipeline_whole():
            await asyncio.sleep(deadline_s)

    async def join(self):
        self.start_beating()
        await asyncio.sleep(2)
        await self.process.begin(self.averager.sync_all())
        self.start()
        self.process.begin(self.mover.run_forever())

    def status(self):
        fields = {**self.mover.status_fields(), "serving": self.mover.status_serving(), "speed": 1.0}
        return super().status().model_copy(update=fields if self.averager.is_serving else {})

    def served(self):
        working = [one for one in self.world.peers.values() if one.averager.is_serving and not one.dead]
        heard = [one for one in working if self.world.can_talk(self.id, one.id) and not one.process.frozen]
        return {index for one in heard for index in range(*one.mover.serving)}

    def is_pipeline_whole(self):
        return len(self.served()) == FRAGMENTS

    def _step(self, rng):
        if self.is_pipeline_whole():
            self.stepped_at = self.around.loop.time()
            for index in set(range(*self.mover.serving)) - self.untrained:
                self.learn(self._tokens, index)

    def moves(self):
        return [event.text for event in self.events if getattr(event, "name", "") == "moving"]

    def warnings(self):
        return [event.text for event in self.events if event.kind == "warning"]

    def panel(self):
        activity = waiting_activity(self.averager, self.status(), self.alive(), BLOCKS)
        return activity.text if activity else ""


def play(scenario):
    with (
        mock.patch.object(mover, "build_fragment", lambda run, index, settings, **_: settings.build(index)),
        mock.patch.object(mover, "join_fragments", lambda run, fragments: SimpleNamespace(model=None)),
        shortcuts(),
    ):
        simulated_swarm.play(scenario)


async def three_stages(*, tokens_per_round=4000, seed=0, delay_s=0.03, **options):
    """A pipeline in which each fragment has one holder. All have joined through the first stage."""
    run = RunConfig(
        name="test",
        model=ModelConfig(config={"model_type": "gptj"}),
        data=DataConfig(stdlib=True),
        train=TrainConfig(total_tokens=10**9),
        averaging=AveragingConfig(tokens_per_round=tokens_per_round, max_round_s=60.0),
    )
    world = World(run, *LAYOUTS, seed=seed, delay_s=delay_s)
    first = Stage(world, (0, 2), **options)
    others = [Stage(world, span, joined_through=first, **options) for span in ((2, 4), (4, 6))]
    await asyncio.gather(*(stage.join() for stage in [first, *others]))
    return [first, *others]


async def add_stage(first, span, **options):
    stage = Stage(first.world, span, joined_through=first, **options)
    await stage.join()
    return stage


async def seconds_until_training(stage, *, limit_s=40.0):
    clock = asyncio.get_running_loop().time
    began = clock()
    while stage.stepped_at <= began:
        assert clock() < began + limit_s, (stage.panel(), stage.moves(), stage.warnings())
        await asyncio.sleep(0.1)
    return clock() - began
