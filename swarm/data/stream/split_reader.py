"""One peer's rows of one shared source: those that no other peer has read in this pass.

Each chunk has the same number of slots (pass_split.py), which its rows divide evenly. So peers can agree on who reads
what without having tokenized, or even received, the chunks that others read. A peer reads only chunks that it has, and
tells the store which ones it would like next.
"""

import contextlib
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence

import numpy as np
from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.sample import Sample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.text_stream import TextClosed, empty_epoch
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.row_packing import PackedRow
from swarm.data.files.credentials import MORE_TOKENS, without_tokens
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.manifest import SharedSource, TextChunk
from swarm.data.shared.pass_split import PassSplit, ReadingReport, Slots
from swarm.data.stream.concatenated_stream import tokenize_parts
from swarm.data.stream.row_source import make_read_settings, pack_rows
from swarm.data.text.special_tokens import SpecialTokens
from swarm.host.hardware.malloc import trim_heaps

CACHED_CHUNKS = 3
CHUNK_SLOTS = 2**22
"""This is more than a chunk has rows"""
CHUNKS_AHEAD = 3
"""Number of chunks that are requested before they are needed"""
CLOSE_CHECK_S = 0.25


def part_name(source: str, part: SharedSource | None) -> str:
    """The name of a part of a source, which is the same at all peers. The first text has the source's own name."""
    return source if part is None else f"{source}+{part.train[0].digest[:8]}"


class _Windows:
    """The rows of plain text as one array. A chunk has up to tens of thousands, and an object for each would take more
    memory than their tokens."""

    def __init__(self, tokens: np.ndarray) -> None:
        self._tokens = tokens

    def __len__(self) -> int:
        return len(self._tokens)

    def __getitem__(self, index: int) -> PackedRow:
        return PackedRow(self._tokens[index].astype(np.int32), ((0, self._tokens.shape[1]),))


_Rows = list[PackedRow] | _Windows


class ChunkRows:
    """Builds the rows of one chunk of shared text for one epoch.

    The rows depend only on the run, the epoch and the chunk, so all peers build the same ones and can divide them. The
    exception is a peer that lacks the memory for the chunk's longest example. Each epoch shuffles and packs the
    samples anew.

    The rows of one source, or of a part that was added to it, in one phase. Safe from any thread, and simulated peers
    can share one.

    `part`: text that was added to the source; by default its first text. Raises ConfigError for an objective that the
    run's sequence length or vocabulary does not allow."""

    def __init__(
        self,
        run: RunConfig,
        store: ChunkStore,
        tokenizer: PreTrainedTokenizerBase,
        special: SpecialTokens,
        *,
        name: str,
        phase: int,
        part: SharedSource | None = None,
        warn: Callable[[str], None] = lambda text: None,
        longest_row: int = 0,
    ) -> None:
        source, self._length = run.named_sources()[name], run.train.sequence_length
        self.name, self.store = part_name(name, part), store
        self.chunks = (part or store.manifest.sources[name]).train
        self._tokenizer, self._pad, self._is_packed = tokenizer, special.end, run.is_mixture
        self._key, self._settings = f"{run.seed}/shared/{name}/{phase}", make_read_settings(run, source, tokenizer)
        self._examples = make_example_maker(
            source.format,
            run.all_phases()[phase].objective,
            tokenizer,
            special.for_source(source, tokenizer),
            length=self._length,
            longest_row=longest_row,
            warn=warn,
            train_on_inputs=source.train_on_inputs,
            fill_rows=source.fill_rows,
            cut_prompts=source.cut_prompts,
        )
        self._source = source
        self._order: tuple[int, list[TextChunk]] = -1, []
        self._cache: OrderedDict[tuple[int, str], _Rows] = OrderedDict()
        self._making = threading.Lock()

    def order(self, pass_number: int) -> Sequence[TextChunk]:
        """The chunks in the order of this pass."""
        number, order = self._order
        if number != pass_number:
            order = [self.chunks[index] for index in seeded_rng(self._key, pass_number).permutation(len(self.chunks))]
            self._order = pass_number, order
        return order

    def rows(self, pass_number: int, chunk: TextChunk) -> _Rows | None:
        """The rows of a chunk in a pass. None if the chunk is not on this machine. Raises ConfigError for samples that
        cannot be trained on."""
        key = pass_number, chunk.digest
        with self._making:
            if key not in self._cache:
                samples = self.store.samples(chunk)
                if samples is None:
                    return None
                if MORE_TOKENS in self._source.ignored_marks:
                    samples = [sample for sample in map(without_tokens, samples) if sample.text]
                if not samples:  # it has lost its only row
                    return []
                for other_pass in [cached for cached in self._cache if cached[1] == chunk.digest]:
                    del self._cache[other_pass]  # or a short text would be in memory several times
                rng = seeded_rng(self._key, *key)
                self._cache[key] = self._packed(samples, rng) if self._is_packed else self._windows(samples, rng)
                if len(self._cache) > CACHED_CHUNKS:
                    self._cache.popitem(last=False)
                del samples
                trim_heaps()
            self._cache.move_to_end(key)
            return self._cache[key]

    def _packed(self, samples: list[Sample], rng: np.random.RandomState) -> list[PackedRow]:
        groups = self._settings.groups(samples, rng)
        rows = pack_rows(self._examples.make(groups, rng), length=self._length, pad=self._pad)
        return [rows[index] for index in rng.permutation(len(rows))]

    def _windows(self, samples: list[Sample], rng: np.random.RandomState) -> _Windows:
        """Concatenate the documents into a ring and cut it from a random offset, so that no token is dropped."""
        parts = ((samples[index].text, True) for index in rng.permutation(len(samples)))
        tokens = np.concatenate(list(tokenize_parts(parts, self._tokenizer, self._source)))
        shape = -(-len(tokens) // self._length), self._length
        windows = np.resize(np.roll(tokens, rng.randint(len(tokens))), shape)
        return _Windows(windows[rng.permutation(len(windows))])


class SplitReader:
    """Reads this peer's part of a shared text. Only one thread may draw rows; `split` and `report` are safe from any.

    `read`: the slots that were read before a restart; the event `closed` ends a wait for the first chunk."""

    def __init__(self, rows: ChunkRows, *, reader: str, read: Iterable[Slots] = (), closed: threading.Event) -> None:
        self._source = rows
        self._store = rows.store
        self._closed = closed
        self._pass_slots = len(rows.chunks) * CHUNK_SLOTS
        self.split = PassSplit(reader, pass_slots=self._pass_slots, read=read)
        self._block = -1
        self._rows: _Rows = []
        """The chunk that is being read, counted through all passes, and its rows"""
        self._position = 0, 0, 1
        """(that chunk's first slot, its next row, number of its rows)"""
        self._awaited: TextChunk | None = None
        """A chunk with unread rows of an earlier pass, which this peer turns to as soon as it arrives"""

    def next_row(self) -> PackedRow:
        """Draw the next row. Waits if no chunk is here. Raises TextClosed, and ConfigError if the text gives no
        rows."""
        self.open_chunk()
        start, index, count = self._position
        self.split.mark_read((start + first_slot(index, count), start + first_slot(index + 1, count)))
        self._position = start, index + 1, count
        return self._rows[index]

    def open_chunk(self) -> int:
        """Make the next row ready without drawing it. Returns about how many rows a pass has."""
        empty = 0
        while empty <= len(self._source.chunks):
            block, offset = divmod(self._choose_slot(), CHUNK_SLOTS)
            if block != self._block and not self._load(block):
                continue
            if count := len(self._rows):
                self._position = block * CHUNK_SLOTS, offset * count // CHUNK_SLOTS, count
                return count * len(self._source.chunks)
            self.split.mark_read((block * CHUNK_SLOTS, (block + 1) * CHUNK_SLOTS))
            empty += 1
        raise empty_epoch(self._source.name)

    def is_ready(self) -> bool:
        """Whether `next_row` would not wait for a chunk. If it would, that chunk is asked for."""
        if any(map(self._store.has, self._source.chunks)):
            return True
        self._want(self.split.jump_target() // CHUNK_SLOTS)
        return False

    def report(self, *, rows_ahead: int) -> ReadingReport:
        """What this peer has read, and the slots that it claims next. `rows_ahead`: how many rows this peer may read
        before the others have its next report."""
        start, index, count = self._position
        return self.split.report(start + first_slot(index + rows_ahead, count))

    def _choose_slot(self) -> int:
        slot = self.split.next_slot()
        if self._awaited is not None and self._store.has(self._awaited):
            self._awaited = None
        elif slot is not None and slot // CHUNK_SLOTS == self._block:
            return slot
        while not self._store.wait_for_any(self._source.chunks, timeout_s=0):
            self._want(self.split.jump_target() // CHUNK_SLOTS)
            if self._closed.is_set():
                raise TextClosed
            self._store.wait_for_any(self._source.chunks, timeout_s=CLOSE_CHECK_S)
        target = self.split.jump_target(None if self._store.is_complete else self._present_slots)
        may_continue = slot is not None and self._store.has(self._chunk(slot // CHUNK_SLOTS))
        # rows that are left over from an earlier pass come first
        return slot if slot and may_continue and slot // self._pass_slots <= target // self._pass_slots else target

    def _present_slots(self, pass_number: int) -> list[Slots]:
        first, order = pass_number * len(self._source.chunks), self._source.order(pass_number)
        blocks = [block for block, chunk in enumerate(order, first) if self._store.has(chunk)]
        # the last chunk may just have been deleted: then loading fails, and the reader waits
        return [(block * CHUNK_SLOTS, (block + 1) * CHUNK_SLOTS) for block in blocks or [first]]

    def _chunk(self, block: int) -> TextChunk:
        pass_number, rank = divmod(block, len(self._source.chunks))
        return self._source.order(pass_number)[rank]

    def _load(self, block: int) -> bool:
        """False: the chunk was damaged or has been deleted."""
        count = len(self._source.chunks)
        rows = self._source.rows(block // count, self._chunk(block))
        if rows is None:
            return False
        self._block, self._rows = block, rows
        if not self._store.is_complete:
            earliest = self.split.jump_target() // CHUNK_SLOTS
            self._awaited = self._chunk(earliest) if earliest // count < block // count else None
            self._want(block + 1 if self._awaited is None else earliest)
        if (block + 1) % count:
            arguments = block // count, self._chunk(block + 1)
            threading.Thread(target=self._prepare, args=arguments, name="shared-text").start()
        return True

    def _want(self, block: int) -> None:
        self._store.want(self._source.name, [self._chunk(block + ahead) for ahead in range(CHUNKS_AHEAD)])

    def _prepare(self, pass_number: int, chunk: TextChunk) -> None:
        """Tokenize the next chunk while this one is trained on. Errors come again when it is read."""
        with contextlib.suppress(Exception):
            self._source.rows(pass_number, chunk)


def first_slot(index: int, count: int) -> int:
    """The first slot of row `index` in a chunk with `count` rows."""
    return -(-index * CHUNK_SLOTS // count)
