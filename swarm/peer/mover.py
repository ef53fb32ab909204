"""Moves a peer with a part of the model to other fragments, while it keeps serving those that it has.

In pipeline/placement/, placement.py decides which fragments the peer should hold, and stage_transition.py in which
order it loads them and which ones it serves meanwhile. The mover carries that out, one fragment at a time:

    load       build the fragment, download its state from another peer, take part in its rounds, then serve it
    drop       refuse new microbatches, finish those under way, put what was learned into a round, free the memory

Old fragments are dropped after the new ones are served, or earlier where there is too little memory for both. A
newcomer is a peer that moves away from a single fragment. A peer that dies while it moves loses no more than any other
peer that dies: the tokens since its last round.

Nothing is trained while a fragment has no holder, so no step of a move waits for a poll, or for a microbatch that
cannot get past the gap.
"""

import asyncio
import contextlib
import itertools
import logging
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Any

import torch

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.base.text_stream import TextStream
from swarm.errors import SwarmError
from swarm.events import Check, Event, Warning
from swarm.model.stage import Stage
from swarm.network.discovery.peer_directory import PeerDirectory
from swarm.network.wire.records import Span, StageClaim
from swarm.peer.reports.stage_map import Blocks, format_stage
from swarm.pipeline.placement.absences import Absences
from swarm.pipeline.placement.placement import MAX_GAIN, PlacementAction, PlacementState, decide
from swarm.pipeline.placement.placement_snapshot import NO_STAGE, Claim, PlacedPeer, PlacementSnapshot, StageSpan
from swarm.pipeline.placement.stage_transition import next_fragment, stage_to_serve
from swarm.train.fragment_tensors import FragmentTensors, build_fragment, join_fragments
from swarm.train.memory import peer_snapshot
from swarm.train.memory.base_placement import stream_layers
from swarm.train.memory.memory_planner import MemoryPlanner
from swarm.train.memory.text_needs import PUBLIC_TEXT, TextNeeds
from swarm.train.serving import PipelineService
from swarm.train.trainer import Trainer

MOVER_POLL_S = 1.0
LOAD_RETRY_S = 3.0
"""Delay before retrying a fragment that could not be loaded"""
DROP_DRAIN_S = 5.0
"""Timeout for the microbatches in flight on a dropped fragment; other peers then compute them"""
DROP_VERDICTS_S = 10.0
"""Timeout for the verdicts of that fragment's finished microbatches"""
REMOVE_S = 20.0
"""Timeout for the round that contributes that fragment's drift"""
FIRST_LOAD_S = 30.0
"""The assumed time to load a fragment, before this peer has loaded one"""

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class MoverContext:
    """What the mover changes or asks, of the peer that moves."""

    run: RunConfig
    planner: MemoryPlanner
    averager: Averager
    serving: PipelineService
    trainer: Trainer
    directory: PeerDirectory
    load_stream: Callable[[], Awaitable[TextStream]]
    """Opens the text when the peer begins to serve the first fragment"""
    fetch_base: Callable[[Iterable[int]], Awaitable[None]]
    """Gets the frozen base of fragments from other peers, where this machine has no other source"""
    emit: Callable[[Event], None]
    blocks: Blocks


class Mover:
    """Moves this peer to the layers that the swarm needs. It runs on the network's event loop.

    `me`: the peer's id; `fragments`: those held now; `serving`: the stage of them that is served; `target`: the stage
    to load. `may_move`: to other targets later; False where the owner chose the fragments."""

    def __init__(
        self,
        me: str,
        context: MoverContext,
        fragments: Iterable[FragmentTensors],
        *,
        serving: StageSpan,
        target: StageSpan,
        may_move: bool,
        text: TextNeeds = PUBLIC_TEXT,
    ) -> None:
        self._me = me
        self._context = context
        self._may_move = may_move
        self._fragments = {fragment.spec.index: fragment for fragment in fragments}
        self.serving = serving
        self.target = target
        self.claim: Claim | None = None
        self._placement = PlacementState()
        self._snapshot = PlacementSnapshot([], context.planner.fragments())
        self._load_s = FIRST_LOAD_S
        self._last_warning = ""
        self._text = text
        self.text_share: Callable[[], float] = lambda: 0.0
        """See `PlacedPeer.text_share`"""
        self.on_loaded: Callable[[], None] = lambda: None
        """Called on another thread once all fragments of the target are here, before the last one is served"""
        self._has_declined = False
        self._has_failed = False
        self._absences = Absences()
        self._has_news = asyncio.Event()
        self._holder_versions: dict[int, int] = {}
        """The version of each fragment when another peer was last seen holding it"""

    async def run_forever(self) -> None:
        self._context.directory.subscribe(on_ended=self._on_ended)
        await asyncio.to_thread(lambda: self._context.planner.stage_speeds)  # takes seconds for a large model
        while True:
            self._has_news.clear()
            self._has_failed = False
            try:
                await self._step()
                self._last_warning = ""
            except SwarmError as error:  # a peer with the fragment may join, or memory may be freed
                self._has_failed = True
                if str(error) != self._last_warning:
                    self._last_warning = str(error)
                    self._context.emit(Warning(f"cannot load {self._name(self.target)} yet: {error}"))
            except Exception:  # after a bug, too, the next try may work
                log.exception("cannot move to %s", self._name(self.target))
                self._has_failed = True
            if self._has_failed:
                await asyncio.sleep(LOAD_RETRY_S)
            elif not self._is_moving:
                with contextlib.suppress(TimeoutError):
                    await asyncio.wait_for(self._has_news.wait(), MOVER_POLL_S)

    def _on_ended(self, peer_id: str) -> None:
        self._absences.on_ended(peer_id)
        self._has_news.set()

    def tensors(self, index: int) -> Mapping[str, torch.Tensor]:
        """A fragment's tensors by name; empty if it is not held."""
        return self._fragments[index].tensors if index in self._fragments else {}

    # -- for the status ---------------------------------------------------------------------------------------------

    def status_fields(self) -> dict[str, Any]:
        """The fields of `Status` that announce a move."""
        averager = self._context.averager
        return {
            "target": self.status_target(),
            "claim": self.status_claim(),
            "dropping": averager.dropping(),
            "cannot_load": self._has_failed or averager.awaits_holder,
        }

    def status_serving(self) -> Span | None:
        return None if self.serving == NO_STAGE else list(self.serving)

    def status_target(self) -> Span | None:
        """A stage that stands by serves nothing, but names its place, so that newcomers take the other fragments."""
        if self.target == self.serving and not self._context.averager.standby.surplus.stands_by:
            return None
        return list(self.target)

    def status_claim(self) -> StageClaim | None:
        claim = self.claim
        if claim is None:
            return None
        gain = min(MAX_GAIN, max(0.0, claim.gain))
        return StageClaim(stage=list(claim.stage), gain=gain, heals=claim.heals)

    # ---------------------------------------------------------------------------------------------------------------

    @property
    def _planner(self) -> MemoryPlanner:
        return self._context.planner.for_stage(self.target)

    @property
    def _is_moving(self) -> bool:
        return self._fragments.keys() != set(range(*self.target)) or self.serving != self.target

    def _name(self, stage: StageSpan) -> str:
        return format_stage(range(*stage), self._context.blocks)

    async def _step(self) -> None:
        snapshot, me = self._snapshot_and_self()
        self._note_absences()
        if self._is_moving:
            await self._move_one_fragment(snapshot, me)
        elif self._may_move and self._should_decide():
            await self._decide(snapshot, me)

    def _note_absences(self) -> None:
        statuses = self._context.directory.alive()
        self._absences.poll(
            {peer_id: () if one.leaving or one.is_dormant else one.held() for peer_id, one in statuses.items()},
            now_s=asyncio.get_running_loop().time(),
            stage_bytes=sum(tensor.nbytes for index in self._fragments for tensor in self.tensors(index).values()),
        )

    def _should_decide(self) -> bool:
        """In a run with rosters a peer sees few holders of other stages, so a gap is real only if training stops."""
        averager = self._context.averager
        if averager.standby.surplus.stands_by:  # with other fragments, it may complete a pipeline
            return not averager.is_complete()
        has_roster = any(averager.context.rosters.values())
        return averager.gate.may_serve() and not (has_roster and self._context.trainer.tokens_per_s)

    def _snapshot_and_self(self) -> tuple[PlacementSnapshot, PlacedPeer]:
        context = self._context
        statuses = context.directory.alive()
        tips = ((index, tip.version) for status in statuses.values() for index, tip in status.held().items())
        self._holder_versions.update(sorted(tips))
        fragments = self._snapshot.fragments
        partners = self._text.partners(statuses)
        self._snapshot = peer_snapshot.snapshot_of_peers(context.run, partners, fragments, like=self._snapshot)
        speed = context.serving.chain.stage_runner.speed or peer_snapshot.median_speed(context.run, statuses)
        return self._snapshot, PlacedPeer(
            self._me,
            self.serving,
            self.target,
            context.planner.stage_speeds,
            speed,
            first_allowed=1 if self._text.option_for_first_stage else 0,
            has_own_text=self._text.is_own,
            text_share=self.text_share(),
        )

    async def _decide(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> None:
        """Decide whether to move to other fragments."""
        declines = me.first_allowed > 0 and bool(snapshot.gaps(me)[0])
        if declines and not self._has_declined:
            self._context.emit(
                Warning(
                    "no peer holds layer 1, where text is read. This peer does not move there, since you have not "
                    f"allowed it. To let it, start it again with {self._text.option_for_first_stage}"
                )
            )
        self._has_declined = declines
        now_s = asyncio.get_running_loop().time()
        me = self._with_loadable_stages(me)
        decision = decide(snapshot, me, self._placement, now_s=now_s, load_s=self._load_s, absences=self._absences)
        self._placement = decision.memory
        claim = decision.claim if decision.act is PlacementAction.CLAIM else None
        if decision.act is PlacementAction.GO and decision.claim is not None:
            self.target = decision.claim.stage
            why = "some of them have no other holder" if decision.claim.heals else "this makes the swarm faster"
            move = f"from {self._name(self.serving)} to {self._name(self.target)}"
            self._context.emit(Check("moving", f"{move}: {why}", 0.0))
        if claim != self.claim or decision.act is PlacementAction.GO:
            self.claim = claim
            exchanges = self._exchange_statuses()
            if claim is not None:  # of two peers that claim together, each then knows the other's claim
                await asyncio.gather(*exchanges)

    def _with_loadable_stages(self, me: PlacedPeer) -> PlacedPeer:
        """Without the stages that it could never finish loading, while the others would wait for it."""
        others = set(range(self._context.run.fragments)) - self._fragments.keys()
        refused = {index for index in others if not self._context.averager.can_add(index)}
        if not refused:
            return me
        stages = {stage: speed for stage, speed in me.stages.items() if refused.isdisjoint(range(*stage))}
        return replace(me, stages=stages)

    async def _move_one_fragment(self, snapshot: PlacementSnapshot, me: PlacedPeer) -> None:
        """Load one fragment of the target, or, when all are here, drop an old one."""
        index = next_fragment(snapshot, me, self._fragments.keys())
        if index is not None:
            await self._make_room(index, snapshot, me)
            await self._load(index)
            if self._fragments.keys() >= set(range(*self.target)):
                await asyncio.to_thread(self.on_loaded)
        await self._serve(stage_to_serve(*self._snapshot_and_self(), self._fragments.keys()))
        old = self._fragments.keys() - set(range(*self.target))
        if index is None and old:
            await self._drop(self._most_replaceable(old, snapshot, me))
            self._context.trainer.limit_in_flight(self._planner, self._fragments.keys())

    async def _make_room(self, index: int, snapshot: PlacementSnapshot, me: PlacedPeer) -> None:
        """Make room for one more fragment: with fewer microbatches at the same time, or else by dropping old ones."""
        planner = self._planner
        while len(self._fragments) >= planner.max_fragments or not planner.max_in_flight({*self._fragments, index}):
            old = self._fragments.keys() - set(range(*self.target))
            if not old:
                raise SwarmError(
                    f"not enough memory for {self._name((index, index + 1))}", why="the plan has fewer fragments"
                )
            await self._drop(self._most_replaceable(old, snapshot, me))
        self._context.trainer.limit_in_flight(planner, {*self._fragments, index})

    def _most_replaceable(self, old: Collection[int], snapshot: PlacementSnapshot, me: PlacedPeer) -> int:
        """The old fragment that other peers serve most. Only fragments at an end of what this peer holds count, so that
        the rest stays connected."""
        rates = snapshot.served_rates(me)
        ends = [index for index in old if {index - 1, index + 1} - self._fragments.keys()]
        return max(ends, key=lambda index: (rates[index], index))

    async def _load(self, index: int) -> None:
        """Build a fragment and take part in its rounds. Raises StateError where no peer that has its state gives it."""
        context = self._context
        loop = asyncio.get_running_loop()
        began = loop.time()
        await context.fetch_base([index])
        fragment, start = await asyncio.to_thread(
            build_fragment,
            context.run,
            index,
            device=context.serving.compute.device,
            settings=context.planner.memory_mode,
            on_training_thread=lambda work: context.serving.boundary.submit(work).result(),
        )
        num_rebuilt = len(context.averager.rebuilt)
        downloaded = await context.averager.add(
            index, start.layout, start.state, fragment.parameters, trusted=start.is_run_start
        )
        await context.averager.context.at_boundary(lambda: self._add(fragment))
        self._load_s = loop.time() - began
        tip = next(state for state in context.averager.states() if state.fragment == index)
        is_held = any(status.tip(index) for status in context.directory.alive().values())
        origin = describe_origin(
            tip.version,
            self._holder_versions.get(index),
            is_rebuilt=len(context.averager.rebuilt) > num_rebuilt,
            has_holder=is_held,
            is_downloaded=downloaded,
        )
        context.emit(Check("fragment", f"{self._name((index, index + 1))}: {origin}", round(self._load_s, 1)))

    def _add(self, fragment: FragmentTensors) -> None:
        """On the training thread, or while that is stopped."""
        self._context.trainer.step.fragments.add(fragment.spec, fragment.tensors)
        self._fragments[fragment.spec.index] = fragment

    async def _serve(self, stage: StageSpan) -> None:
        """From now on serve microbatches with this stage, whose fragments are all here."""
        context = self._context
        old = self.serving
        if stage == old:
            return
        kept = max(stage[0], old[0]), min(stage[1], old[1])
        if kept[0] >= kept[1]:
            kept = NO_STAGE
        if kept != old:
            self._announce_serving(kept)
            await self._finish_microbatches(set(range(*old)) - set(range(*kept)), old)
        if stage == NO_STAGE:
            return
        begins = stage[0] == 0 and (kept == NO_STAGE or kept[0] > 0)
        stream = await context.load_stream() if begins else None  # before serving, since opening it can fail
        fragments = [self._fragments[index] for index in range(*stage)]
        joined = await asyncio.to_thread(join_fragments, context.run, fragments)
        await context.averager.context.at_boundary(lambda: self._replace_stage(joined))
        self._announce_serving(stage)
        if stream is not None:
            await context.trainer.start_origin(stream)

    def _replace_stage(self, stage: Stage) -> None:
        """On the training thread, or while that is stopped."""
        mode = self._planner.memory_mode
        compute = self._context.serving.compute
        if mode.streamed_layers:  # each fragment was loaded with slots of its own
            stream_layers(stage.model, mode.streamed_layers, compute.device)
        mode.prepare_blocks(stage.model, compute.device)
        compute.replace_stage(stage)
        self._context.trainer.step.stage = stage

    async def _finish_microbatches(self, fragments: set[int], old: StageSpan) -> None:
        """Finish the microbatches under way on these fragments of the `old` stage, which this peer has stopped serving.
        After a while other peers take them over.

        An answer needs all fragments of the model, and a verdict those before these."""
        chain = self._context.serving.chain
        num_fragments = self._context.run.fragments
        if 0 in fragments:
            is_whole = self._first_gap(old) >= num_fragments
            await self._context.trainer.stop_origin(deadline_s=DROP_DRAIN_S if is_whole else 0.0)
        clock = asyncio.get_running_loop().time
        for patience_s, answered in ((DROP_DRAIN_S, False), (DROP_VERDICTS_S, True)):
            needed = min(fragments, default=0) if answered else num_fragments
            deadline = clock() + patience_s
            while chain.count_using(fragments) and self._first_gap(old) >= needed and clock() < deadline:
                await asyncio.sleep(MOVER_POLL_S / 10)
            await chain.cancel_using(fragments, answered=answered)

    def _first_gap(self, own: StageSpan) -> int:
        """The first fragment that neither `own` nor the stage of another live peer has."""
        stages = [own, *(status.serving for status in self._context.directory.alive().values() if status.serving)]
        served = {index for stage in stages for index in range(*stage)}
        return next(index for index in itertools.count() if index not in served)

    async def _drop(self, index: int) -> None:
        """Stop serving a fragment, put what was learned into a round, and free its memory."""
        context = self._context
        left = self._fragments.keys() - {index}
        await self._serve(stage_to_serve(*self._snapshot_and_self(), left))
        await context.averager.context.at_boundary(lambda: context.serving.steps.step_rest(index))
        lost = await context.averager.remove(index, deadline_s=REMOVE_S)
        if lost:
            layers = self._name((index, index + 1))
            context.emit(Warning(f"{lost} tokens of {layers} were not averaged before this peer moved on"))
        await context.averager.context.at_boundary(lambda: self._free(index))

    def _free(self, index: int) -> None:
        """On the training thread, or while that is stopped."""
        del self._fragments[index]
        self._context.trainer.step.fragments.remove(index)

    def _announce_serving(self, stage: StageSpan) -> None:
        self.serving = stage
        self._context.serving.chain.first, self._context.serving.chain.end = stage
        self._exchange_statuses()

    def _exchange_statuses(self) -> list[asyncio.Task[Any]]:
        directory = self._context.directory
        spawn = self._context.averager.context.spawn
        return [spawn(directory.exchange_status(peer_id)) for peer_id in directory.alive()]


def describe_origin(
    version: int, holder_version: int | None, *, is_rebuilt: bool, has_holder: bool, is_downloaded: bool
) -> str:
    """Say where a fragment's weights came from, and whether training was lost. `holder_version` is the last version
    that a holder reported, or None if this peer has never seen a holder."""
    if is_rebuilt:
        return "the trained weights were lost, and have been rebuilt"
    if has_holder and is_downloaded:
        return "downloaded from another peer"
    source = "restored from a spare copy" if version else "the initial weights"
    if has_holder or holder_version is None:
        return source
    lost = holder_version - version
    if lost <= 0:
        return f"{source}; no known round lost"
    return f"{source}; {lost} round{'' if lost == 1 else 's'} lost"
