"""Lets training start while a long text is still being tokenised into a file, in a run with `data`.

Until the file is complete, the peer trains on the beginning of the text (the *prefix*), in separate epochs. It then
switches to the whole text, at the start or at its saved position. Each batch is therefore determined by (seed, reader,
position); timing decides only how long the prefix lasts.
"""

from __future__ import annotations

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import FIRST_COMPLETED, Future, wait
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, TextStream
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_cache import TextCache
from swarm.data.sources.held_out_split import find_documents, split_documents
from swarm.data.stream.concatenated_stream import ConcatenatedStream, join_tokens, token_dtype, tokenise_parts
from swarm.data.stream.token_file import TokenFile, TokenIds
from swarm.data.text.tokenizer import is_byte_tokenizer
from swarm.errors import StateError

PREFIX_CHARS = 2**24
"""A text with fewer tokens is tokenised before training starts, and is kept in memory"""
REST_PATIENCE_S = 3.0
"""How long to wait for the rest of a longer text before training starts on its prefix"""
_ENDING = ".tokens"


class PartialTokenStream:
    """Yields batches of the prefix until the whole text is tokenised."""

    may_wait = True  # to shuffle a long text takes seconds

    def __init__(self, prefix: ConcatenatedStream, whole: Future[ConcatenatedStream]) -> None:
        self._prefix, self._whole = prefix, whole
        self._stream = prefix
        self._position: dict[str, Any] = {"pass": 0, "position": 0}
        """Position at which to resume in the whole text"""

    def next_batch(self, num_sequences: int) -> Batch:
        """Raises errors from the background reader."""
        if self._whole.cancelled():
            raise TextClosed
        if self._stream is self._prefix and self._whole.done():
            whole = self._whole.result()
            with contextlib.suppress(StateError):  # a position in another text: from the beginning
                whole.load_state(self._position)
            self._stream = whole
        return self._stream.next_batch(num_sequences)

    def state(self) -> dict[str, Any]:
        if self._stream is self._prefix:
            return {**self._position, "opening": self._prefix.state()}
        return self._stream.state()

    def load_state(self, state: dict[str, Any]) -> None:
        self._prefix.load_state(state.get("opening", {}))
        self._position = {key: value for key, value in state.items() if key != "opening"}
        self._stream = self._prefix

    def close(self) -> None:
        """End the reading."""
        self._whole.cancel()


def open_data(
    run: RunConfig, tokenizer: PreTrainedTokenizerBase, *, reader: str, is_resumed: bool, cache: Path,
    files: LocalFiles | None = None, warn: Callable[[str], None] = lambda text: None,
) -> TextStream:
    """Open the text of a run with `data`. `cache` is the folder for downloads and token files. `is_resumed`: the peer
    has a position in the whole text, and waits until it can resume there.

    Raises ConfigError for text that cannot be read or is too short, and DiskFull."""

    def make_stream(tokens: TokenIds) -> ConcatenatedStream:
        return ConcatenatedStream(tokens, sequence_length=run.train.sequence_length, seed=run.seed, reader=reader)

    def read_all() -> None:
        parts = ((text.sample.text, text.is_first) for text in split_documents(shards, data) if not text.is_held_out)
        blocks = tokenise_parts(parts, tokenizer)
        try:
            stream = make_stream(_collect(blocks, store, prefix, whole, prefix_tokens=prefix_tokens))
        except BaseException as error:
            if whole.set_running_or_notify_cancel():
                whole.set_exception(error)
        else:
            if whole.set_running_or_notify_cancel():
                whole.set_result(stream)

    data = run.data
    assert data is not None
    shards = find_documents(data, cache=cache, files=files, warn=warn)
    settings = [dataclasses.asdict(data), _identity(tokenizer)]
    store = TextCache(cache, settings=settings, content=[shard.stamp for shard in shards])
    if store.path(_ENDING).exists():
        return make_stream(TokenFile(store.path(_ENDING), token_dtype(tokenizer)))
    prefix_tokens = PREFIX_CHARS if is_byte_tokenizer(tokenizer) else PREFIX_CHARS // 4
    prefix: Future[Any] = Future()
    whole: Future[Any] = Future()
    threading.Thread(target=read_all, name="text", daemon=True).start()
    wait([prefix, whole], return_when=FIRST_COMPLETED)
    if prefix.done() and not is_resumed:
        wait([whole], timeout=REST_PATIENCE_S)
        if not whole.done():
            return PartialTokenStream(make_stream(prefix.result()), whole)
    stream: ConcatenatedStream = whole.result()
    return stream


def _collect(
    blocks: Iterator[np.ndarray[Any, Any]], store: TextCache, prefix: Future[torch.Tensor], whole: Future[Any], *,
    prefix_tokens: int,
) -> TokenIds:
    """Return all tokens: in memory if there are few, otherwise in a file. `prefix` receives the first ones."""
    first: list[np.ndarray[Any, Any]] = []
    while sum(map(len, first)) < prefix_tokens:
        block = next(blocks, None)
        if block is None:
            return join_tokens(first)
        first.append(block)
    tokens = join_tokens(first)
    prefix.set_result(tokens)
    with store.write(_ENDING) as file:
        for block in chain([tokens.numpy()], blocks):
            if whole.cancelled():
                raise TextClosed
            file.write(block.data)
    return TokenFile(store.path(_ENDING), tokens.dtype)


def _identity(tokenizer: PreTrainedTokenizerBase) -> object:
    """Everything that the token ids depend on."""
    core = getattr(tokenizer, "backend_tokenizer", None)
    return [core.to_str() if core is not None else tokenizer.get_vocab(), tokenizer.eos_token_id]
