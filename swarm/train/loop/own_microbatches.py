"""Sends a peer's own text down the pipeline while it holds the first stage."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.train.loop.serving import PipelineService
from swarm.train.loop.stage_steps import OnStep


class OwnMicrobatches:
    """It runs on the network's event loop, from its creation until `stop`."""

    def __init__(
        self,
        serving: PipelineService,
        stream: TextStream,
        *,
        on_step: OnStep,
        on_skipped: Callable[[], None],
        on_error: Callable[[Exception], None],
    ) -> None:
        self.origin = serving.new_origin(stream, on_step)
        self.origin.on_skipped = on_skipped
        self._is_ending = False

        async def send() -> None:
            try:
                with contextlib.suppress(TextClosed):  # the peer leaves, and finishes what is in flight
                    await serving.steps.originate(self.origin, stream, on_step=on_step, until=lambda: self._is_ending)
                await self.origin.finish()
            except Exception as error:
                on_error(error)

        self._task = asyncio.create_task(send())

    async def stop(self, *, deadline_s: float) -> None:
        """Send no new microbatches. Those that are not done by the deadline are dropped and not counted."""
        self._is_ending = True
        await asyncio.wait([self._task], timeout=deadline_s)
        await self.origin.stop()
        self._task.cancel()
