"""Downloads the files of a data set that is not streamed, so that they are read like local ones.

They are stored in the folder `swarm` of the cache of `datasets`, with a list for each split that works offline."""

import contextlib
import hashlib
import json
import shutil
import zipfile
import zlib
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from datasets import ReadInstruction, config
from filelock import FileLock

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample
from swarm.data.files.file_content import MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO, ending, explain, too_large
from swarm.data.files.named_splits import ABOUT_THE_DATA, TABLES, TEXTS
from swarm.data.files.ranged_file import RangedFile
from swarm.data.files.text_cache import stamp_of
from swarm.data.sources import hub, hub_files
from swarm.data.sources.file_sections import ReadAll
from swarm.data.sources.hub_files import HubDataFile, HubPart
from swarm.data.text.cell_values import Note, ignore_note
from swarm.errors import ConfigError, NetworkError, one_line
from swarm.host.files import atomic_write, replace_path
from swarm.model.weights.hub_download import HubDownload, download_all


class StoredSplit(NamedTuple):
    files: dict[str, str]
    """The local path of each file, by its name in the data set"""
    validation: str | None
    """The name of the data set's validation split"""


def split_names(source: SourceConfig) -> list[str]:
    """The names of the splits in a split expression. "train[:10%]+test" -> ["train", "test"]"""
    return [part.partition("[")[0].strip() for part in source.split.split("+")]


def find_downloaded_parts(source: SourceConfig, cache: Path | None) -> list[HubPart] | None:
    """The parts of a source, after downloading its files. None if only `datasets` can read the files. Raises
    SwarmError."""
    parts = []
    for name, instruction in zip(split_names(source), source.split.split("+"), strict=True):
        split = replace(source, split=name)
        if (stored := download_split(split, cache)) is None:
            return None
        found = []
        for part_name, location in zip(hub.part_names(split, len(stored.files)), stored.files, strict=True):
            path = Path(stored.files[location])
            part = hub_files.own_part(RangedFile.local(path, location), part_name, split)
            found.append(part._replace(stamp=stamp_of(path), file=None))
        parts += _sliced(found, name, instruction.strip()) if "[" in instruction else found
    return parts


def download_split(source: SourceConfig, cache: Path | None) -> StoredSplit | None:
    """Download one whole split. Returns None if only `datasets` can read the files. Raises SwarmError."""
    stored = _read_list(source)
    if stored is not None and source.commit:
        return stored
    try:
        files, needs_library = hub_files.list_files(source, cache)
    except NetworkError:
        return stored  # or else the library may have a copy, and reports the error if it has none
    if needs_library:
        return None
    downloads = {file: _download_of(file) for file in files if isinstance(file, HubDataFile)}
    download_all(f"the data set {source.hub}", list(downloads.values()))
    paths: dict[str, str] = {}
    for file in files:
        path = downloads[file].path if isinstance(file, HubDataFile) else Path(str(file))
        paths |= _unzip(path, str(file)) if file.suffix.lower() == hub_files.ZIP else {str(file): str(path)}
    stored = StoredSplit(paths, None if source.files else hub_files.validation_split(source, cache))
    for commit in {source.commit, ""} if downloads else ():  # a run that starts offline has no commit
        atomic_write(_list_path(replace(source, commit=commit)), json.dumps(stored._asdict()).encode())
    return stored


def _cache_path(*identity: object) -> Path:
    return Path(config.HF_DATASETS_CACHE, "swarm", hashlib.sha256(repr(identity).encode()).hexdigest()[:32]).absolute()


def _list_path(source: SourceConfig) -> Path:
    selection = source.subset, source.split, source.files, source.format == "p3"
    return _cache_path(source.hub, source.revision, source.commit, *selection).with_suffix(".json")


def _read_list(source: SourceConfig) -> StoredSplit | None:
    with contextlib.suppress(OSError, ValueError, TypeError, AttributeError):
        stored = StoredSplit(**json.loads(_list_path(source).read_bytes()))
        if all(Path(path).is_file() for path in stored.files.values()):
            return stored
    return None


def _download_of(file: HubDataFile) -> HubDownload:
    path = _cache_path(str(file), file.blob_id, file.size)
    return HubDownload(file.url(), 0, file.size, path, path.with_suffix(".lock"), sha256=file.sha256)


def _unzip(path: Path, location: str) -> dict[str, str]:
    """The data files of an archive, as in `StoredSplit`. Their names never become paths."""
    paths = {}
    limit = max(MAX_UNPACKED_BYTES, MAX_UNPACKED_RATIO * path.stat().st_size)
    try:
        with zipfile.ZipFile(path) as archive, FileLock(_cache_path(stamp_of(path)).with_suffix(".lock")):
            names = sorted(filter(_is_data, archive.namelist()))
            if sum(archive.getinfo(name).file_size for name in names) > limit:
                raise too_large(f"the unpacked content of {location}", limit, do="if that is intended, unpack it")
            for name in names:
                target = _cache_path(stamp_of(path), name)
                if not target.is_file():
                    with archive.open(name) as member, target.with_suffix(".partial").open("wb") as copy:
                        shutil.copyfileobj(member, copy)
                    replace_path(target.with_suffix(".partial"), target)
                paths[f"{location}/{name}"] = str(target)
    except (OSError, EOFError, RuntimeError, zipfile.BadZipFile, zlib.error) as error:
        raise explain(Path(location), error) from None
    return paths or {location: str(path)}  # the reader then reports that it is left out


def _is_data(member: str) -> bool:
    name = PurePosixPath(member).name
    return ending(Path(name)) in TABLES + TEXTS and not name.startswith(".") and not ABOUT_THE_DATA.fullmatch(name)


def _sliced(parts: list[HubPart], name: str, instruction: str) -> list[HubPart]:
    """The rows that an instruction such as "train[:10%]" selects."""
    counts = [_count_rows(part) for part in parts]
    try:
        (rows,) = ReadInstruction.from_spec(instruction).to_absolute({name: sum(counts)})
    except ValueError as error:
        do = "write a slice as train[:10%] or train[100:200]"
        raise ConfigError(f"the split {instruction!r} is not valid", why=one_line(error), do=do) from None
    selected = []
    start = 0
    for part, count in zip(parts, counts, strict=True):
        if span := range(max(0, rows.from_ - start), min(count, rows.to - start)):
            selected.append(part._replace(read=partial(_read_span, part.read, span)))
        elif not count:  # so that the reader reports a damaged file
            selected.append(part)
        start += count
    return selected


def _count_rows(part: HubPart) -> int:
    count = 0
    with contextlib.suppress(ConfigError):
        for _ in part.read(ignore_note):
            count += 1
    return count


def _read_span(read: ReadAll, span: range, note: Note) -> Iterator[Sample | ConfigError]:
    for number, sample in enumerate(read(note)):
        if number >= span.stop:
            return
        if number >= span.start:
            yield sample
