"""Turns the rows of one table into samples, whether it is a file or a part of a data set on the hub."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.file_rows import Pick, Row
from swarm.data.text.cell_values import Note, cell_text, is_verdict_column, normalise_key
from swarm.data.text.chat_columns import LABELS
from swarm.data.text.layouts import join_trees
from swarm.data.text.row_formats import Columns, find_columns, to_sample
from swarm.errors import ConfigError

LABELS_SEARCHED = 100_000


class RowReader:
    def __init__(self, source: SourceConfig, read_again: Callable[[Pick], Iterable[Row]]) -> None:
        """`read_again(pick)` yields the rows from the first one on, for what a single row does not show."""
        self._source, self._read_again = source, read_again
        self._is_verdict: dict[str, bool] = {}
        self._columns: Columns | None = None

    def pick(self, fields: Sequence[str], where: str) -> list[str]:
        """A `Pick`. The rows that follow are read by these columns."""
        source, named = self._source, self._source.columns

        def find() -> Columns:
            return find_columns(
                source.format,
                fields,
                where,
                text_field=source.text_field,
                prompt_field=source.prompt_field,
                named=named,
                system_prompt=source.system_prompt,
                is_legacy=source.is_legacy,
            )

        self._columns = find()
        label = "" if self._columns.chat is None or source.is_legacy or "label" in named else self._columns.chat.verdict
        if normalise_key(label) in LABELS and not self._holds_verdicts(label):
            named = {**named, "label": ""}
            self._columns = find()
        return self._columns.names()

    def samples(
        self, rows: Iterable[Row], name: str, note: Note, *, on_joined: Callable[[], None] = lambda: None
    ) -> Iterator[Sample | ConfigError]:
        """`rows`: from a reader that calls `pick`. `on_joined` is called if all rows had to be read before the first
        sample, so that reading cannot resume in between."""
        for where, number, row in self._with_joined_trees(iter(rows), on_joined):
            if isinstance(row, ConfigError):
                yield row
                continue
            assert self._columns is not None
            sample: Sample | ConfigError
            try:
                sample = to_sample(self._columns, row, where, name=f"{name}#{number}", task=name, note=note)
            except ConfigError as error:
                sample = error
            yield sample

    def _with_joined_trees(self, rows: Iterator[Row], on_joined: Callable[[], None]) -> Iterator[Row]:
        for first in rows:
            columns = self._columns
            if columns is None or not columns.joins_rows or isinstance(first[2], ConfigError):
                yield first
                continue
            table = list(chain([first], rows))
            self._columns = columns
            on_joined()
            yield from (entry for entry in table if isinstance(entry[2], ConfigError))
            for number, tree in enumerate(join_trees(row for _, _, row in table if isinstance(row, dict))):
                yield f"{first[0].rpartition(',')[0]}, message {cell_text(tree.get('message_id'))[:40]}", number, tree

    def _holds_verdicts(self, column: str) -> bool:
        def pick(fields: Sequence[str], where: str) -> list[str]:
            if column not in fields:
                raise ConfigError(f"{where}: no field {column!r}")
            return [column]

        def labels() -> Iterator[object]:
            with contextlib.suppress(ConfigError):  # reading the samples reports it
                rows = islice(self._read_again(pick), LABELS_SEARCHED)
                yield from (row.get(column) for _, _, row in rows if isinstance(row, dict))

        if column not in self._is_verdict:
            self._is_verdict[column] = is_verdict_column(labels())
        return self._is_verdict[column]
