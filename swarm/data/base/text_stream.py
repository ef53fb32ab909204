"""Where training gets its text: one stream of documents end to end (concatenated_stream.py), or a mixture of sources
(mixture.py)."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from swarm.data.base.batch import Batch


class TextStream(Protocol):
    may_wait: bool
    """whether `next_batch` may wait for text"""

    def next_batch(self, num_sequences: int) -> Batch:
        """The next sequences. Raises TextClosed after `close`."""

    def state(self) -> dict[str, Any]:
        """The position after the last batch, as JSON data."""

    def load_state(self, state: dict[str, Any]) -> None:
        """Continue where `state()` was taken. Raises StateError, and changes nothing, if it does not fit this text."""

    def close(self) -> None:
        """End the stream and wake a thread that waits for text. Can be called from any thread, and more than once."""


async def next_batch_async(stream: TextStream, num_sequences: int) -> Batch:
    """`next_batch` for an event loop, which a mixture that waits for a source must not block."""
    if stream.may_wait:
        return await asyncio.to_thread(stream.next_batch, num_sequences)
    return stream.next_batch(num_sequences)


class TextClosed(Exception):
    """The stream was closed, so there is no more text."""
