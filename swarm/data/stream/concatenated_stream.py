"""The token stream of a run with `data`: concatenated documents, cut into shuffled windows.

Peers with the same text divide each pass over it (`DividedWindows`). In the mode `sync`, each has an order of its own,
which depends only on (seed, reader, epoch).
"""

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, wait
from itertools import chain
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.batch import Batch
from swarm.data.base.sample import Ids
from swarm.data.base.seeded_rng import seeded_rng, shuffled_numbers
from swarm.data.base.text_stream import TextClosed, TextStream, invalid_position
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_cache import CachedFile
from swarm.data.files.text_documents import split_text
from swarm.data.shared.division import Division, Place
from swarm.data.sources.held_out_split import SplitSample
from swarm.data.stream.row_source import SampleSource
from swarm.data.text.special_tokens import document_separator
from swarm.data.text.tokenizer import has_end, is_byte_tokenizer, start_ids, tokenize_texts
from swarm.errors import ConfigError, NetworkError, StateError

TEXTS_AT_ONCE, CHARS_AT_ONCE = 1_000, 2**21
PART_CHARS = 2**19
"""Longer texts are tokenized in parts, since tokenizers need some 100 bytes a character"""
PREFIX_CHARS = 2**24
"""A text with fewer tokens is tokenized before training starts, and is kept in memory"""
REST_PATIENCE_S = 3.0
"""How long to wait for the rest of a longer text before training starts on its prefix"""
COMPARED_PLACES = 256
COMPARED_TOKENS = 64
"""Two texts count as the same if they have the same length, and agree in so many tokens at so many places"""
_ENDING = ".tokens"


class TokenIds(Protocol):
    """An integer tensor [tokens], or an object that can be indexed like one."""

    def __len__(self) -> int: ...

    def __getitem__(self, part: slice, /) -> torch.Tensor: ...


class TokenFile:
    """Token ids in a file, read on demand."""

    def __init__(self, path: Path, dtype: torch.dtype) -> None:
        self._file, self._dtype = CachedFile(path), dtype

    def __len__(self) -> int:
        return self._file.size // self._dtype.itemsize

    def __getitem__(self, part: slice, /) -> torch.Tensor:
        first, end, _ = part.indices(len(self))
        size = self._dtype.itemsize
        return torch.frombuffer(bytearray(self._file.read(first * size, end * size)), dtype=self._dtype)


def join_tokens(blocks: Iterable[Ids]) -> torch.Tensor:
    found = list(blocks)
    return torch.from_numpy(np.concatenate(found)) if found else torch.empty(0, dtype=torch.int32)


def tokenize_parts(
    parts: Iterable[tuple[str, bool]], tokenizer: PreTrainedTokenizerBase, source: SourceConfig | None = None
) -> Iterator[Ids]:
    """Yield the token ids of the documents, each followed by the separator, in blocks of uint16 or int32.

    Each of `parts` is (text, whether it starts a document). A document that has its start or end token gets no second
    one."""
    separator = document_separator(tokenizer, source)
    separator_name = str(tokenizer.convert_ids_to_tokens(separator))
    dtype = np.uint16 if token_dtype(tokenizer) == torch.uint16 else np.int32
    end = np.array([separator], dtype=dtype)
    start = np.array(start_ids(tokenizer), dtype=dtype)
    needs_end = False
    for batch in _batches(parts):
        block: list[Ids] = []
        found = tokenize_texts([text for text, _ in batch], tokenizer, starts=False)
        for ids, (text, is_first) in zip(found, batch, strict=True):
            if is_first and needs_end:
                block.append(end)
            if is_first and ids[:1].tolist() != start.tolist():
                block.append(start)
            block.append(ids.astype(dtype))
            needs_end = not has_end(text, tokenizer, separator_name)
        yield np.concatenate(block)
    if needs_end:
        yield end


def token_dtype(tokenizer: PreTrainedTokenizerBase) -> torch.dtype:
    """The type of cached tokens: two bytes if the vocabulary allows, else four."""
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
        """The stream's place: `pass` (from 0) and `position` (number of its windows that have been drawn), as JSON
        data."""
        return {"pass": self._pass, "position": self._position}

    def load_state(self, state: dict[str, Any]) -> None:
        """Resume from `state()`. Raises StateError, and changes nothing, if the state belongs to other data."""
        number, position = state.get("pass"), state.get("position")
        if type(number) is not int or type(position) is not int or number < 0 or position < 0:
            raise invalid_position(f"got {state!r}")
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


class DividedWindows:
    """A TextStream of the windows that no other peer has read in this pass. Each window is one slot of the pass.

    The text is a ring, which each pass cuts from another offset. Raises ConfigError if it is shorter than a window."""

    may_wait = False

    def __init__(self, tokens: TokenIds, division: Division, *, sequence_length: int, seed: int) -> None:
        _check_length(tokens, sequence_length)
        self._tokens = tokens
        self._division = division
        self._length = sequence_length
        self._seed = seed
        self._count = math.ceil(len(tokens) / sequence_length)
        self._pass = -1
        self._place = self._open_place()

    def next_batch(self, num_sequences: int) -> Batch:
        self._division.learn()
        return Batch(torch.stack([self._next_window() for _ in range(num_sequences)]))

    def state(self) -> dict[str, Any]:
        return self._division.state()

    def load_state(self, state: dict[str, Any]) -> None:
        self._division.load_state(state)
        self._place = self._open_place()

    def close(self) -> None:
        """Does nothing: no thread ever waits for this stream."""

    def _open_place(self) -> Place:
        starts = range(0, len(self._tokens), math.ceil(len(self._tokens) / COMPARED_PLACES))
        compared = [self._tokens[start : start + COMPARED_TOKENS].tolist() for start in starts]
        return self._division.open("0/data", (len(self._tokens), compared), pass_slots=self._count)

    def _next_window(self) -> torch.Tensor:
        slot = self._place.split.next_slot() or self._place.jump_target()
        self._place.mark_row((slot, slot + 1))
        pass_number, rank = divmod(slot, self._count)
        if pass_number != self._pass:
            rng = seeded_rng(f"{self._seed}/divided", pass_number)
            self._offset = int(rng.randint(self._length))
            self._order = shuffled_numbers(self._count, rng)
            self._pass = pass_number
        start = (self._offset + self._length * int(self._order[rank])) % len(self._tokens)
        window = self._tokens[start : start + self._length].long()
        missing = self._length - len(window)
        return torch.cat([window, self._tokens[:missing].long()]) if missing else window


def held_out_windows(tokens: TokenIds, *, sequence_length: int, num_sequences_max: int) -> Batch:
    """Take at most `num_sequences_max` windows, spread evenly over `tokens`: the same on all machines that have the
    same text.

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


class PartialTokenStream:
    """Lets training start while a long text is still being tokenized into a file.

    Until the file is complete, the peer trains on the beginning of the text (the *prefix*), in separate epochs. It then
    switches to the whole text, at the start or at its saved position. Each batch is therefore determined by (seed,
    reader, position); timing decides only how long the prefix lasts."""

    may_wait = True  # to shuffle a long text takes seconds

    def __init__(self, prefix: TextStream, whole: Future[TextStream]) -> None:
        self._prefix, self._whole = prefix, whole
        self._stream = prefix
        self._position: dict[str, Any] = {"pass": 0, "position": 0}
        """Position at which to resume in the whole text"""

    def next_batch(self, num_sequences: int) -> Batch:
        """Draw a batch, from the whole text once that is ready. Raises errors from the background reader."""
        if self._whole.cancelled():
            raise TextClosed
        if self._stream is self._prefix and self._whole.done():
            whole = self._whole.result()
            # divided streams have one state for the prefix and the whole text
            position = (
                self._position if isinstance(whole, ConcatenatedStream) else self._prefix.state() | self._position
            )
            with contextlib.suppress(StateError):  # a position in another text: from the beginning
                whole.load_state(position)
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
    run: RunConfig,
    tokenizer: PreTrainedTokenizerBase,
    *,
    reader: str,
    is_resumed: bool,
    cache: Path,
    files: LocalFiles | None = None,
    warn: Callable[[str], None] = lambda text: None,
    division: Division | None = None,
) -> TextStream:
    """Open the text of a run with `data`. `cache` is the folder for downloads and token files. `is_resumed`: the peer
    has a position in the whole text, and waits until it can resume there.

    Raises ConfigError for text that cannot be read or is too short, and DiskFull."""

    def make_stream(tokens: TokenIds) -> TextStream:
        if division is not None:
            return DividedWindows(tokens, division, sequence_length=run.train.sequence_length, seed=run.seed)
        return ConcatenatedStream(tokens, sequence_length=run.train.sequence_length, seed=run.seed, reader=reader)

    def open_file(path: Path) -> TextStream:
        return make_stream(TokenFile(path, token_dtype(tokenizer)))

    samples = SampleSource("data", run.named_sources()["data"], cache=cache, files=files, warn=warn)
    with _hub_errors(samples):
        store = samples.text_cache(cache, _identity(tokenizer))
    if store.path(_ENDING).exists():
        return open_file(store.path(_ENDING))
    trained = (found for found in read_split(samples) if not found.is_held_out)
    remainders = ((samples.exclusions().remainder(found.sample).text, found.is_first) for found in trained)
    parts = ((text, is_first) for text, is_first in remainders if text)
    blocks, first = tokenize_parts(parts, tokenizer, source=samples.source), list[Ids]()
    while sum(map(len, first)) < (PREFIX_CHARS if is_byte_tokenizer(tokenizer) else PREFIX_CHARS // 4):
        if (block := next(blocks, None)) is None:
            return make_stream(join_tokens(first))
        first.append(block)
    prefix = join_tokens(first)
    content = (block.tobytes() for block in chain([prefix.numpy()], blocks))
    whole = store.write_in_background(_ENDING, content, open_file)
    if is_resumed or wait([whole], timeout=REST_PATIENCE_S).done:
        return whole.result()
    return PartialTokenStream(make_stream(prefix), whole)


def read_split(samples: SampleSource) -> Iterator[SplitSample]:
    """Yield `samples.split()` for the only source of a run, which cannot continue with other text if this one fails.

    Raises ConfigError for text that cannot be read, no text at all, or too little to split."""
    sides = set()
    with _hub_errors(samples):
        for found in samples.split():
            sides.add(found.is_held_out)
            yield found
    if samples.is_shared or False in sides:
        return
    if not sides:
        raise ConfigError("the data has no text", why="every document is empty", do="check `data` in the run config")
    raise ConfigError(
        "the data is too short for a held-out split", why="no document has two characters", do="use more text"
    )


@contextlib.contextmanager
def _hub_errors(samples: SampleSource) -> Iterator[None]:
    try:
        yield
    except NetworkError as error:
        raise ConfigError(
            f"cannot load the data set {samples.source.hub!r} from the hub",
            why=error.why or error.what,
            do=error.do or "check the internet connection",
        ) from None


def _identity(tokenizer: PreTrainedTokenizerBase) -> object:
    """Everything that the token ids depend on."""
    core = getattr(tokenizer, "backend_tokenizer", None)
    return [core.to_str() if core is not None else tokenizer.get_vocab(), tokenizer.eos_token_id]
