"""The token stream of a run with `data`: concatenated documents, cut into windows that each peer shuffles.

The order depends only on (seed, reader, epoch). A peer that restarts therefore resumes exactly, and peers read the same
text in independent orders without coordination.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from transformers import PreTrainedTokenizerBase

from swarm.data.base.batch import Batch
from swarm.data.base.seeded_rng import seeded_rng, shuffled_numbers
from swarm.data.files.text_parts import split_text
from swarm.data.stream.token_file import TokenIds
from swarm.data.text.tokenizer import start_ids, tokenise_texts
from swarm.errors import ConfigError, StateError

TEXTS_AT_ONCE, CHARS_AT_ONCE = 1_000, 2**21
PART_CHARS = 2**19
"""longer texts are tokenised in parts, since tokenizers need some 100 bytes a character"""


def tokenise_documents(documents: Iterable[Mapping[str, str]], tokenizer: PreTrainedTokenizerBase) -> torch.Tensor:
    """All of `documents` as one tensor of token ids [tokens], the end-of-text token after each; uint16 or int32."""
    return join_tokens(tokenise_parts(((row["text"], True) for row in documents), tokenizer))


def join_tokens(blocks: Iterable[np.ndarray[Any, Any]]) -> torch.Tensor:
    found = list(blocks)
    return torch.from_numpy(np.concatenate(found)) if found else torch.empty(0, dtype=torch.int32)


def tokenise_parts(
    parts: Iterable[tuple[str, bool]], tokenizer: PreTrainedTokenizerBase
) -> Iterator[np.ndarray[Any, Any]]:
    """Yield the token ids of the documents, each followed by the end-of-text token, in blocks of uint16 or int32.

    Each of `parts` is (text, whether it starts a document)."""
    dtype = np.uint16 if token_dtype(tokenizer) == torch.uint16 else np.int32
    end, start = np.array([tokenizer.eos_token_id], dtype=dtype), np.array(start_ids(tokenizer), dtype=dtype)
    num_documents = 0
    for batch in _batches(parts):
        block: list[np.ndarray[Any, Any]] = []
        found = tokenise_texts([text for text, _ in batch], tokenizer, starts=False)
        for ids, (_, is_first) in zip(found, batch, strict=True):
            if is_first:
                block += [end, start] if num_documents else [start]
            num_documents += is_first
            block.append(ids.astype(dtype))
        yield np.concatenate(block)
    if num_documents:
        yield end


def token_dtype(tokenizer: PreTrainedTokenizerBase) -> torch.dtype:
    """Two bytes per token if the vocabulary allows, else four."""
    return torch.uint16 if len(tokenizer) <= 2**16 else torch.int32


def _batches(parts: Iterable[tuple[str, bool]]) -> Iterator[list[tuple[str, bool]]]:
    batch: list[tuple[str, bool]] = []
    chars = 0
    for text, is_first in parts:
        for number, piece in enumerate(split_text(text, PART_CHARS)):
            batch.append((piece, is_first and not number))
            chars += len(piece)
            if len(batch) == TEXTS_AT_ONCE or chars >= CHARS_AT_ONCE:
                yield batch
                batch, chars = [], 0
    if batch:
        yield batch


class ConcatenatedStream:
    """An endless stream of batches. Each epoch visits every window once, with new windows in a new order.

    Windows are consecutive, do not overlap, and have `sequence_length` tokens. The first starts at a random offset, so
    a token's position in its window changes between epochs. Less than one sequence is dropped at either end. `reader`
    is the peer's name, which seeds the order. Raises ConfigError if the text is shorter than one sequence."""

    may_wait = False

    def __init__(self, tokens: TokenIds, *, sequence_length: int, seed: int, reader: str) -> None:
        _check_length(tokens, sequence_length)
        self._tokens, self._length = tokens, sequence_length
        self._seed, self._reader = seed, reader
        self._start_pass(0)

    def next_batch(self, num_sequences: int) -> Batch:
        """Return the next windows, each one causal segment. A batch may span two epochs."""
        starts: list[int] = []
        while len(starts) < num_sequences:
            if self._position == len(self._order):
                self._start_pass(self._pass + 1)
            taken = self._order[self._position : self._position + num_sequences - len(starts)].tolist()
            self._position += len(taken)
            starts += [self._offset + self._length * window for window in taken]
        return _windows(self._tokens, starts, self._length)

    def state(self) -> dict[str, int]:
        """`pass` (from 0) and `position` (number of its windows that have been drawn), as JSON data."""
        return {"pass": self._pass, "position": self._position}

    def load_state(self, state: dict[str, Any]) -> None:
        """Resume from `state()`. Raises StateError, and changes nothing, if the state belongs to other data."""
        number, position = state.get("pass"), state.get("position")
        if type(number) is not int or type(position) is not int or number < 0 or position < 0:
            raise StateError(
                "the position in the data is not valid", why=f"got {state!r}",
                do="delete the checkpoint to start from the beginning",
            )
        before = self.state()
        self._start_pass(number)
        if position > len(self._order):
            windows = len(self._order)
            self._start_pass(before["pass"])
            self._position = before["position"]
            raise StateError(
                "the position in the data does not exist",
                why=f"window {position} of {windows}: the text is shorter than when the checkpoint was written",
                do="restore the files, or delete the checkpoint to start from the beginning",
            )
        self._position = position

    def close(self) -> None:
        """Does nothing: no thread ever waits for this stream."""

    def _start_pass(self, number: int) -> None:
        rng = seeded_rng(f"{self._seed}/{self._reader}", number)
        spare = len(self._tokens) - self._length
        self._offset = int(rng.randint(min(self._length, spare + 1)))
        self._order = shuffled_numbers((len(self._tokens) - self._offset) // self._length, rng)
        self._pass, self._position = number, 0


def held_out_windows(tokens: TokenIds, *, sequence_length: int, num_sequences_max: int) -> Batch:
    """At most `num_sequences_max` windows, spread evenly over `tokens`: the same on all machines that have the same
    text.

    Raises ConfigError if the text is shorter than one sequence.
    """
    _check_length(tokens, sequence_length)
    windows = len(tokens) // sequence_length
    count = min(windows, num_sequences_max)
    return _windows(tokens, [index * windows // count * sequence_length for index in range(count)], sequence_length)


def _windows(tokens: TokenIds, starts: list[int], length: int) -> Batch:
    return Batch(torch.stack([tokens[start : start + length].long() for start in starts]))


def _check_length(tokens: TokenIds, sequence_length: int) -> None:
    if len(tokens) < sequence_length:
        raise ConfigError(
            "the text is shorter than one sequence",
            why=f"{len(tokens)} tokens, train.sequence_length is {sequence_length}",
            do="use more text, hold out a larger part of it (data.held_out_percent), or set a shorter sequence_length",
        )
