"""Training of a peer that holds a part of the model.

It computes microbatches: those of its own text, if it holds the first fragment, and those that other peers send. It
never waits for a round (I3), except in a `sync` run (stage_steps.py).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Collection

from swarm.averaging.averager import Averager
from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.errors import PeerRefused
from swarm.network.network import Network
from swarm.pipeline.origin import Origin
from swarm.train.holding.memory_planner import MemoryPlanner
from swarm.train.loop.serving import PipelineService
from swarm.train.loop.trainer import DRAIN_S, Trainer

QUIET_S = 1.5
"""A leaving peer waits until no microbatch has arrived for this long. Other peers may leave at the same time, and still
need this one for their microbatches in flight"""


class StageTrainer(Trainer):
    def __init__(
        self,
        run: RunConfig,
        serving: PipelineService,
        averager: Averager,
        network: Network,
        *,
        stream: TextStream | None,
        on_step: Callable[[float, int], None] = lambda loss, tokens: None,
    ) -> None:
        """`stream`: the text, if this peer starts with the first fragment."""
        super().__init__(run, serving, averager, network, on_step=on_step)
        self._stream = stream
        self._drain_until = float("inf")
        self._leaving = threading.Event()
        self._origin: Origin | None = None
        self._originating: asyncio.Task[None] | None = None
        self._origin_ends = False
        """this peer makes no new microbatches from its own text, but still serves those of others"""
        self._inference_numbers = itertools.count(int(time.time()))
        """far below those of the microbatches that train"""
        serving.compute.gradients.subscribe(self._on_accumulated)

    def start(self) -> None:
        super().start()
        if self._stream is not None:
            self._network.run(self.start_origin(self._stream))

    def stop(self) -> None:
        """Finish the microbatches under way, of this peer and of others, take a last step, and return."""
        self._leaving.set()
        if self._thread.is_alive():
            self._drain_until = time.monotonic() + DRAIN_S
            with contextlib.suppress(Exception):
                self._network.run(self.stop_origin(deadline_s=DRAIN_S), timeout_s=2 * DRAIN_S)
        super().stop()

    async def measure_loss(self, batch: Batch) -> float | None:
        """The pipeline's loss on a batch that is not trained on; None if it is not finite. Raises NetworkError, also
        while this peer does not serve the first fragment."""
        if self._leaving.is_set():
            raise PeerRefused("this peer is leaving")
        answer = await self._serving.chain.infer_own(next(self._inference_numbers), batch)
        return answer.loss if answer.finite else None

    @property
    def tokens(self) -> int:
        """A peer with a part of the model counts that part of each token."""
        return round(self._serving.steps.weighted_tokens)

    @property
    def speed(self) -> float:
        """Estimated from the time that this peer takes for a microbatch."""
        return self._serving.chain.stage_runner.speed

    # -- on the training thread -------------------------------------------------------------------------------------

    def _train(self) -> None:
        while not self._stop.is_set():
            self._work_for_others()
        self._drain(deadline=self._drain_until, quiet_s=QUIET_S)

    def _on_accumulated(self) -> None:
        """Gradients were added up: take the steps that are due."""
        self._update_optimizers()
        before = self._serving.steps.weighted_tokens
        self._serving.steps.step_due()
        if self._serving.steps.weighted_tokens > before:
            self.record_total(self._serving.steps.weighted_tokens)

    # -- on the network's thread ------------------------------------------------------------------------------------

    async def start_origin(self, stream: TextStream) -> None:
        """From now on this peer serves the first fragment, and makes microbatches of its own text."""
        self._stream, self._origin_ends = stream, False
        self._origin = self._serving.new_origin(stream, self._stepped)
        self._origin.on_skipped = self.on_skipped_step
        self._originating = asyncio.create_task(self._originate(self._origin, stream))

    async def stop_origin(self, *, deadline_s: float) -> None:
        """Make no new microbatches. Those that are not done by the deadline are dropped and not counted."""
        if self._origin is None or self._originating is None:
            return
        self._origin_ends = True
        await asyncio.wait([self._originating], timeout=deadline_s)
        await self._origin.stop()
        self._originating.cancel()
        self._origin = self._originating = None

    def limit_in_flight(self, planner: MemoryPlanner, held: Collection[int]) -> None:
        """From now on, take only the microbatches that fit into memory beside these fragments."""
        self._serving.limit_in_flight(planner, held, planner.max_in_flight(held))
        if self._origin is not None:
            self._origin.in_flight_limit.largest = self._serving.chain.max_in_flight

    async def _originate(self, origin: Origin, stream: TextStream) -> None:
        try:
            with contextlib.suppress(TextClosed):  # this peer leaves, and finishes what is under way
                await self._serving.steps.originate(
                    origin, stream, on_step=self._stepped, until=lambda: self._origin_ends or self._leaving.is_set()
                )
            await origin.finish()
        except Exception as error:
            self.error = error
            self._stop.set()
