"""The text that a peer trains on: one packed stream, a mixture of sources, or its part of a shared text."""

import asyncio
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Protocol

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextStream
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.division import Division
from swarm.data.stream.concatenated_stream import open_data
from swarm.data.stream.mixture import open_mixture
from swarm.data.text.tokenizer import training_tokenizer
from swarm.errors import StateError
from swarm.model.architecture import architecture
from swarm.shared_data.shared_stream import ReadingReports, SharedStream, TextRows
from swarm.train.held_model import check_model


def open_text(
    run: RunConfig,
    *,
    reader: str,
    saved: dict[str, Any],
    cache: Path,
    swarm_tokens: Callable[[], int],
    warn: Callable[[str], None],
    files: LocalFiles,
    base: str | None = None,
    division: Division | None = None,
    longest_row: int = 0,
) -> TextStream:
    """Open the run's text at the position `saved` in a checkpoint, or at its beginning where that position belongs to
    another text. Raises ConfigError.

    `reader`: the peer's id; without a `division`, it seeds the order. `swarm_tokens()` decides on the run's phase.
    `files`: those of this machine that the run may read; `base`: where it has the run's frozen model.
    `longest_row`: as in `make_example_maker`.
    """
    rows = vocabulary_of(run)
    tokenizer = training_tokenizer(run, rows=rows, base=base)
    if not run.is_mixture:
        is_resumed = bool(saved) and "opening" not in saved
        stream = open_data(
            run, tokenizer, reader=reader, is_resumed=is_resumed, cache=cache, files=files, warn=warn, division=division
        )
        _restore_position(stream, saved, warn)
        return stream
    mixture = open_mixture(
        run,
        tokenizer,
        vocabulary=rows,
        reader=reader,
        swarm_tokens=swarm_tokens,
        warn=warn,
        cache=cache,
        files=files,
        division=division,
        longest_row=longest_row,
    )
    _restore_position(mixture, saved, warn)
    mixture.start()
    return mixture


def open_shared_stream(
    run: RunConfig,
    store: ChunkStore,
    *,
    own: ChunkStore | None,
    others: Callable[[], Mapping[str, ReadingReports]],
    reader: str,
    saved: dict[str, Any],
    cache: Path,
    swarm_tokens: Callable[[], int],
    warn: Callable[[str], None],
    files: LocalFiles,
    base: str | None = None,
    division: Division | None = None,
    longest_row: int = 0,
) -> SharedStream:
    """Open the stream of a run with shared text, whose chunks are in `store`. `own` and `others`: as in
    `SharedStream`."""
    rows = vocabulary_of(run)
    tokenizer = training_tokenizer(run, rows=rows, base=base)
    unshared = open_mixture(
        run,
        tokenizer,
        vocabulary=rows,
        reader=reader,
        swarm_tokens=swarm_tokens,
        warn=warn,
        cache=cache,
        files=files,
        without=store.manifest.sources,
        division=division,
        longest_row=longest_row,
    )
    own_rows = None
    if own is not None:
        own_rows = TextRows(run, own, tokenizer, vocabulary=rows, warn=warn, longest_row=longest_row)
    stream = SharedStream(
        TextRows(run, store, tokenizer, vocabulary=rows, warn=warn, longest_row=longest_row),
        reader=reader,
        others=others,
        swarm_tokens=swarm_tokens,
        unshared=unshared,
        own=own_rows,
    )
    _restore_position(stream, saved, warn)
    unshared.start()
    stream.start()
    return stream


def vocabulary_of(run: RunConfig) -> int:
    """The size of the vocabulary of the run's model. Raises ConfigError for a model that cannot be trained."""
    check_model(run)
    return int(architecture(run).get_text_config().vocab_size)


def _restore_position(stream: TextStream, saved: dict[str, Any], warn: Callable[[str], None]) -> None:
    try:
        if saved:
            stream.load_state(saved)
    except StateError:
        warn("the stored position does not fit this text, so a new pass over it begins, and some rows are repeated")


class TextChooser(Protocol):
    def choose_text(self) -> None: ...
    def count(self, tokens: int) -> None: ...


class CountedText:
    """Lets a pacer choose the text of each batch, and reports the batch's tokens as soon as it is drawn."""

    def __init__(self, stream: TextStream, pacer: TextChooser) -> None:
        self._stream = stream
        self._pacer = pacer
        self.may_wait = stream.may_wait

    def next_batch(self, num_sequences: int) -> Batch:
        self._pacer.choose_text()
        batch = self._stream.next_batch(num_sequences)
        self._pacer.count(batch.numel())
        return batch

    def state(self) -> dict[str, Any]:
        return self._stream.state()

    def load_state(self, state: dict[str, Any]) -> None:
        self._stream.load_state(state)

    def close(self) -> None:
        self._stream.close()


class LazyText:
    """Opens a peer's text on first use. Only a peer that serves the first fragment draws text. Others are sent
    microbatches, and need none of the seconds and the memory that opening takes, but they may come to serve the first
    fragment later."""

    def __init__(self, open_stream: Callable[[], TextStream]) -> None:
        self._open_stream = open_stream
        self._stream: TextStream | None = None

    def open(self) -> TextStream:
        """Open the text, which can take seconds, or return it where it is open already."""
        if self._stream is None:
            self._stream = self._open_stream()
        return self._stream

    async def open_async(self) -> TextStream:
        """Open the text without blocking the event loop."""
        return self._stream if self._stream is not None else await asyncio.to_thread(self.open)

    def position(self) -> dict[str, Any]:
        """Where this peer is in the text, for a checkpoint; empty where the text was never opened."""
        return self._stream.state() if self._stream is not None else {}

    def close(self) -> None:
        """End the reading: a thread that waits for text gets TextClosed."""
        if self._stream is not None:
            self._stream.close()
