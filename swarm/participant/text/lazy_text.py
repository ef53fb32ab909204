"""The text that a peer trains on, opened when it is first needed."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from swarm.data.base.text_stream import TextStream


class LazyText:
    """Only a peer that serves the first fragment draws text. Others are sent microbatches, and need none of the seconds
    and the memory that opening takes, but they may come to serve the first fragment later."""

    def __init__(self, open_stream: Callable[[], TextStream]) -> None:
        self._open_stream = open_stream
        self._stream: TextStream | None = None

    def open(self) -> TextStream:
        """Open the text, which can take seconds, or return it where it is open already."""
        if self._stream is None:
            self._stream = self._open_stream()
        return self._stream

    async def open_async(self) -> TextStream:
        """The same from an event loop, which does not wait."""
        return self._stream if self._stream is not None else await asyncio.to_thread(self.open)

    def position(self) -> dict[str, Any]:
        """Where this peer is in the text, for a checkpoint; empty where the text was never opened."""
        return self._stream.state() if self._stream is not None else {}

    def close(self) -> None:
        """End the reading: a thread that waits for text gets TextClosed."""
        if self._stream is not None:
            self._stream.close()
