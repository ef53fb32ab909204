"""The interface through which training reads batches. It is implemented by a stream of concatenated documents
(concatenated_stream.py) and by a mixture of sources (mixture.py)."""

import asyncio
from typing import Any, Protocol

from swarm.data.base.batch import Batch
from swarm.errors import ConfigError, StateError


class TextStream(Protocol):
    may_wait: bool
    """Whether `next_batch` may block"""

    def next_batch(self, num_sequences: int) -> Batch:
        """The next sequences. Raises TextClosed after `close`."""

    def state(self) -> dict[str, Any]:
        """The position after the last batch, as JSON data."""

    def load_state(self, state: dict[str, Any]) -> None:
        """Resume from `state()`. Raises StateError, and changes nothing, if the state belongs to other data."""

    def close(self) -> None:
        """End the stream and wake a thread that waits for text. Can be called from any thread, and more than once."""


async def next_batch_async(stream: TextStream, num_sequences: int) -> Batch:
    """Call `next_batch` without blocking the event loop."""
    if stream.may_wait:
        return await asyncio.to_thread(stream.next_batch, num_sequences)
    return stream.next_batch(num_sequences)


class TextClosed(Exception):
    """The stream was closed, so there is no more text."""


def invalid_position(why: str) -> StateError:
    do = "delete the checkpoint to start from the beginning"
    return StateError("the position in the data is not valid", why=why[:200], do=do)


def empty_source(name: str, *, has_rows: bool) -> ConfigError:
    """`has_rows`: it has usable rows, which are then all held out."""
    what = f"the source {name!r} has no training data"
    if has_rows:
        return ConfigError(what, why="all of it is held out", do="add more text, or lower held_out_percent")
    return ConfigError(
        what, why="each document is empty, or each row lacks its question or its answer", do=_check(name)
    )


def _check(name: str) -> str:
    return f"check the files of {name if name == 'data' else f'sources.{name}'}"


def empty_epoch(name: str) -> ConfigError:
    return ConfigError(
        f"the source {name!r} has no training data for this peer",
        why="a whole epoch yields no row, as when every prompt is too long for this peer's rows",
        do=f"{_check(name)}. Long prompts need the whole model on this machine, or a new run with a larger "
        "--sequence-length",
    )
