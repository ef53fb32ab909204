"""Finds what is hidden in the workbooks and Word documents of a stored run (late_exclusions.py).

Samples are compared by their content, because a document may have been cut into pieces, and the samples of a shared
text have no names.
"""

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

from swarm.config import SourceConfig
from swarm.config.data import without_hidden_text
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import ending
from swarm.data.shared.chunk_store import encode_sample
from swarm.data.sources.file_samples import read_samples, workbook_samples
from swarm.data.sources.file_sections import Shard
from swarm.data.sources.left_out import MAX_SHOWN
from swarm.data.sources.passages import (
    LONG_SENTENCE_CHARS,
    SHORTEST_CUT_CHARS,
    begins_one,
    passages_of,
    without_passages,
)
from swarm.data.text.cell_values import Note, ignore_note
from swarm.errors import ConfigError

WORKBOOK, WORD_DOCUMENT = ".xlsx", ".docx"


class HiddenText:
    """The passages that only hidden parts of these files have. There are none if the files show nothing at all, since
    the run was then meant to learn what they hide."""

    def __init__(self, shards: Sequence[Shard]) -> None:
        self._remarks: list[str] = []
        self._passages: set[str] = set()
        self._rows: dict[str, Sample] = {}
        """What is shown of the rows that have a hidden column"""
        for shard in shards:
            if shard.locate is not None and _may_hide(shard):
                self._add_file(*shard.locate())
        self._sorted = sorted(self._passages)
        self._backwards = sorted(passage[::-1] for passage in self._passages)
        self._long = "\n".join(passage for passage in self._passages if len(passage) > LONG_SENTENCE_CHARS)
        self._shown_parts: set[str] = set()
        """The passages that are shown, although a hidden one begins or ends with them"""
        if self._passages:
            self._spare_shown(shards)

    def __bool__(self) -> bool:
        return bool(self._passages)

    @property
    def summary(self) -> str:
        """Names the first hidden parts."""
        return f"hidden text is no longer trained on: {'; '.join(self._remarks[:MAX_SHOWN])}"

    def shown(self, sample: Sample) -> Sample:
        """A sample, or a piece of one, without what is hidden. It is empty if nothing is left."""
        passages = passages_of(sample) if self else []
        edges = [] if sample.prompt else passages[:1] + passages[-1:]
        hidden = {edge for edge in edges if edge not in self._shown_parts and self._is_part(edge)}
        hidden |= self._passages.intersection(passages)
        if not hidden:
            return sample
        if sample.prompt:
            row = self._rows.get(passages[0], Sample("", ""))
            return sample._replace(prompt=row.prompt, text=row.text)
        text = without_passages(sample.text, hidden)
        return sample._replace(text=text if text.strip() else "")

    def _add_file(self, path: Path, source: SourceConfig) -> None:
        remarks: dict[str, None] = {}
        shown = set(_passages_in(path, without_hidden_text(source), remarks.setdefault))
        if hidden := [remark for remark in remarks if remark.startswith("the hidden ")]:
            self._remarks += hidden
            self._passages |= set(_passages_in(path, source)) - shown
        if ending(path) == WORKBOOK and any(remark.startswith("the hidden column") for remark in hidden):
            self._match_rows(path, source)

    def _match_rows(self, path: Path, source: SourceConfig) -> None:
        shown = workbook_samples(path, without_hidden_text(source))
        for place, row in workbook_samples(path, source).items():
            # A chunk cannot grow, and a row does so only if another column takes the place of the hidden one.
            if row.prompt and place in shown and len(encode_sample(shown[place])) <= len(encode_sample(row)):
                self._rows[passages_of(row)[0]] = shown[place]

    def _spare_shown(self, shards: Sequence[Shard]) -> None:
        """A hidden sheet may be the copy of another file. Streamed files are too large to be searched."""
        is_any_shown = False
        for shard in shards:
            if shard.locate is None or (shard.file is not None and not _may_hide(shard)):
                is_any_shown = True
                continue
            path, source = shard.locate()
            for passage in _passages_in(path, without_hidden_text(source)):
                is_any_shown = True
                if self._is_part(passage):
                    self._passages.discard(passage)
                    self._shown_parts.add(passage)
        if not is_any_shown:
            self._passages.clear()

    def _is_part(self, passage: str) -> bool:
        """Whether a cut through a hidden passage can leave this."""
        if begins_one(passage, self._sorted) or begins_one(passage[::-1], self._backwards):
            return True
        return len(passage) >= SHORTEST_CUT_CHARS and passage in self._long


def _may_hide(shard: Shard) -> bool:
    return ending(Path(shard.name)) in (WORKBOOK, WORD_DOCUMENT)


def _passages_in(path: Path, source: SourceConfig, note: Note = ignore_note) -> Iterator[str]:
    with contextlib.suppress(ConfigError):  # the run's own reading reports a file that it cannot use
        for sample in read_samples(path, path.name, source, note):
            if isinstance(sample, Sample):
                yield from passages_of(sample)
