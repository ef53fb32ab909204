"""Turns the rows of one table into samples, whether it is a file or a part of a data set on the hub."""

import contextlib
import copy
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain, islice

from swarm.config import SourceConfig
from swarm.config.data import SourceWithColumns
from swarm.data.base.sample import CHAT, Sample
from swarm.data.files.document_ends import SAMPLED_ROWS, DocumentEnd, join_lines, row_boundary
from swarm.data.files.file_rows import Pick, Row
from swarm.data.files.listing import remember
from swarm.data.files.named_splits import is_split_column, split_named
from swarm.data.sources.media_rows import media_columns, refuse_media
from swarm.data.text.cell_values import Note, cell_text, is_verdict_column, normalize_key
from swarm.data.text.chat_columns import POSSIBLE_VERDICTS
from swarm.data.text.chat_rows import as_json
from swarm.data.text.json_values import is_chat_prompt
from swarm.data.text.layouts import join_trees
from swarm.data.text.loose_rows import with_usual_cells
from swarm.data.text.row_formats import Columns, find_columns, to_sample
from swarm.errors import ConfigError

COLUMNS = "columns"
"""The `prompt` of the samples of a `SourceWithColumns`."""
ROWS_SEARCHED = 100_000
MOST_LINE_COLUMNS = 2
"""A table of lines has at most an id beside them."""


class RowReader:
    """Turns the rows of one table into samples.

    `read_again(pick)` yields the rows from the first one on, for what a single row does not show."""

    def __init__(self, source: SourceConfig, read_again: Callable[[Pick], Iterable[Row]]) -> None:
        self._source = source
        self._read_again = read_again
        self._is_verdict: dict[str, bool] = {}
        self._columns: Columns | None = None
        self._split_column = ""
        self._media: list[str] = []
        self._num_fields = 0
        self.boundary: DocumentEnd | None = None
        """Where documents end, if `detect_lines` has found that the rows are their lines"""

    def copy(self) -> RowReader:
        """A reader for other rows of the same table, which need not search the table again."""
        return copy.copy(self)

    @property
    def joins_rows(self) -> bool:
        """Whether a sample of the picked columns consists of several rows."""
        return self._columns is not None and self._columns.joins_rows

    def pick(self, fields: Sequence[str], where: str) -> list[str]:
        """A `Pick`. The rows that follow are read by these columns."""
        source = self._source
        named = self._source.columns
        self._num_fields = len(fields)
        column = next(filter(is_split_column, fields), "")
        self._split_column = column if column and self.splits else ""
        fields = [name for name in fields if name != column] if self._split_column else fields

        def find() -> Columns:
            return find_columns(
                source.format,
                fields,
                where,
                text_field=source.text_field,
                prompt_field=source.prompt_field,
                named=named,
                system_prompt=source.system_prompt,
                ignored_marks=source.ignored_marks,
            )

        self._columns = remember(("columns", tuple(fields), self._settings()), find)  # alike in many small files
        label = "" if self._columns.chat is None or "label" in named else self._columns.chat.verdict
        if normalize_key(label) in POSSIBLE_VERDICTS and not self._holds_verdicts(label):
            named = {**named, "label": ""}
            self._columns = find()
        self._media = media_columns(self._columns.chat, fields) if "media" not in source.ignored_marks else []
        others = fields if isinstance(source, SourceWithColumns) else self._media
        return list(dict.fromkeys([*self._columns.names(), *filter(None, [self._split_column, *others])]))

    @cached_property
    def splits(self) -> set[str]:
        """The splits that a column of a local file names. Empty if all its rows are read: as with the names of files,
        a split counts only beside a training split."""
        if self._source.hub is not None or "inner_splits" in self._source.ignored_marks:
            return set()
        if not list(self._cells(is_split_column, 1)):  # most files need not be read further
            return set()
        found = {*map(split_named, {*map(str, self._cells(is_split_column, ROWS_SEARCHED))})}
        return found if "train" in found else set()

    def detect_lines(self) -> None:
        """Set `boundary` from the first cells of the picked column."""
        is_plain = self._source.format == "text" and self._num_fields <= MOST_LINE_COLUMNS and not self._split_column
        if is_plain and self._columns is not None and "document_ends" not in self._source.ignored_marks:
            cells = self._cells(self._columns.text.__eq__, SAMPLED_ROWS)
            self.boundary = row_boundary(cells, is_only_column=self._num_fields == 1)

    def join_lines(self, rows: Iterable[Row], span: range = range(2**62)) -> Iterable[Row]:
        """Join rows that are single lines into documents, with `join_lines` of document_ends.py. Without a `boundary`,
        the rows stay as they are."""
        if self.boundary is None or self._columns is None:
            return rows
        return join_lines(rows, self._columns.text, self.boundary, span)

    def with_joined_lines(self, rows: Iterator[Row]) -> Iterator[Row]:
        """Apply `detect_lines` and `join_lines` to all rows of a table, whose columns are known only after its first
        good row."""
        for first in rows:
            if isinstance(first[2], ConfigError):
                yield first
            else:
                self.detect_lines()
                yield from self.join_lines(chain([first], rows))

    def samples(self, rows: Iterable[Row], name: str, note: Note) -> Iterator[Sample | ConfigError]:
        """Turn rows into samples, or into errors. `rows` must come from a reader that calls `pick`."""
        for where, number, row in self._with_joined_trees(iter(rows)):
            if isinstance(row, ConfigError):
                yield row
                continue
            assert self._columns is not None
            if self.boundary is not None:
                note(f"the rows look like lines, and are joined into documents that end {self.boundary.description}")
            row = with_usual_cells(self._columns, row, note)
            sample: Sample | ConfigError
            try:
                sample = to_sample(self._columns, row, where, name=f"{name}#{number}", task=name, note=note)
                if self._columns.chat is not None and "media" not in self._source.ignored_marks:
                    refuse_media(row, self._media, sample.text if sample.kind == CHAT else "", where)
                if isinstance(self._source, SourceWithColumns):
                    sample = _with_columns(sample, self._columns, row)
            except ConfigError as error:
                sample = error
            yield sample if isinstance(sample, ConfigError) or self._is_wanted(row, note) else Sample(sample.name, "")

    def _settings(self) -> tuple[Hashable, ...]:
        """What the choice of the columns depends on, besides their names."""
        source = self._source
        named = source.text_field, source.prompt_field, tuple(source.columns.items())
        return source.format, named, source.system_prompt, tuple(source.ignored_marks)

    def _is_wanted(self, row: dict[str, object], note: Note) -> bool:
        """Whether the row is in the split of the source. Without a validation split, the next best stands for it."""
        if not self._split_column:
            return True
        named = split_named(self._source.split) or "train"
        wanted = next(one for one in (named, "test", "train") if one in self.splits)
        found = split_named(row.get(self._split_column)) or "train"
        if found != wanted:
            note(f"rows outside the {wanted} split are left out")
        return found == wanted

    def _with_joined_trees(self, rows: Iterator[Row]) -> Iterator[Row]:
        for first in rows:
            columns = self._columns
            if columns is None or not columns.joins_rows or isinstance(first[2], ConfigError):
                yield first
                continue
            table = list(chain([first], rows))
            self._columns = columns
            yield from (entry for entry in table if isinstance(entry[2], ConfigError))
            for number, tree in enumerate(join_trees(row for _, _, row in table if isinstance(row, dict))):
                yield f"{first[0].rpartition(',')[0]}, message {cell_text(tree.get('message_id'))[:40]}", number, tree

    def _holds_verdicts(self, column: str) -> bool:
        if column not in self._is_verdict:
            self._is_verdict[column] = is_verdict_column(self._cells(lambda name: name == column, ROWS_SEARCHED))
        return self._is_verdict[column]

    def _cells(self, matches: Callable[[str], bool], num_rows: int) -> Iterator[object]:
        """The first cells of the column whose name `matches`."""

        def pick(fields: Sequence[str], where: str) -> list[str]:
            if not (found := list(filter(matches, fields))):
                raise ConfigError(f"{where}: no such field")
            return found

        with contextlib.suppress(ConfigError):  # reading the samples reports it
            rows = islice(self._read_again(pick), num_rows)
            yield from (row[name] for _, _, row in rows if isinstance(row, dict) for name in row if matches(name))


def _with_columns(sample: Sample, columns: Columns, row: dict[str, object]) -> Sample:
    """The row in place of its sample. `key` is the text of a chat, or the name of a task's sample."""
    chat = columns.chat
    has_messages = chat is not None and (bool(chat.messages) or is_chat_prompt(row.get(chat.prompt)))
    key = sample.text if sample.kind == CHAT else sample.name
    return Sample(sample.name, as_json({"key": key, "row": row, "has_messages": has_messages}), COLUMNS)
