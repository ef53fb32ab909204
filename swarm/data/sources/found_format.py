"""Detects the format of a source from the columns of its rows, if the run file does not name one.

It is written into the run config before the run starts, so that all peers agree on it."""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path

from swarm.config import RunConfig, SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.base.spread_sample import spread_sample
from swarm.data.files.file_content import PACKED, ending
from swarm.data.files.listing import file_size
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.named_splits import ABOUT_THE_DATA, PROSE
from swarm.data.sources.file_samples import ROW_READERS, is_text_table, read_samples
from swarm.data.sources.shards import find_paths, find_shards
from swarm.data.text.cell_values import ignore_note
from swarm.data.text.row_formats import MissingColumn, OtherFormat
from swarm.errors import ConfigError, SwarmError

FILES_PROBED, ROWS_PROBED = 32, 20
HUB_FILES_PROBED = 4
_Reading = tuple[str, str]
"""(format, text_field)"""


def with_found_formats(run: RunConfig) -> RunConfig:
    """The run with the format of each source, and with its text column if there is only one candidate. `data` that is
    not plain text becomes a source. Missing or bad files are ignored here, since their reader reports them."""
    found = {name: with_found_format(source) for name, source in run.named_sources().items()}
    if found == run.named_sources():
        return run
    first = next(iter(found.values()))
    if run.data is not None and first.format == "text":
        return replace(run, data=replace(run.data, text_field=first.text_field))
    return run.with_sources(found)


def with_mixed_files(run: RunConfig) -> RunConfig:
    """The run on both kinds, if its only source has documents and chats. A README or a script beside chats is no such
    mix. Raises ConfigError if there are no files."""
    ((name, source),) = run.named_sources().items()
    if source.hub is not None or source.format not in ("text", "chat"):
        return run
    paths = [path for _, path in find_paths(source, LocalFiles()) if not ABOUT_THE_DATA.fullmatch(path.name)]
    tables = spread_sample((path for path in paths if ending(path) in ROW_READERS), FILES_PROBED)
    probe = replace(source, streaming=True)
    readings = [_reading_of(partial(read_samples, path, path.name, probe), source) for path in tables]
    if source.format == "text":
        is_mixed = ("chat", "text") in readings
    else:
        has_text = any(ending(path) in PROSE for path in paths) or any(is_text_table(path, probe) for path in tables)
        is_mixed = has_text and any(readings)
    return run.with_sources({name: replace(source, format="chat", documents=True)}) if is_mixed else run


def holds_pairs(source: SourceConfig) -> bool:
    """Whether most of the files of a source of chats are preference pairs."""
    pairs = replace(source, format="pairs", streaming=True)
    votes = 0
    if source.hub is not None:
        try:
            return _reading_on_hub(pairs) is not None
        except MissingColumn:
            return False
    paths = [path for _, path in find_paths(source, LocalFiles()) if ending(path) in ("", *ROW_READERS)]
    for path in sorted(paths, key=file_size, reverse=True)[:FILES_PROBED]:
        if not ABOUT_THE_DATA.fullmatch(path.name):
            is_read = _reading_of(partial(read_samples, path, path.name, pairs), pairs) is not None
            votes += file_size(path) * (1 if is_read else -1)
    return votes > 0


def with_found_format(source: SourceConfig) -> SourceConfig:
    if source.format != "text" or source.stdlib:
        return source
    try:
        if source.hub is None:
            reading = _reading_of_most([path for _, path in find_paths(source, LocalFiles())], source)
        else:
            reading = _reading_on_hub(source)
    except OtherFormat as other:
        reading = other.format_name, source.text_field
    except SwarmError, OSError:
        return source
    found = source if reading is None else replace(source, format=reading[0], text_field=reading[1])
    # the only column may hold messages
    return found if found.text_field == source.text_field else with_found_format(found)


def _reading_on_hub(source: SourceConfig) -> _Reading | None:
    """Find how a data set on the hub is read. Only the beginnings of its files are fetched."""
    shards = find_shards(replace(source, streaming=True, split=source.split.partition("[")[0]))
    readers = [partial(shard.read_unfiltered, ignore_note) for shard in shards[:HUB_FILES_PROBED]]
    return next(filter(None, (_reading_of(read, source) for read in readers)), None)


def _reading_of_most(paths: list[Path], source: SourceConfig) -> _Reading | None:
    """The format that fits the most bytes of the largest files. Files that describe a data set are ignored."""
    sizes = {path: file_size(path) for path in paths if not ABOUT_THE_DATA.fullmatch(path.name)}
    votes: Counter[_Reading | None] = Counter()
    tables = [path for path in sizes if ending(path) in ("", *ROW_READERS)]
    for path in sorted(tables, key=sizes.__getitem__, reverse=True)[:FILES_PROBED]:
        read = partial(read_samples, path, path.name, replace(source, streaming=True))
        votes[_reading_of(read, source)] += sizes[path]
    del votes[None]
    if votes.keys() - {("text", source.text_field)}:
        documents = sizes.keys() - {*tables}
        votes["text", source.text_field] += sum(sizes[path] for path in documents if _is_text(path))
    return max(votes, key=votes.__getitem__, default=None)


def _is_text(path: Path) -> bool:
    """Images next to a table are ignored too."""
    if ending(path) in PROSE and path.suffix.lower() in PACKED:
        return True
    with path.open("rb") as file:
        return b"\0" not in file.read(1024)


def _reading_of(read: Callable[[], Iterable[Sample | ConfigError]], source: SourceConfig) -> _Reading | None:
    """The format of the first row that can be read in any format; None if there is none."""
    problems = []
    try:
        for item in islice(read(), ROWS_PROBED):
            if isinstance(item, Sample):
                return "text", source.text_field
            if isinstance(item, OtherFormat):
                raise item
            problems.append(item)
    except OtherFormat as other:
        return other.format_name, source.text_field
    except ConfigError as error:
        problems.append(error)
    columns = [error.only_candidate for error in problems if isinstance(error, MissingColumn)]
    return ("text", columns[0]) if columns and columns[0] and source.text_field == "text" else None
