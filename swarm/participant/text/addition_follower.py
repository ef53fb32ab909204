"""Follows the owner's additions to a shared text: fetches them when they are announced, reads them once they hold."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

from swarm.averaging.averager import Averager
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.stream.shared_stream import SharedStream
from swarm.errors import SwarmError
from swarm.events import Check, Event, Warning
from swarm.participant.text.text_exchange import FETCH_POLL_S, TextFetcher

MISSING_S, RETRY_S = 60.0, 10.0
ADDED_TOPIC = "added text"


class AdditionFollower:
    """On the network's event loop. `stream()` is None while this peer reads no text."""

    def __init__(
        self, store: ChunkStore, fetcher: TextFetcher, averager: Averager, *,
        stream: Callable[[], SharedStream | None], emit: Callable[[Event], None],
    ) -> None:
        self._store, self._fetcher, self._averager, self._stream, self._emit = store, fetcher, averager, stream, emit
        self._in_use = ""
        self._up_to_date_at = time.monotonic()
        self._problem = ""

    async def run_forever(self) -> None:
        while True:
            try:
                await self._follow()
            except SwarmError as error:
                self._report(error.summary)
                await asyncio.sleep(RETRY_S)
            await asyncio.sleep(FETCH_POLL_S)

    async def _follow(self) -> None:
        store, announced = self._store, self._averager.changes().added_text
        if announced is not None and announced.digest != store.additions_digest:
            if not await asyncio.to_thread(store.load_additions, announced.digest):
                await self._fetcher.fetch_additions(store, announced.digest)
            if announced.digest != store.additions_digest:
                if time.monotonic() - self._up_to_date_at > MISSING_S:
                    self._report("no peer that is online has it")
                return
            self._fetcher.fetched_at = time.monotonic()
        self._up_to_date_at = time.monotonic()
        stream, state = self._stream(), next(iter(self._averager.states()), None)
        in_force = state.course.changes.added_text if state is not None else None
        if stream is not None and in_force is not None and self._in_use != in_force.digest == store.additions_digest:
            await asyncio.to_thread(stream.use_additions, store.additions)
            self._in_use = in_force.digest
            self._emit(Check("text", "training includes the text that the owner has added", 0.0))
        self._report("")

    def _report(self, problem: str) -> None:
        if problem != self._problem:
            self._problem = problem
            text = f"this peer trains without the text that the owner has added: {problem}"
            self._emit(Warning(text if problem else "the added text is coming", ADDED_TOPIC, is_over=not problem))
