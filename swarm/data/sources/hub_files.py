"""The files of a streamed data set on the hub, of which a peer fetches only the byte ranges that it reads.

`datasets` decides which files belong to a subset and a split. It also reads the few types that swarm cannot.
"""

from __future__ import annotations

import contextlib
import functools
import math
import posixpath
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from huggingface_hub import HfApi, RepoFile, constants, hf_hub_url
from huggingface_hub.errors import RevisionNotFoundError

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.files.file_content import ending
from swarm.data.files.named_splits import split_named
from swarm.data.files.ranged_file import RangedFile
from swarm.data.sources import hub
from swarm.data.sources.file_samples import ROW_READERS, read_samples
from swarm.data.sources.file_sections import Divisible, FileSections, KeepGood, ReadAll, Section, within_section
from swarm.data.text.cell_values import Note
from swarm.data.text.row_formats import is_scored_task
from swarm.errors import ConfigError, NetworkError, one_line
from swarm.host.hub_answer import HubAnswer, find_hub_answer
from swarm.model.hub_download import stream_range
from swarm.units import printable

HIGHEST_COMPRESSION_RATIO = 8
"""Assumed for files that `datasets` unpacks. A ratio that is too high only leaves their last blocks empty"""
TIMEOUT_S = 30.0
_READER_OPTIONS = ("field", "names", "column_names", "skiprows", "filters")
"""A data set's card can set these, and only `datasets` applies them"""
_ADDRESS = re.compile(r".*?/datasets/(?P<repository>[^@]+?)(?:(?:@|/resolve/)(?P<revision>[^/]+))/(?P<path>.+)")


class ListedFiles(NamedTuple):
    files: list[RangedFile]
    needs_library: bool
    """Whether only `datasets` can read them"""


class StreamedPart(NamedTuple):
    name: str
    read: Callable[[Note], Iterator[Sample | ConfigError]]
    file: Divisible


_listed: dict[str, ListedFiles] = {}
_validation_splits: dict[str, str | None] = {}
"""What is known of pinned sources, which never change. Listing a large data set takes many requests"""


def find_streamed_parts(source: SourceConfig, cache: Path | None) -> list[StreamedPart]:
    """Raises the errors of `hub.open_rows`."""
    files, needs_library = list_files(source, cache)
    if not needs_library:
        return [
            _own_part(file, name, source) for file, name in zip(files, hub.part_names(source, len(files)), strict=True)
        ]
    parts = hub.find_parts(source, cache)
    sizes = [file.size * (HIGHEST_COMPRESSION_RATIO if is_packed(file) else 1) for file in files]
    if len(sizes) != len(parts):  # an archive has several parts
        sizes = [sum(sizes) // len(parts)] * len(parts)
    return [
        StreamedPart(name, read, _LibraryPart(read, size)) for (name, _, read), size in zip(parts, sizes, strict=True)
    ]


def is_packed(file: RangedFile) -> bool:
    return file.suffix.lower() not in (".txt", *ROW_READERS)


def missing_split(source: SourceConfig, splits: list[str]) -> ConfigError:
    return ConfigError(
        f"the data set {source.hub!r} has no split {source.split!r}",
        why=f"it has {printable(', '.join(splits))}",
        do="choose one with --split NAME, or with `split` in a run file",
    )


def list_files(source: SourceConfig, cache: Path | None = None) -> ListedFiles:
    """The files of the source's split. Raises the errors of `hub.open_rows`."""
    key = _key(source)
    if key not in _listed or not source.commit:
        _listed[key] = _list_files(source, cache)
    found = _listed[key]
    wanted = [file for file in found.files if source.format != "p3" or not is_scored_task(str(file))]
    return found._replace(files=wanted or found.files)


def validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    """Like `hub.validation_split`. For a pinned source it also searches converted subsets, and asks only once."""
    if not source.commit:
        return hub.validation_split(source, cache)
    key = _key(source)
    if key not in _validation_splits:
        if source.revision == hub.PARQUET and source.subset is not None:
            names = [name.rstrip("/") for name in list_folder(str(source.hub), source.commit, source.subset)]
            _validation_splits[key] = min((name for name in names if split_named(name) == "validation"), default=None)
        else:
            _validation_splits[key] = hub.validation_split(source, cache)
    return _validation_splits[key]


def find_commit(repository: str, revision: str | None) -> str | None:
    """The commit that a revision stands for now; None if there is no such revision. Raises SwarmError."""
    with hub_errors(repository), contextlib.suppress(RevisionNotFoundError):
        return HfApi().dataset_info(repository, revision=revision, timeout=TIMEOUT_S).sha
    return None


def list_folder(repository: str, commit: str, folder: str | None = None) -> list[str]:
    """The names in a folder of a data set; those of folders end with a slash. Raises SwarmError."""
    with hub_errors(repository):
        entries = HfApi().list_repo_tree(repository, folder, revision=commit, repo_type="dataset")
        return [posixpath.basename(entry.path) + ("" if isinstance(entry, RepoFile) else "/") for entry in entries]


@contextlib.contextmanager
def hub_errors(repository: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # sockets and their libraries each raise errors of their own
        raise _answer(error).error(f"cannot load the data set {repository!r} from the hub") from None


def _key(source: SourceConfig) -> str:
    return repr((constants.ENDPOINT, source.hub, source.commit, source.subset, source.split, source.files))


def _answer(error: Exception) -> HubAnswer:
    may_pass = not isinstance(error, ValueError)  # such as an invalid name
    do = "check the internet connection" if may_pass else "check the name"
    return find_hub_answer(error) or HubAnswer(one_line(error), do, may_pass)


def _list_files(source: SourceConfig, cache: Path | None) -> ListedFiles:
    what = f"cannot load the data set {source.hub!r} from the hub"
    with hub.opened(source, cache) as builder:
        splits = {str(name): addresses for name, addresses in (builder.config.data_files or {}).items()}
        has_options = any(getattr(builder.config, option, None) is not None for option in _READER_OPTIONS)
    if not splits:  # the library has fallen back to an earlier download
        raise NetworkError(what, why="the hub does not answer", do="check the internet connection")
    names = source.split.split("+")
    if not splits.keys() >= {*names}:
        raise missing_split(source, list(splits))
    addresses = [address for name in names for address in splits[name]]
    is_local = hub.is_local(str(source.hub))
    files = [RangedFile.local(Path(path)) for path in addresses] if is_local else _remote_files(addresses)
    return ListedFiles(files, has_options or any(ending(file.as_path()) not in ROW_READERS for file in files))


def _remote_files(addresses: list[str]) -> list[RangedFile]:
    paths: dict[tuple[str, str], list[str]] = {}
    for address in addresses:
        if (match := _ADDRESS.fullmatch(address)) is None:
            why = "its address names no revision"
            raise ConfigError(f"cannot stream {printable(address)}", why=why, do="set streaming: false")
        paths.setdefault((match["repository"], unquote(match["revision"])), []).append(match["path"])
    files = []
    for (repository, revision), names in paths.items():
        folder = posixpath.commonpath([posixpath.dirname(name) for name in names]) or None
        with hub_errors(repository):
            entries = HfApi().list_repo_tree(repository, folder, recursive=True, revision=revision, repo_type="dataset")
            sizes = {entry.path: entry.size for entry in entries if isinstance(entry, RepoFile)}
            for name in names:
                url = hf_hub_url(repository, name, repo_type="dataset", revision=revision)
                location = f"{repository}/{name}"
                files.append(RangedFile(location, sizes[name], functools.partial(_fetch, url, location)))
    return files


def _fetch(url: str, location: str, start: int, end: int) -> bytes:
    """Even a refusal is a NetworkError. Otherwise the file would count as damaged, and its rows as read."""
    try:
        return b"".join(stream_range(url, start, end))
    except OSError as error:
        raise _answer(error)._replace(may_pass=True).error(f"cannot read {location} from the hub") from None


def _own_part(file: RangedFile, name: str, source: SourceConfig) -> StreamedPart:
    def read(note: Note) -> Iterator[Sample | ConfigError]:
        return read_samples(file.copy().as_path(), name, source, note=note)

    return StreamedPart(name, read, FileSections(file, name, lambda: source))


class _LibraryPart:
    """A `Divisible` whose positions count the bytes of its samples, since `datasets` does not tell its offset."""

    kind = ""

    def __init__(self, read: ReadAll, size: int) -> None:
        self.size = size
        self._read = read

    def smallest_section(self) -> float:
        return math.inf

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        def positioned() -> Iterator[tuple[int, Sample]]:
            position = 0
            for sample in keep_good(self._read):
                yield position, sample
                position += utf8_size(sample.prompt + sample.text)

        return within_section(positioned(), section, self.size)
