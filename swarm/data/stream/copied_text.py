"""Copies a long text to a file for random access. Until that is done, training reads the beginning of the text."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import Future
from itertools import chain
from typing import NamedTuple

from swarm.data.base.sample import Sample
from swarm.data.examples.few_shot import SampleGroup
from swarm.data.files.text_cache import TextCache
from swarm.data.sources.sample_file import SampleFile, write_samples
from swarm.data.stream.sample_reader import ChunkCursor, ReadSettings, ShuffledReader

COPY_ENDING = ".samples"


class TextCopy(NamedTuple):
    prefix: list[Sample]
    whole: Future[SampleFile]

    @classmethod
    def start(cls, prefix: list[Sample], others: Iterator[Sample], store: TextCache) -> TextCopy:
        """Copy `prefix` and the samples after it, on a thread."""
        whole: Future[SampleFile] = Future()

        def copy() -> None:
            try:
                with store.write(COPY_ENDING) as file:
                    write_samples(file, chain(prefix, others))
                whole.set_result(SampleFile(store.path(COPY_ENDING)))
            except BaseException as error:
                whole.set_exception(error)

        threading.Thread(target=copy, name="text-copy", daemon=True).start()
        return cls(prefix, whole)

    def has_failed(self) -> bool:
        return self.whole.done() and self.whole.exception() is not None


class PartialTextReader:
    """Cursors of the prefix have a `shard` over 0. An empty chunk leads there from the first cursor, and another one
    back, so that each chunk follows from its cursor."""

    def __init__(self, text: TextCopy, *, key: str, settings: ReadSettings) -> None:
        self._prefix = ShuffledReader(text.prefix, key=f"{key}/opening", settings=settings)
        self._rows = len(text.prefix) + 1
        self._whole, self._key, self._settings = text.whole, key, settings
        self._reader: ShuffledReader | None = None

    def read(self, cursor: ChunkCursor) -> tuple[list[SampleGroup], ChunkCursor]:
        """Raises the error that stopped the copy."""
        if cursor.shard and self._whole.done():
            return [], ChunkCursor()
        if cursor.shard:
            number, row = divmod(cursor.shard - 1, self._rows)
            found, after = self._prefix.read(ChunkCursor(number, 0, row))
            return found, ChunkCursor(0, 1 + after.pass_number * self._rows + after.row)
        if cursor == ChunkCursor() and not self._whole.done():
            return [], ChunkCursor(0, 1)
        if self._reader is None:
            self._reader = ShuffledReader(self._whole.result(), key=self._key, settings=self._settings)
        return self._reader.read(cursor)
