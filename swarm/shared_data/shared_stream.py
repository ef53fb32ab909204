"""The batches of a peer in a run with shared text.

A row comes from one of three places:

- a shared source or a part that the owner has added to it, whose passes the peers divide among each other
  (split_reader.py);
- the run's other sources, such as data sets on the hub, which each peer fetches by itself (mixture.py);
- the peer's own text, when that is due (private_data/pacer.py). If the run does not list it, it is read about as
  often during the run as the shared one, and in at most half of the rows.

The swarm is an argument, so a simulation uses the same code as a peer.
"""

import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig
from swarm.data.base.batch import Batch
from swarm.data.base.text_stream import TextClosed, TextStream, invalid_position
from swarm.data.examples.row_packing import PackedRow, draw_batch
from swarm.data.shared.additions import AddedPart, TextAdditions
from swarm.data.shared.chunk_store import ChunkStore
from swarm.data.shared.pass_split import ROW_CLAIM_S, ReadingReport, Slots
from swarm.data.shared.pass_split import ReadingReports as ReadingReports
from swarm.data.stream.split_reader import ChunkRows, SplitReader, part_name
from swarm.data.text.special_tokens import SpecialTokens

FEWEST_OWN_PASSES, MOST_OWN_PASSES = 1.0, 4.0
"""The passes over a peer's own text. A model learns hardly anything new from more than four
(https://arxiv.org/abs/2305.16264)"""

_OTHER_SOURCES = ""
"""This name stands for all sources that are not shared. No source has it"""


class TextRows:
    """The rows of all sources in a chunk store, in all phases. Simulated peers can share one, and then tokenize each
    pass once.

    `vocabulary`: rows of the model's embedding. `longest_row`: as in `make_example_maker`. Raises ConfigError for an
    objective that does not fit it."""

    def __init__(
        self,
        run: RunConfig,
        store: ChunkStore,
        tokenizer: PreTrainedTokenizerBase,
        *,
        vocabulary: int,
        warn: Callable[[str], None] = lambda text: None,
        longest_row: int = 0,
    ) -> None:
        self.run = run
        self.manifest = store.manifest
        special = SpecialTokens.of(tokenizer, vocabulary)
        self._rows = partial(ChunkRows, run, store, tokenizer, special, warn=warn, longest_row=longest_row)
        self.by_key = {
            _key(number, name): self._rows(name=name, phase=number)
            for number, phase in enumerate(run.all_phases())
            for name in phase.mixture
            if name in store.manifest.sources
        }

    def of_part(self, part: AddedPart) -> dict[str, ChunkRows]:
        """The rows of an added text, with keys like those of `by_key`."""
        name = part.source
        return {
            _key(number, part_name(name, part.text)): self._rows(name=name, phase=number, part=part.text)
            for number, phase in enumerate(self.run.all_phases())
            if name in phase.mixture
        }


class SharedStream:
    """A TextStream. Only one thread may draw batches; the other methods are safe from any.

    `reader`: this peer's id; `others()`: the newest `reports()` of each other living peer that reads the text, by id,
    and empty ones for peers that are about to; `swarm_tokens()`: the run's progress; `own`: the text that this peer
    adds; `unshared`: the run's other sources."""

    may_wait = True
    _readers: dict[str, SplitReader]
    _saved_read: Mapping[str, list[Slots]]

    def __init__(
        self,
        shared: TextRows,
        *,
        reader: str,
        others: Callable[[], Mapping[str, ReadingReports]] = dict,
        swarm_tokens: Callable[[], int] = lambda: 0,
        own: TextRows | None = None,
        unshared: TextStream | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._run = shared.run
        self._shared = shared
        self._own = own
        self._unshared = unshared
        self._reader = reader
        self._others = others
        self._swarm_tokens = swarm_tokens
        self._clock = clock
        self._phases = self._run.all_phases()
        self.reads_own: bool | None = None
        """Whether the next rows are from `own`. None leaves that to this stream."""
        self._closed = threading.Event()
        self._lock = threading.Lock()
        """This lock guards the counters, and is never held while rows are made"""
        self._recent: deque[tuple[float, int]] = deque()
        """(time, rows) of the batches of the last `ROW_CLAIM_S`, and of the last one in any case"""
        self._restart({}, {}, {}, {})

    def next_batch(self, num_sequences: int) -> Batch:
        if self._closed.is_set():
            raise TextClosed
        tokens = self._swarm_tokens()
        self._learn()
        with self._lock:
            now = self._clock()
            self._recent.append((now, num_sequences))
            while self._recent[0][0] < now - ROW_CLAIM_S:
                self._recent.popleft()
        next_row = partial(self._next_row, self._run.phase_at(tokens), tokens)
        return draw_batch(next_row, num_sequences, self._run.train.sequence_length)

    def start(self) -> None:
        """Wait until each shared source of the current phase has a row. Raises ConfigError and TextClosed."""
        self._learn()
        for reader in self._current_readers().values():
            reader.open_chunk()

    def use_additions(self, additions: TextAdditions) -> None:
        """Read the owner's added text from now on, as far as its chunks are here. Raises ConfigError."""
        readers = dict(self._readers)
        for part in additions.parts:
            for key, rows in self._shared.of_part(part).items():
                if key not in readers:
                    readers[key] = self._open_reader(rows, self._saved_read.get(key, ()))
        self._readers = readers
        self._additions = additions

    def reports(self) -> dict[str, ReadingReport]:
        """What this peer reports to the others. It also takes note of their reports, since a peer may leave between two
        batches of a slow one."""
        self._learn()
        with self._lock:
            rows = sum(count for _, count in self._recent)
        return {key: reader.report(rows_ahead=rows) for key, reader in self._current_readers().items()}

    def state(self) -> dict[str, Any]:
        with self._lock:
            counts = {"tokens": dict(self._tokens), "own_rows": dict(self._own_rows)}
        return {
            "shared": {**self._saved_read, **{key: one.split.read_ranges() for key, one in self._readers.items()}},
            "own": {key: reader.split.read_ranges() for key, reader in self._own_readers.items()},
            "unshared": self._unshared.state() if self._unshared is not None else {},
            **counts,
        }

    def load_state(self, state: dict[str, Any]) -> None:
        try:
            shared, own = (
                {key: [(int(first), int(end)) for first, end in read] for key, read in state[part].items()}
                for part in ("shared", "own")
            )
            tokens, own_rows = ({key: int(n) for key, n in state[part].items()} for part in ("tokens", "own_rows"))
            unshared = state["unshared"]
        except (KeyError, TypeError, ValueError, AttributeError) as error:
            raise invalid_position(f"{type(error).__name__}: {error}") from None
        if self._unshared is not None:
            self._unshared.load_state(unshared)
        self._restart(shared, own, tokens, own_rows)

    def close(self) -> None:
        self._closed.set()
        if self._unshared is not None:
            self._unshared.close()

    def _restart(
        self,
        shared: Mapping[str, list[Slots]],
        own: Mapping[str, list[Slots]],
        tokens: Mapping[str, int],
        own_rows: Mapping[str, int],
    ) -> None:
        def readers(text: TextRows | None, read: Mapping[str, list[Slots]]) -> dict[str, SplitReader]:
            by_key = text.by_key if text is not None else {}
            return {key: self._open_reader(rows, read.get(key, ())) for key, rows in by_key.items()}

        self._readers, self._own_readers = readers(self._shared, shared), readers(self._own, own)
        self._additions = TextAdditions()
        self._saved_read = shared
        self._owed_rows: dict[str, float] = {}
        """How far each part is behind its share of the source, by its key"""
        self._tokens, self._own_rows = Counter(tokens), Counter(own_rows)
        """The tokens without padding that were drawn, and the rows of the peer's own text among them, by
        "PHASE/SOURCE"."""
        self._own_budgets: dict[str, float] = {}
        self._last_was_own: dict[str, bool] = {}

    def _open_reader(self, rows: ChunkRows, read: Iterable[Slots]) -> SplitReader:
        return SplitReader(rows, reader=self._reader, read=read, closed=self._closed)

    def _current_readers(self) -> dict[str, SplitReader]:
        prefix = _key(self._run.phase_at(self._swarm_tokens()), "")
        return {key: reader for key, reader in self._readers.items() if key.startswith(prefix)}

    def _learn(self) -> None:
        others = self._others()
        for key, reader in self._current_readers().items():
            reader.split.learn({peer_id: reports.get(key, ReadingReport()) for peer_id, reports in others.items()})

    def _next_row(self, phase: int, swarm_tokens: int) -> PackedRow:
        """Take a row from the source that is furthest behind its share of the tokens."""
        shares: dict[str, float] = {}
        for name, share in self._phases[phase].mixture.items():
            key = _key(phase, name if _key(phase, name) in self._readers else _OTHER_SOURCES)
            shares[key] = shares.get(key, 0.0) + share
        key = min(shares, key=lambda key: self._tokens[key] / shares[key])
        is_own = self._last_was_own[key] = self._is_own_due(key, phase, swarm_tokens, share=shares[key])
        if is_own:
            row = self._own_readers[key].next_row()
        elif key in self._readers:
            row = self._choose_part(phase, key.partition("/")[2], swarm_tokens).next_row()
        else:
            assert self._unshared is not None
            batch = self._unshared.next_batch(1)
            segments = batch.segments[0] if batch.segments else ((0, batch.numel()),)
            row = PackedRow(batch.tokens[0].int().numpy(), segments, *batch.records or ())
        with self._lock:
            self._tokens[key] += sum(size for prefix, size in row.segments if prefix < size)
            self._own_rows[key] += is_own
        return row

    def _choose_part(self, phase: int, name: str, swarm_tokens: int) -> SplitReader:
        """The reader of the source's first text or of an added part, whichever is furthest behind its share. Training
        does not wait for a part of which no chunk has arrived."""
        additions = self._additions  # before the readers, which `use_additions` sets first
        keys = [_key(phase, part_name(name, part)) for part in (None, *additions.of_source(name))]
        if len(keys) == 1:
            return self._readers[keys[0]]
        shares = zip(keys, additions.shares(self._shared.manifest, name, swarm_tokens), strict=True)
        ready = {key: share for key, share in shares if share and self._readers[key].is_ready()} or {keys[0]: 1.0}
        total = sum(ready.values())
        for key, share in ready.items():
            self._owed_rows[key] = self._owed_rows.get(key, 0.0) + share / total
        chosen = max(ready, key=self._owed_rows.__getitem__)
        self._owed_rows[chosen] -= 1
        return self._readers[chosen]

    def _is_own_due(self, key: str, phase: int, swarm_tokens: int, *, share: float) -> bool:
        """The peer's own rows are spread over the phase by the swarm's progress, whatever this peer's speed is."""
        if key in self._own_readers and self.reads_own is not None:
            return self.reads_own
        if key not in self._own_readers or self._last_was_own.get(key):
            return False
        start = sum(earlier.tokens or 0 for earlier in self._phases[:phase])
        length = self._phases[phase].tokens or self._run.train.total_tokens - start
        if key not in self._own_budgets:
            passes = share * length / (self._readers[key].open_chunk() * self._run.train.sequence_length)
            passes = min(MOST_OWN_PASSES, max(FEWEST_OWN_PASSES, passes))
            self._own_budgets[key] = passes * self._own_readers[key].open_chunk()
        # the swarm's count moves only with rounds, so the round under way counts already
        progress = min(1.0, (swarm_tokens - start + self._run.averaging.tokens_per_round) / length)
        return self._own_rows[key] < progress * self._own_budgets[key]


def _key(phase: int, source: str) -> str:
    return f"{phase}/{source}"
