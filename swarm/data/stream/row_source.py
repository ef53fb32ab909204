"""Builds the rows of one source for one objective: it renders, tokenizes and packs the samples.

Each block of samples (sample_blocks.py) is packed separately, and its rows depend only on its pass and number. So a
checkpoint needs no partly packed rows.
"""

import threading
from collections.abc import Callable, Iterable, Iterator
from itertools import chain
from pathlib import Path

from transformers import PreTrainedTokenizerBase

from swarm.config import RunConfig, SourceConfig
from swarm.config.data import CHAT_FORMATS, ConcatenatedSource
from swarm.data.base.sample import Sample, TrainingExample
from swarm.data.base.seeded_rng import seeded_rng
from swarm.data.base.text_stream import empty_source
from swarm.data.examples.example_maker import make_example_maker
from swarm.data.examples.row_packing import PackedRow, Packer, to_segments
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.text_cache import TextCache
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.held_out_split import HeldOutRule, SplitSample, split_samples
from swarm.data.sources.interleaved import interleave_if_large
from swarm.data.sources.late_exclusions import LateExclusions
from swarm.data.sources.shards import cache_settings, find_shards, has_rows
from swarm.data.stream.sample_blocks import BLOCK_TASKS, SampleBlocks, ShuffledBlocks, StreamedBlocks, TaskBlocks
from swarm.data.stream.sample_reader import ReadSettings, SampleFile, TextCopy, encode_samples
from swarm.data.text.special_tokens import SpecialTokens
from swarm.data.text.tokenizer import is_byte_tokenizer

CHUNK_TOKENS = 2**18
"""Approximate chunk size: less than a second of work, and enough shuffled text for a batch to have many documents"""
CHARS_IN_MEMORY = 2**25
"""Limit for a plain-text source that is not streamed. A longer one is copied to a file and read from there"""
CHAT_CHARS_IN_MEMORY = 2**22
"""The same for chats. Training waits for their copy, so that it has the order that they would have in memory"""
CHARS_A_TOKEN = 3
"""Lower bound on the characters per token, for any tokenizer except "bytes"."""
COPY_ENDING = ".samples"


class SampleSource:
    """The samples of one source, shared by all phases. Safe from any thread.

    `files`: those of this machine that may be read (default: all)."""

    def __init__(
        self,
        name: str,
        source: SourceConfig,
        *,
        cache: Path | None = None,
        warn: Callable[[str], None] = lambda text: None,
        files: LocalFiles | None = None,
    ) -> None:
        self.name, self.source = name, source
        self._cache, self._files = cache, files
        prefix = "" if isinstance(source, ConcatenatedSource) else f"the source {name!r}: "
        self.warn = lambda text: warn(prefix + text)
        self._lock = threading.Lock()
        self._shards: list[Shard] | None = None
        self._rule: HeldOutRule | None = None
        self._exclusions: LateExclusions | None = None
        self._train: list[Sample] | SampleFile | TextCopy | None = None

    @property
    def is_shared(self) -> bool:
        """Whether the source is a part of the run's shared text, and so not read from files."""
        return isinstance(self._files, SharedFiles) and self._files.is_shared(self.name)

    def shards(self) -> list[Shard]:
        """The source's shards, which are found once. Raises ConfigError and NetworkError. The next call then tries
        again."""
        with self._lock:
            return self._found()

    def rule(self) -> HeldOutRule:
        """The rule that says which samples are held out. Raises ConfigError for validation files that are missing, and
        the errors of `shards`."""
        if self._rule is None:
            self._rule = HeldOutRule.of(self.source, cache=self._cache, files=self._files, warn=self.warn)
        return self._rule

    def exclusions(self) -> LateExclusions:
        """What the training side has to lose. Raises the errors of `shards`."""
        if self._exclusions is None:
            self._exclusions = LateExclusions(self.source, [] if self.is_shared else self._found(), self.warn)
        return self._exclusions

    def check_first_sample(self) -> None:
        """Read the first sample, to find errors early. Raises ConfigError if the source is empty or no sample fits its
        format, and the errors of `shards`."""
        if not has_rows(self.shards()):
            raise empty_source(self.name, has_rows=False)
        any(next(shard.samples(), None) for shard in self.rule().eval_shards or ())

    def train(self) -> list[Sample] | SampleFile | TextCopy:
        """The training samples of a source that is not streamed. Long text and many chats are kept in a cache file.

        Raises the errors of `shards`, and ConfigError if there is nothing to train on."""
        with self._lock:
            if self._train is None or (isinstance(self._train, TextCopy) and self._train.has_failed()):
                self._train = self._read()
            if not len(self._train):
                raise empty_source(self.name, has_rows=self.is_shared or has_rows(self._found()))
            return self._train

    def held_out(self) -> Iterator[Sample]:
        """The held-out samples of a source that is shared or not streamed. Raises the errors of `shards`."""
        return (found.sample for found in self.split() if found.is_held_out)

    def split(self) -> Iterator[SplitSample]:
        """All samples in their order, each with its side; of a shared source only the held-out ones."""
        if isinstance(self._files, SharedFiles) and self.is_shared:
            return (SplitSample(sample, is_held_out=True, is_first=True) for sample in self._files.held_out(self.name))
        if self.source.format == "text":
            return split_samples(interleave_if_large(self._found()), self.rule(), self.warn)
        return split_samples([shard.samples for shard in self._found()], self.rule(), self.warn)

    def text_cache(self, folder: Path, *settings: object) -> TextCache:
        """The cache of files that are derived from this source. `settings`: what else they depend on."""
        stamps = [*self.exclusions().stamps, *(shard.stamp for shard in self.rule().eval_shards or ())]
        return TextCache(folder, settings=[self.name, cache_settings(self.source), *settings], content=stamps)

    def open_blocks(self, key: str, settings: ReadSettings) -> SampleBlocks:
        if self.source.streaming:
            self.rule()  # its errors come here, and not in the threads that read
        if self.source.streaming and self.source.fill_rows and len(self.shards()) >= BLOCK_TASKS:
            return TaskBlocks(self.shards(), self._trained_pieces, key=key, settings=settings)
        if self.source.streaming:
            return StreamedBlocks(self.shards(), self._trained_pieces, key=key, settings=settings)
        return ShuffledBlocks(self.train(), key=key, settings=settings)

    def _found(self) -> list[Shard]:
        if self._shards is None:
            self._shards = find_shards(self.source, cache=self._cache, files=self._files, warn=self.warn)
        return self._shards

    def _read(self) -> list[Sample] | SampleFile | TextCopy:
        is_chat = self.source.format in CHAT_FORMATS
        if self._cache is None or not (is_chat or self.source.format == "text"):
            return list(self._trained())
        store = self.text_cache(self._cache)
        if store.path(COPY_ENDING).exists():
            return SampleFile(store.path(COPY_ENDING))
        samples, first, chars = self._trained(), list[Sample](), 0
        for sample in samples:
            first.append(sample)
            chars += len(sample.text)
            if is_chat and chars > CHAT_CHARS_IN_MEMORY:
                with store.write(COPY_ENDING) as file:
                    file.writelines(encode_samples(chain(first, samples)))
                return SampleFile(store.path(COPY_ENDING))
            if chars > CHARS_IN_MEMORY:
                content = encode_samples(chain(first, samples))
                return TextCopy(first, store.write_in_background(COPY_ENDING, content, SampleFile))
        return first

    def _trained(self) -> Iterator[Sample]:
        return self.exclusions().trained(found.sample for found in self.split() if not found.is_held_out)

    def _trained_pieces(self, samples: Iterable[Sample]) -> list[Sample]:
        pieces = (piece for sample in samples for piece in self.rule().pieces(sample))
        return list(self.exclusions().trained(piece for piece, is_held_out in pieces if not is_held_out))


class RowSource:
    """The packed rows of one source in one phase.

    `key` seeds the order of the rows. Raises ConfigError if the run's sequence length or vocabulary does not suit the
    objective."""

    def __init__(
        self,
        samples: SampleSource,
        objective: str,
        run: RunConfig,
        tokenizer: PreTrainedTokenizerBase,
        special: SpecialTokens,
        *,
        key: str,
        longest_row: int = 0,
    ) -> None:
        length = run.train.sequence_length
        self.name = samples.name
        self._samples, self._key = samples, key
        self._length, self._pad = length, special.end
        self._examples = make_example_maker(
            samples.source.format,
            objective,
            tokenizer,
            special.for_source(samples.source, tokenizer),
            length=length,
            longest_row=longest_row,
            warn=samples.warn,
            train_on_inputs=samples.source.train_on_inputs,
            fill_rows=samples.source.fill_rows,
            cut_prompts=samples.source.cut_prompts,
        )
        self._settings = make_read_settings(run, samples.source, tokenizer)

    def check_first_sample(self) -> None:
        """Read the first sample to find errors early, as `SampleSource.check_first_sample` does."""
        self._samples.check_first_sample()

    def open_blocks(self) -> SampleBlocks:
        """Open the source's blocks. Raises ConfigError, NetworkError and OSError."""
        return self._samples.open_blocks(self._key, self._settings)

    def read_block(self, blocks: SampleBlocks, pass_number: int, number: int) -> list[PackedRow]:
        """Read a block, and return its packed rows in a random order. Raises the errors of `open_blocks`."""
        found = blocks.read(pass_number, number)
        rng = seeded_rng(self._key, "rows", pass_number, number)
        rows = pack_rows(self._examples.make(found, rng), length=self._length, pad=self._pad)
        return [rows[index] for index in rng.permutation(len(rows))]


def check_hub_sources(run: RunConfig, files: LocalFiles) -> None:
    """Read a sample of each source that is streamed from the hub. Raises SwarmError."""
    for name, source in run.named_sources().items():
        if source.hub is not None and source.streaming:
            SampleSource(name, source, files=files).check_first_sample()
        elif source.hub is not None:
            find_shards(source, files=files)  # its download stays in the hub's cache


def make_read_settings(run: RunConfig, source: SourceConfig, tokenizer: PreTrainedTokenizerBase) -> ReadSettings:
    """How to read a source for rows of the run's sequence length."""
    chars = 1 if is_byte_tokenizer(tokenizer) else CHARS_A_TOKEN
    return ReadSettings(
        chunk_chars=CHUNK_TOKENS * chars,
        room_chars=run.train.sequence_length * chars,
        shots=source.shots,
        fill_rows=source.fill_rows,
        classification_share=source.classification_share,
    )


def pack_rows(examples: Iterable[TrainingExample | PackedRow], *, length: int, pad: int) -> list[PackedRow]:
    """Rows of `length` tokens; `pad` fills the rest of a row. Finished rows stay as they are, and a longer example
    gets a row of its own length."""
    packer = Packer(length, pad)
    rows = []
    for example in examples:
        if isinstance(example, PackedRow):
            rows.append(example)
        elif len(example.tokens) > length:
            rows.append(PackedRow(example.tokens, tuple(to_segments(example))))
        else:
            rows += packer.add(example)
    return rows + packer.flush()
