"""A source as shards: one for each file, task, or file of a streamed data set on the hub, each with its samples.

The order of the shards and of the samples in them is the same on every machine. Nothing is read until a shard's samples
are asked for.
"""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from swarm.config import SourceConfig
from swarm.config.data import FORMAT_4_KEYS, LAYOUT_KEYS, ConcatenatedSource
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import ending, has_later_suffix
from swarm.data.files.file_offsets import FilePosition, KnownOffsets
from swarm.data.files.local_files import LocalFiles
from swarm.data.files.named_splits import (
    ABOUT_THE_DATA,
    TEXTS,
    NamedPath,
    SplitFiles,
    divide_files,
    doubtful_files,
    split_named,
)
from swarm.data.files.ranged_file import RangedFile
from swarm.data.files.saved_datasets import keep_data_files
from swarm.data.files.stdlib import standard_library
from swarm.data.files.task_files import task_paths
from swarm.data.files.text_cache import TextCache, stamp_of
from swarm.data.files.text_documents import is_long_document
from swarm.data.sources.block_layout import sample_blocks
from swarm.data.sources.file_samples import ROW_READERS, has_validation_rows, read_samples
from swarm.data.sources.file_sections import (
    FIRST_PARTS,
    FIRST_ROWS,
    Divisible,
    FileSections,
    Section,
    Shard,
    content_size,
)
from swarm.data.sources.left_out import MAX_SHOWN, LeftOut, Weight
from swarm.data.text.cell_values import Note
from swarm.data.text.row_formats import is_scored_task
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require

SEARCHED_FILES, STREAMED_EVAL_ROWS = 8, 2_500
"""Limits on the tables that are searched for validation rows, and on the files and rows of a streamed validation
split, which is read before training begins."""
STREAMED_EVAL_BLOCKS = 8
"""From format 7 on, such a split is sampled in blocks."""
PROBED_ROWS = 20
_ARCHIVES = (".zip", ".tar", ".tgz", ".7z", ".lz4")
_TEST_SPLIT = re.compile(r"(^|[/_.-])(test|valid|validation|dev|eval)[/_.-]")


class ShardFile(NamedTuple):
    """A file, or a part of a data set of the hub."""

    name: str
    stamp: str
    read: Callable[[FilePosition, Note], Iterator[Sample | ConfigError]]
    first_rows: int = FIRST_ROWS
    file: Divisible | None = None
    size: int = 0


def is_read_in_blocks(source: SourceConfig) -> bool:
    """Whether its shards can be cut into blocks (block_layout.py)."""
    return source.streaming and source.rules.divides_sources


def find_shards(
    source: SourceConfig,
    *,
    cache: Path | None = None,
    warn: Callable[[str], None] = lambda text: None,
    files: LocalFiles | None = None,
) -> list[Shard]:
    """`cache`: folder for what is downloaded from the hub; `warn` receives warnings about skipped data; `files`: those
    of this machine that may be read (default: all).

    Files are sorted within each pattern, and one that matches again under the same name is read once. Those of a
    `ConcatenatedSource` are sorted over all patterns, and each is read once. Stored positions depend on these orders.
    Raises ConfigError if there are no such files or data set; NetworkError if the hub cannot be reached."""
    if source.stdlib:
        return [Shard("stdlib", lambda: (Sample(name, text) for name, text in standard_library()))]
    files = files or LocalFiles()
    if source.hub is not None:
        require("datasets", f"the data set {source.hub}")
        from swarm.data.sources import hub, hub_parts

        if not files.may_replace_hub:
            hub.check_leads_to_hub(source)
        found = [
            ShardFile(part.name, part.stamp, partial(_from_beginning, part.read), file=part.file, size=part.size)
            for part in hub_parts.find_parts(source, cache, warn)
        ]
        return _as_shards(found, source, cache=None, warn=warn, max_tried=hub.MAX_TRIED)
    return _as_shards(_local_files(find_paths(source, files, warn), source, files), source, cache=cache, warn=warn)


def find_eval_shards(
    source: SourceConfig,
    *,
    cache: Path | None = None,
    warn: Callable[[str], None] = lambda text: None,
    files: LocalFiles | None = None,
) -> list[Shard] | None:
    """The validation data of a source: its `eval_files`, or else the files, rows or hub split that are named so. None
    if it holds out a part of its own samples instead. Arguments and errors are those of `find_shards`."""
    if source.is_legacy or source.stdlib:
        return None
    files = files or LocalFiles()
    finds_split = not source.is_before_format_5 and "validation" not in map(split_named, source.split.split("+"))
    if source.hub is not None:
        return _hub_eval_shards(source, cache, warn, files) if finds_split and not source.files else None
    paths = _eval_paths(source, files)
    if not paths and (files.may_lack_eval_files or not source.eval_files):
        splits = _divided_files(source, files)
        paths = [file for split in splits for file in split.validation]
        tables = [file for split in splits for file in split.train if finds_split and ending(file[1]) in ROW_READERS]
        tables = [file for file in tables if source.rules.reads_corpora or not has_later_suffix(file[1])]
        if not (paths := paths or [file for file in tables[:SEARCHED_FILES] if has_validation_rows(file[1], source)]):
            return None
    source = replace(source, streaming=False, split="validation")
    found = _local_files(paths, source, files)
    return _as_shards(found, source, cache=None, warn=lambda text: warn(f"validation: {text}"))


def _hub_eval_shards(
    source: SourceConfig, cache: Path | None, warn: Callable[[str], None], files: LocalFiles
) -> list[Shard] | None:
    require("datasets", f"the data set {source.hub}")
    from swarm.data.sources import hub, hub_parts

    if not files.may_replace_hub:
        hub.check_leads_to_hub(source)
    if (split := hub_parts.validation_split(source, cache)) is None:
        return None
    shards = find_shards(replace(source, split=split), cache=cache, warn=lambda text: warn(f"validation: {text}"))
    if source.streaming and source.rules.reads_corpora:
        return [_sampled(shards, hub.part_names(replace(source, split=split), 1)[0])]
    return [*map(_beginning, shards[:SEARCHED_FILES])] if source.streaming else shards


def _sampled(shards: list[Shard], name: str) -> Shard:
    @functools.cache
    def read() -> list[Sample]:
        return [sample for block, _ in islice(sample_blocks(shards), STREAMED_EVAL_BLOCKS) for sample in block]

    return Shard(name, lambda: iter(read()))


def _beginning(shard: Shard) -> Shard:
    return Shard(shard.name, lambda: islice(shard.samples(), STREAMED_EVAL_ROWS))


def _local_files(paths: list[NamedPath], source: SourceConfig, files: LocalFiles) -> list[ShardFile]:
    readings = files.readings(source)
    first = readings[0]
    columns = "" if first == source else repr((first.text_field, first.prompt_field, first.columns)) + first.encoding
    found = []
    for name, path in paths:
        ranged = RangedFile.local(path)
        size = content_size(ranged, source)
        file = ShardFile(name, stamp_of(path) + columns, partial(_read_file, path, name, readings), size=size)
        if is_read_in_blocks(source):
            reading = partial(_reading_of, path, name, readings)
            found.append(file._replace(file=FileSections(ranged, name, size, reading)))
        else:
            found.append(file._replace(first_rows=_first_rows(path, source)))
    return found


def _read_file(
    path: Path, name: str, readings: list[SourceConfig], position: FilePosition, note: Note
) -> Iterator[Sample | ConfigError]:
    return read_samples(path, name, _reading_of(path, name, readings), position, note)


def _reading_of(path: Path, name: str, readings: list[SourceConfig]) -> SourceConfig:
    """The first of `readings` whose columns the file has."""
    for source in readings if len(readings) > 1 and ending(path) in ("", *ROW_READERS) else ():
        with contextlib.suppress(ConfigError):
            if any(isinstance(one, Sample) for one in islice(read_samples(path, name, source), PROBED_ROWS)):
                return source
    return readings[0]


def _as_shards(
    found: list[ShardFile],
    source: SourceConfig,
    *,
    cache: Path | None,
    warn: Callable[[str], None],
    max_tried: int | None = None,
) -> list[Shard]:
    names = [file.name for file in found]
    weights = [_weight_of(file, source) for file in found if source.rules.reads_corpora]
    left_out = LeftOut(names, is_streamed=source.streaming, warn=warn, max_tried=max_tried, weights=weights)
    store = None
    if source.streaming and cache is not None:
        store = TextCache(cache, settings=[cache_settings(source)], content=[file.stamp for file in found])
    offsets = KnownOffsets(store)

    def samples_near(index: int, count: int) -> tuple[int, Iterator[Sample]]:
        passed, position = offsets.last_before(index, count)
        samples = left_out.keep_good(index, partial(found[index].read, position), passed=passed)
        return passed, offsets.watch(index, samples, position, passed)

    def all_samples(index: int) -> Iterator[Sample]:
        return samples_near(index, 0)[1]

    def read_section(index: int, file: Divisible, section: Section) -> Iterator[tuple[int, Sample]]:
        # a section that has only bad rows does not make its file a bad one
        is_partial = section.total > 1 or section.first_step > 0
        return file.read(section, partial(left_out.keep_good, index, passed=int(is_partial)))

    def sample(index: int, file: Divisible, places: Sequence[float], size: int) -> tuple[list[Sample], float]:
        return file.sample(places, size, partial(left_out.keep_good, index))

    return [
        Shard(
            file.name,
            partial(all_samples, index),
            file.stamp,
            partial(samples_near, index),
            file.first_rows,
            file.file,
            None if file.file is None else partial(read_section, index, file.file),
            source.rules,
            file.size,
            None if file.file is None else partial(sample, index, file.file),
            partial(_read_unfiltered, file),
        )
        for index, file in enumerate(found)
    ]


def _weight_of(file: ShardFile, source: SourceConfig) -> Weight:
    """Pictures and programs are no loss, and a README is no corpus. An archive is one only if there is nothing else."""
    path = Path(file.name)
    if source.hub is not None:
        return Weight(file.size, file.size)
    if ABOUT_THE_DATA.fullmatch(path.name):
        return Weight(0, 0)
    is_data = ending(path) in ROW_READERS or (ending(path) in TEXTS and source.format == "text")
    return Weight(file.size, file.size if is_data else int(ending(path) in _ARCHIVES))


def _read_unfiltered(file: ShardFile, note: Note) -> Iterator[Sample | ConfigError]:
    return file.read(FilePosition(), note)


def cache_settings(source: SourceConfig) -> dict[str, object]:
    """What the caches of a source depend on. Those of an older run keep their names, since they can be large."""
    settings = {key: value for key, value in vars(source).items() if not (source.is_legacy and key in FORMAT_4_KEYS)}
    optional = ("commit", "files_digest", "fill_rows", "classification_share", *LAYOUT_KEYS)
    settings = {key: value for key, value in settings.items() if value or key not in optional}
    if source.is_before_format_5:
        return settings
    if source.rules.reads_corpora:
        return settings | {"run_format": 8 if source.rules.reads_more_layouts else 7}
    return settings | {"run_format": 6 if source.rules.holds_out_by_size else 5}


def _from_beginning(
    read: Callable[[Note], Iterator[Sample | ConfigError]], position: FilePosition, note: Note
) -> Iterator[Sample | ConfigError]:
    return read(note)


def find_paths(
    source: SourceConfig, files: LocalFiles, warn: Callable[[str], None] = lambda text: None
) -> list[tuple[str, Path]]:
    """(name, path) of the training files of a source on this machine. The arguments are those of `find_shards`."""
    splits = _divided_files(source, files, warn)
    validation = {path.resolve() for _, path in _eval_paths(source, files)}
    found = [file for split in splits for file in split.train if not validation or file[1].resolve() not in validation]
    if validation and not found:
        raise ConfigError(
            "all training files are validation files as well",
            why="a run never trains on those",
            do="name other files with --eval-data (eval_files), or leave it out to hold out a part of the data",
        )
    unused = [name for split in splits for name, _ in split.test]
    if source.eval_files and (validation or not files.may_lack_eval_files):
        unused += [name for split in splits for name, path in split.validation if path.resolve() not in validation]
    if unused := [name for name in unused if not any(path.match(name) for path in validation)]:
        warn(f"not trained on, and kept for `swarm evaluate --data`: {_some(unused)}")
    tables = [name for name, path in found if ending(path) in ROW_READERS] if source.is_legacy else []
    tests = [name for name in tables if _TEST_SPLIT.search(name)]
    if tests and any("train" in name for name in tables):
        warn(f"{tests[0]} is trained on as well: to keep it for testing, name only the training files")
    return list(dict.fromkeys(found))


def _divided_files(
    source: SourceConfig, files: LocalFiles, warn: Callable[[str], None] = lambda text: None
) -> list[SplitFiles]:
    splits = []
    for patterns in [source.files] if isinstance(source, ConcatenatedSource) else [[one] for one in source.files]:
        folder = files.find_folder(patterns[0]) if source.format == "natural-instructions" else None
        if folder is not None and ((folder / "tasks").is_dir() or not source.rules.finds_task_columns):
            tasks = task_paths(folder, files.may_read)
            files.count(tasks)
            splits.append(SplitFiles([(path.stem, path) for path in tasks], [], []))
            continue
        matches = files.find(patterns, all_files=source.all_files, warn=warn)
        matches = [match for match in matches if source.format != "p3" or not is_scored_task(match[0])]
        if source.is_legacy or len(matches) == len(patterns):  # files that are named one by one are all meant
            splits.append(SplitFiles(keep_data_files(matches, source.split), [], []))
        else:
            splits.append(divide_files(matches, source.split, source))
            is_checked = source.rules.reads_corpora and not source.eval_files
            if is_checked and (doubtful := doubtful_files([name for name, _ in splits[-1].train])):
                warn(f"trained on, although named like a split: {_some(doubtful)}. --eval-data validates on a file")
    return splits


def _eval_paths(source: SourceConfig, files: LocalFiles) -> list[NamedPath]:
    """A folder that has several splits stands for its validation split."""
    if not source.eval_files:
        return []
    found = files.find_eval(source.eval_files, all_files=source.all_files)
    split = divide_files(found, source=source)
    is_each_named = len(found) == len(source.eval_files)
    return found if is_each_named else split.validation or split.test or split.train


def _some(names: list[str]) -> str:
    return ", ".join(names[:MAX_SHOWN]) + (f" and {len(names) - MAX_SHOWN:,} more" if len(names) > MAX_SHOWN else "")


def _first_rows(path: Path, source: SourceConfig) -> int:
    is_text = source.streaming and ending(path) not in ("", *ROW_READERS)
    return FIRST_PARTS if is_text and is_long_document(path) else FIRST_ROWS
