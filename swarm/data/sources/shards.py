"""A source as shards: one for each file, task, or file of a streamed data set on the hub, each with its samples.

The order of the shards and of the samples in them is the same on every machine. Nothing is read until a shard's samples
are asked for.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from swarm.config import SourceConfig
from swarm.config.data import ConcatenatedSource
from swarm.config.migration import marks_of_cache
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import ending
from swarm.data.files.listing import FileStatus, file_status, real_file, remember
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
from swarm.data.files.office.documents import EXTRACTORS
from swarm.data.files.ranged_file import RangedFile
from swarm.data.files.saved_datasets import keep_data_files
from swarm.data.files.stdlib import standard_library
from swarm.data.files.task_files import task_paths
from swarm.data.files.text_cache import stamp_of
from swarm.data.sources.block_layout import sample_blocks
from swarm.data.sources.file_samples import ROW_READERS, has_validation_rows, read_samples, without_credentials
from swarm.data.sources.file_sections import Divisible, FileSections, Locate, ReadAll, Section, Shard, content_size
from swarm.data.sources.kept_samples import read_once
from swarm.data.sources.left_out import MAX_SHOWN, LeftOut, Weight
from swarm.data.text.cell_values import Note
from swarm.data.text.row_formats import is_scored_task
from swarm.errors import ConfigError
from swarm.host.libraries.installation import require

DOCUMENT_BYTES = 2**16
"""The most that an unreadable document counts, since the size of a scan says little about its text."""
SEARCHED_FILES = 8
"""Limit on the tables that are searched for validation rows."""
STREAMED_EVAL_BLOCKS = 8
"""Limit on a streamed validation split, which is read before training begins."""
PROBED_ROWS = 20
_RARE_KEYS = (
    "commit", "files_digest", "fill_rows", "classification_share", "encoding", "documents", "held_out_by",
    "ignored_marks", "cut_prompts", "longest_example",
)  # fmt: skip
_NOT_FOR_READERS = ("files", "held_out_percent", "longest_example")
"""Keys that a start still changes after it has first read the text."""
_CACHE_SALT = {"run_format": 8}
"""The names of stored caches are hashes that include this."""
_ARCHIVES = (".zip", ".tar", ".tgz", ".7z", ".lz4")


class ShardFile(NamedTuple):
    """A file, or a part of a data set of the hub."""

    name: str
    stamp: str
    read: ReadAll
    file: Divisible | None = None
    size: int = 0
    locate: Locate | None = None


def has_rows(shards: list[Shard]) -> bool:
    return any(sample.text for shard in shards for sample in shard.samples())


def find_shards(
    source: SourceConfig,
    *,
    cache: Path | None = None,
    warn: Callable[[str], None] = lambda text: None,
    files: LocalFiles | None = None,
) -> list[Shard]:
    """Find the shards of a source. `cache`: folder for what is downloaded from the hub; `warn` receives warnings about
    skipped data; `files`: those of this machine that may be read (default: all).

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
            ShardFile(part.name, part.stamp, part.read, file=part.file, size=part.size)
            for part in hub_parts.find_parts(source, cache, warn)
        ]
        return _as_shards(found, source, warn=warn, max_tried=hub.MAX_TRIED)
    return _as_shards(_local_files(find_paths(source, files, warn), source, files), source, warn=warn)


def find_eval_shards(
    source: SourceConfig,
    *,
    cache: Path | None = None,
    warn: Callable[[str], None] = lambda text: None,
    files: LocalFiles | None = None,
) -> list[Shard] | None:
    """The validation data of a source: its `eval_files`, or else the files, rows or hub split that are named so. None
    if it holds out a part of its own samples instead. Arguments and errors are those of `find_shards`."""
    if source.held_out_by == "name" or source.stdlib:
        return None
    files = files or LocalFiles()
    is_validation = "validation" in map(split_named, source.split.split("+"))
    finds_split = not is_validation and "inner_splits" not in source.ignored_marks
    if source.hub is not None:
        return _hub_eval_shards(source, cache, warn, files) if finds_split and not source.files else None
    paths = _eval_paths(source, files)
    if not paths and (files.may_lack_eval_files or not source.eval_files):
        splits = _divided_files(source, files)
        paths = [file for split in splits for file in split.validation]
        tables = [file for split in splits for file in split.train if finds_split and ending(file[1]) in ROW_READERS]
        if not (paths := paths or [file for file in tables[:SEARCHED_FILES] if has_validation_rows(file[1], source)]):
            return None
    source = replace(source, streaming=False, split="validation")
    found = _local_files(paths, source, files)
    return _as_shards(found, source, warn=lambda text: warn(f"validation: {text}"))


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
    if source.streaming:
        return [_sampled(shards, hub.part_names(replace(source, split=split), 1)[0])]
    return shards


def _sampled(shards: list[Shard], name: str) -> Shard:
    @functools.cache
    def read() -> list[Sample]:
        return [sample for block, _ in islice(sample_blocks(shards), STREAMED_EVAL_BLOCKS) for sample in block]

    return Shard(name, lambda: iter(read()))


def _local_files(paths: list[NamedPath], source: SourceConfig, files: LocalFiles) -> list[ShardFile]:
    readings = files.readings(source)
    first = readings[0]
    columns = "" if first == source else repr((first.text_field, first.prompt_field, first.columns)) + first.encoding
    form = repr([value for one in readings for key, value in vars(one).items() if key not in _NOT_FOR_READERS])

    def describe(name: str, path: Path) -> ShardFile:
        status = file_status(path) or FileStatus(0, 0)  # its reader reports a file that has gone
        size, sections = content_size(status.size, path.suffix), None
        if source.streaming:
            ranged = RangedFile.local(path, size=status.size)
            sections = FileSections(ranged, name, size, partial(_reading_of, path, name, readings))
        stamp = stamp_of(path, status) + columns
        read = partial(_read_file, path, name, readings, form)
        return ShardFile(name, stamp, read, sections, size, lambda: (path, _reading_of(path, name, readings)))

    def describe_all() -> list[ShardFile]:
        return [describe(name, path) for name, path in paths]

    # The sections of a streamed file have a position, which two readers cannot share.
    return describe_all() if source.streaming else remember(("files", form, columns, *paths), describe_all)


def _read_file(
    path: Path, name: str, readings: list[SourceConfig], form: str, note: Note
) -> Iterator[Sample | ConfigError]:
    """`form`: the same for `readings` that give the same samples."""

    def read(note: Note) -> Iterator[Sample | ConfigError]:
        return read_samples(path, name, _reading_of(path, name, readings), note)

    return read_once((path, name, form), read, note)


def _reading_of(path: Path, name: str, readings: list[SourceConfig]) -> SourceConfig:
    """The first of `readings` whose columns the file has."""
    for source in readings if len(readings) > 1 and ending(path) in ("", *ROW_READERS) else ():
        with contextlib.suppress(ConfigError):
            if any(isinstance(one, Sample) for one in islice(read_samples(path, name, source), PROBED_ROWS)):
                return source
    return readings[0]


def _as_shards(
    found: list[ShardFile], source: SourceConfig, *, warn: Callable[[str], None], max_tried: int | None = None
) -> list[Shard]:
    names = [file.name for file in found]
    sizes = [file.size for file in found]
    key = "weights", source.hub, source.format, *names, *sizes
    weights = remember(key, lambda: [_weight_of(file, source) for file in found])
    left_out = LeftOut(
        names,
        is_streamed=source.streaming,
        warn=warn,
        max_tried=max_tried,
        weights=weights,
        may_lose_most="lost_files" in source.ignored_marks,
    )

    def keep_good(index: int, read: ReadAll, *, passed: int = 0) -> Iterator[Sample]:
        if source.hub is None:
            read = partial(without_credentials, read, Path(names[index]), sizes[index], source)
        return left_out.keep_good(index, read, passed=passed)

    def read_section(index: int, file: Divisible, section: Section) -> Iterator[tuple[int, Sample]]:
        # a section that has only bad rows does not make its file a bad one
        is_partial = section.total > 1 or section.first_step > 0
        return file.read(section, partial(keep_good, index, passed=int(is_partial)))

    def sample(index: int, file: Divisible, places: Sequence[float], size: int) -> tuple[list[Sample], float]:
        return file.sample(places, size, partial(keep_good, index))

    return [
        Shard(
            file.name,
            partial(keep_good, index, file.read),
            file.stamp,
            file.file,
            None if file.file is None else partial(read_section, index, file.file),
            file.size,
            None if file.file is None else partial(sample, index, file.file),
            file.read,
            file.locate,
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
    if ending(path) in EXTRACTORS and source.format == "text":
        return Weight(file.size, min(file.size, DOCUMENT_BYTES))
    is_data = ending(path) in ROW_READERS or (ending(path) in TEXTS and source.format == "text")
    return Weight(file.size, file.size if is_data else int(ending(path) in _ARCHIVES))


def cache_settings(source: SourceConfig) -> dict[str, object]:
    """What the caches of a source depend on. They can be large, so a key that is not in use changes no name."""
    source = replace(source, ignored_marks=marks_of_cache(source.ignored_marks))
    unused = {key for key in _RARE_KEYS if getattr(source, key) == getattr(SourceConfig(), key)}
    return {key: value for key, value in vars(source).items() if key not in unused} | _CACHE_SALT


def knows_held_out(source: SourceConfig, files: LocalFiles | None = None) -> bool:
    """Whether the readers yield the documents by which the run has chosen its held-out share. Streaming names rows by
    their offsets and cuts text files into pieces, and a PDF with other hyphens has another hash."""
    if source.held_out_by == "name":
        return not source.streaming
    changed = {".pdf"} if "pdf_hyphens" in source.ignored_marks else set()
    is_cut = source.streaming and source.held_out_by == "document"
    if source.hub is not None or source.stdlib or not (changed or is_cut):
        return True
    kinds = {ending(path) for _, path in find_paths(source, files or LocalFiles())}
    return kinds.isdisjoint(changed) and not (is_cut and kinds - ROW_READERS.keys())


def find_paths(
    source: SourceConfig, files: LocalFiles, warn: Callable[[str], None] = lambda text: None
) -> list[tuple[str, Path]]:
    """(name, path) of the training files of a source on this machine. The arguments are those of `find_shards`."""
    splits = _divided_files(source, files, warn)
    validation = {path.resolve() for _, path in _eval_paths(source, files)}
    found = [file for split in splits for file in split.train]
    if reals := set(map(str, validation)):
        found = [(name, path) for name, path in found if real_file(path) not in reals]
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
    return list(dict.fromkeys(found))


def _divided_files(
    source: SourceConfig, files: LocalFiles, warn: Callable[[str], None] = lambda text: None
) -> list[SplitFiles]:
    splits = []
    for patterns in [source.files] if isinstance(source, ConcatenatedSource) else [[one] for one in source.files]:
        folder = files.find_folder(patterns[0]) if source.format == "natural-instructions" else None
        if folder is not None and (folder / "tasks").is_dir():
            tasks = task_paths(folder, files.may_read)
            files.count(tasks)
            splits.append(SplitFiles([(path.stem, path) for path in tasks], [], []))
            continue
        matches = files.find(patterns, all_files=source.all_files, warn=warn)
        matches = [match for match in matches if source.format != "p3" or not is_scored_task(match[0])]
        # files that are named one by one are all meant
        if len(matches) == len(patterns) or source.held_out_by == "name":
            splits.append(SplitFiles(keep_data_files(matches, source.split), [], []))
        else:
            splits.append(divide_files(matches, source.split, source.ignored_marks))
            if not source.eval_files and (doubtful := doubtful_files([name for name, _ in splits[-1].train])):
                warn(f"trained on, although named like a split: {_some(doubtful)}. --eval-data validates on a file")
    return splits


def _eval_paths(source: SourceConfig, files: LocalFiles) -> list[NamedPath]:
    """A folder that has several splits stands for its validation split."""
    if not source.eval_files:
        return []
    found = files.find_eval(source.eval_files, all_files=source.all_files)
    split = divide_files(found, ignored_marks=source.ignored_marks)
    is_each_named = len(found) == len(source.eval_files)
    return found if is_each_named else split.validation or split.test or split.train


def _some(names: list[str]) -> str:
    return ", ".join(names[:MAX_SHOWN]) + (f" and {len(names) - MAX_SHOWN:,} more" if len(names) > MAX_SHOWN else "")
