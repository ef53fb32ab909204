"""Gives rows the columns of their files, which a user's metric reads. A sample keeps only what is learned."""

import contextlib
import json
from collections.abc import Iterator
from itertools import islice

from swarm.config import SourceConfig
from swarm.config.data import SourceWithColumns
from swarm.data.files.local_files import LocalFiles
from swarm.data.shared.shared_files import SharedFiles
from swarm.data.sources.row_reader import COLUMNS
from swarm.data.sources.shards import find_eval_shards, find_shards
from swarm.data.text.chat_rows import as_json
from swarm.errors import SwarmError
from swarm.evaluation.accepted_answers import SEARCHED_ROWS
from swarm.evaluation.dataset import Row


def with_columns(rows: list[Row], source: SourceConfig, files: LocalFiles | None) -> list[Row]:
    """The rows with the keys `row` and `has_messages`, as far as their files are on this machine or on the hub."""
    wanted, found = {_key(row) for row in rows if "row" not in row}, dict[str, Row]()
    with contextlib.suppress(SwarmError):
        for key, cells in _cells(source, files) if wanted else ():
            if key in wanted:
                found.setdefault(key, cells)
            if len(found) == len(wanted):
                break
    return [{**row, **found.get(_key(row), {})} for row in rows]


def _key(row: Row) -> str:
    """The name of a task's sample, or the text of a chat's."""
    return row.get("sample") or as_json({key: value for key, value in row.items() if key != "accepted"})


def _cells(source: SourceConfig, files: LocalFiles | None) -> Iterator[tuple[str, Row]]:
    if isinstance(files, SharedFiles) and (files := files.local) is None and source.hub is None:
        return
    source = SourceWithColumns(**vars(source))
    shards = find_eval_shards(source, files=files) or find_shards(source, files=files)
    samples = (sample for shard in shards for sample in shard.samples() if sample.prompt == COLUMNS)
    for sample in islice(samples, SEARCHED_ROWS if source.streaming else None):
        cells = json.loads(sample.text)
        yield cells.pop("key"), cells
