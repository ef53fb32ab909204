"""The samples of a data set of the hub, in the parts in which it is read."""

from __future__ import annotations

import zlib
from collections.abc import Callable, Iterator
from functools import partial
from gzip import BadGzipFile
from pathlib import Path
from typing import Any

from datasets import Dataset

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.text_cache import stamp_of
from swarm.data.sources import hub
from swarm.data.text.cell_values import Note, without_nulls
from swarm.data.text.row_formats import Columns, find_columns, to_sample
from swarm.errors import ConfigError, NetworkError, one_line
from swarm.host.hub_answer import find_hub_answer

MAX_TRIED = 4
"""Number of bad parts after which a data set counts as bad. All parts have the same columns, and each is a download."""
DAMAGE = (ValueError, BadGzipFile, zlib.error, FileNotFoundError)
"""The errors of parsers and archives for a damaged file. Other errors, such as those of sockets, may be temporary."""


def find_parts(
    source: SourceConfig, cache: Path | None
) -> list[tuple[str, str, Callable[[Note], Iterator[Sample | ConfigError]]]]:
    """(name, stamp, samples) of each part of the data set. Raises the errors of `hub.open_rows`."""
    parts = hub.open_rows(source, cache)
    prefix = "/".join(part for part in (source.hub, source.subset, source.split) if part)
    names = [prefix if len(parts) == 1 else f"{prefix}/{number}" for number in range(len(parts))]
    return [
        (name, _stamp(part), partial(_read_part, part, source, name)) for name, part in zip(names, parts, strict=True)
    ]


def _stamp(part: Any) -> str:
    """A string that changes with the content; empty for a part that is not on disk."""
    files = part.cache_files if isinstance(part, Dataset) else []
    return "/".join(stamp_of(Path(file["filename"])) for file in files)


def _read_part(part: Any, source: SourceConfig, name: str, note: Note) -> Iterator[Sample | ConfigError]:
    """Raises ConfigError if a part is damaged or has other columns, and NetworkError if the download is interrupted."""
    columns: Columns | None = None

    def pick(fields: list[str]) -> Columns:
        return find_columns(
            source.format, fields, f"data set {name}", text_field=source.text_field, prompt_field=source.prompt_field
        )

    try:
        if isinstance(part, Dataset):  # on disk: other columns, which may be long, need not be read
            columns = pick(part.column_names)
            part = part.select_columns(columns.names())
        for number, row in enumerate(part):
            columns = columns or pick(list(row))
            where = f"data set {name}, row {number}"
            sample: Sample | ConfigError
            try:
                sample = to_sample(columns, without_nulls(row), where, name=f"{name}#{number}", task=name, note=note)
            except ConfigError as error:
                sample = error
            yield sample
    except ConfigError:
        raise
    except Exception as error:  # sockets and their libraries each raise errors of their own
        what = f"the data set {name!r} broke off"
        if (answer := find_hub_answer(error)) is not None:
            raise answer.error(what) from None
        if isinstance(error, DAMAGE):
            why = one_line(error)
            raise ConfigError(f"{name} is damaged", why=why, do="report it to the data set's authors") from None
        raise NetworkError(what, why=one_line(error)) from None
