"""The baseline of `bench.py pipeline`: hub and spoke, as in SWARM (arXiv 2301.11913) and Petals (arXiv 2209.01188).

The origin has the first stage, and calls each other stage itself. Stages are stateless, so they receive their input
again with the gradient, and repeat the forward pass. With S stages, 5(S-1) activations cross the hub's line, 3(S-1) of
them upwards. As in Petals, the hub has the LM head, which emulation makes free; SWARM's choice of the last stage would
save 2 of 15 transfers. Endpoint, codec and compute thread are swarm's, and the hub does not decode what it forwards.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from typing import Annotated, Any

import torch
from pydantic import Field

from swarm.data.base.batch import Batch
from swarm.errors import NetworkError
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire import records
from swarm.network.wire.records import Strict
from swarm.pipeline import microbatch_codec
from swarm.pipeline.downstream import DOWNSTREAM_RETRY_S
from swarm.pipeline.microbatch_handler import MicrobatchHandler
from swarm.pipeline.routing import StagePeer
from swarm.pipeline.transport import MAX_BODY_BYTES, MICROBATCHES
from swarm.pipeline.work_queue import BACKWARD, FORWARD, OWN, VERDICT, TimedResult

BITS = 8
CALL_S = 120.0


class Asked(Strict):
    """The body: token ids are not needed, so it is values, or values and then their output's gradient."""

    number: Annotated[int, Field(ge=0, le=2**53)]
    start: Annotated[int, Field(ge=0, lt=256)]
    end: Annotated[int, Field(ge=1, le=256)]
    sequences: Annotated[int, Field(ge=1, le=4096)]
    length: Annotated[int, Field(ge=2, le=2**20)]


def serve(chain: MicrobatchHandler, endpoint: Endpoint) -> None:
    """A stateless stage that computes for any caller. It replaces the chain's handlers."""
    compute, work, hidden = chain._compute, chain._work, chain.shape.hidden

    def split(asked: Asked, body: bytes) -> list[torch.Tensor]:
        shape = asked.sequences, asked.length, hidden
        size = microbatch_codec.values_bytes(shape, BITS)
        return [microbatch_codec.decode_values(body[at : at + size], shape, BITS) for at in range(0, len(body), size)]

    async def on_forward(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = records.parse(Asked, header)

        def forward() -> bytes:
            (values,) = split(asked, body)
            tokens = asked.sequences * asked.length
            key = asked.number, asked.start
            left = compute.forward(key, values, start=asked.start, end=asked.end, tokens=tokens, keep=False)
            return microbatch_codec.encode_values(left, BITS)

        return {}, (await chain._work(forward, urgency=FORWARD)).value

    async def on_backward(link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = records.parse(Asked, header)

        def backward() -> bytes:
            values, gradient = split(asked, body)
            key, tokens = (asked.number, asked.start), asked.sequences * asked.length
            compute.forward(key, values, start=asked.start, end=asked.end, tokens=tokens)
            back = compute.backward(key, gradient)
            assert back is not None
            compute.gradients.accumulate(key)
            return microbatch_codec.encode_values(back, BITS)

        return {}, (await work(backward, urgency=BACKWARD)).value

    endpoint.register_handler("hub_forward", on_forward, rate=MICROBATCHES, max_body=MAX_BODY_BYTES)
    endpoint.register_handler("hub_backward", on_backward, rate=MICROBATCHES, max_body=MAX_BODY_BYTES)


class Hub:
    """Has the interface of `Origin`. It tries each number of microbatches in `in_flight` for `each_s` seconds, and
    keeps the last, so that the baseline's best setting is found."""

    in_flight: Sequence[int] = (8,)
    each_s = 10.0
    on_done: Callable[[int, int], None] = lambda number, in_flight: None
    """number of a microbatch, and how many were meant to be under way"""

    def __init__(
        self,
        me: str,
        chain: MicrobatchHandler,
        calls: Any,
        *,
        draw: Callable[[], Awaitable[Batch]],
        numbers: Iterator[int],
        max_in_flight: int,
        on_done: Callable[[float, int], None],
        warn: Callable[[str], None],
    ) -> None:
        self._me, self._chain, self._calls, self._draw, self._done = me, chain, calls, draw, on_done
        self._numbers = numbers
        self._outstanding: defaultdict[str, int] = defaultdict(int)

    async def run(self, *, until: Callable[[], bool]) -> None:
        running: set[asyncio.Task[None]] = set()
        began: float | None = None
        while not until():
            if not all(self._able(start, ()) for start in range(self._chain.end, self._chain.shape.num_fragments)):
                await asyncio.sleep(DOWNSTREAM_RETRY_S)
                continue
            began = time.monotonic() if began is None else began
            now = self.in_flight[min(int((time.monotonic() - began) / self.each_s), len(self.in_flight) - 1)]
            while len(running) < now:
                running.add(asyncio.ensure_future(self._one((await self._draw()).tokens, now)))
            done, running = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                task.result()
        if running:
            await asyncio.wait(running)

    async def _one(self, tokens: torch.Tensor, in_flight: int) -> None:
        chain, number = self._chain, next(self._numbers)
        compute, key, last = chain._compute, number, chain.shape.num_fragments

        def forward() -> bytes:
            left = compute.forward(key, tokens, start=0, end=chain.end, tokens=tokens.numel())
            return microbatch_codec.encode_values(left, BITS)

        first: TimedResult[bytes] = await chain._work(forward, urgency=OWN)
        values, start = first.value, chain.end
        went: list[tuple[int, int, bytes]] = []
        while start < last:
            came, end = await self._ask("hub_forward", tokens, number, start, values)
            went.append((start, end, values))
            values, start = came, end
        gradient = values  # the head's, which costs nothing here
        for start, end, entered in reversed(went):
            gradient, _ = await self._ask("hub_backward", tokens, number, start, entered + gradient, end=end)

        def backward() -> None:
            shape = (*tokens.shape, chain.shape.hidden)
            compute.backward(key, microbatch_codec.decode_values(gradient, shape, BITS))
            compute.gradients.accumulate(key)

        await chain._work(backward, urgency=VERDICT)
        type(self).on_done(number, in_flight)
        self._done(1.0, tokens.numel())

    async def _ask(
        self, method: str, tokens: torch.Tensor, number: int, start: int, body: bytes, *, end: int | None = None
    ) -> tuple[bytes, int]:
        """(output of the stage at `start`, its end), from the least busy holder."""
        size = microbatch_codec.values_bytes((*tokens.shape, self._chain.shape.hidden), BITS)
        failed: list[str] = []
        while True:
            able = [holder for holder in self._able(start, failed) if end is None or holder.end == end]
            if not able:
                failed.clear()
                await asyncio.sleep(DOWNSTREAM_RETRY_S)
                continue
            here = min(able, key=lambda holder: self._outstanding[holder.peer_id])
            asked = Asked(number=number, start=start, end=here.end, sequences=tokens.shape[0], length=tokens.shape[1])
            self._outstanding[here.peer_id] += 1
            try:
                _, found = await self._calls.call(
                    here.peer_id, method, asked.model_dump(), body, deadline_s=CALL_S, max_answer=size
                )
                return found, here.end
            except NetworkError:
                failed.append(here.peer_id)
            finally:
                self._outstanding[here.peer_id] -= 1

    def _able(self, start: int, failed: Sequence[str]) -> list[StagePeer]:
        return [h for h in self._chain._holders() if h.first == start and h.peer_id not in failed]
