"""The files of a data set on the hub. A peer that streams them fetches only the byte ranges that it reads.

`datasets` decides which files belong to a subset and a split. It also reads the few types that swarm cannot.
"""

import contextlib
import functools
import hashlib
import math
import posixpath
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from huggingface_hub import HfApi, RepoFile, constants, hf_hub_url
from huggingface_hub.errors import RemoteEntryNotFoundError, RevisionNotFoundError

from swarm.config import SourceConfig
from swarm.data.base.sample import Sample, utf8_size
from swarm.data.files.file_content import ending
from swarm.data.files.named_splits import TEXTS, split_named
from swarm.data.files.ranged_file import LEAST_READ_AHEAD, RangedFile
from swarm.data.sources import hub
from swarm.data.sources.file_samples import ROW_READERS, read_samples
from swarm.data.sources.file_sections import (
    Divisible,
    FileSections,
    KeepGood,
    ReadAll,
    Section,
    content_size,
    sample_start,
    within_section,
)
from swarm.data.text.cell_values import Note
from swarm.data.text.row_formats import is_scored_task
from swarm.errors import ConfigError, NetworkError, SwarmError, one_line
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer
from swarm.model.weights.hub_download import stream_range
from swarm.units import printable

HIGHEST_COMPRESSION_RATIO = 8
"""Assumed for files that `datasets` unpacks. A ratio that is too high only leaves their last blocks empty"""
TIMEOUT_S = 30.0
CACHED_BEGINNINGS = 64
"""Readers open a file several times, to detect its compression, encoding and layout"""
ZIP = ".zip"
PARTIAL = "a partial split has only the first 5 GB of the data set, where the hub stops converting it"
_READER_OPTIONS = ("field", "names", "column_names", "skiprows", "filters")
"""A data set's card can set these, and only `datasets` applies them"""
_ADDRESS = re.compile(r".*?/datasets/(?P<repository>[^@]+?)(?:(?:@|/resolve/)(?P<revision>[^/]+))/(?P<path>.+)")


class HubDataFile(RangedFile):
    def __init__(self, repository: str, revision: str, entry: RepoFile) -> None:
        super().__init__(f"{repository}/{entry.path}", entry.size, self._fetch_range, is_remote=True)
        self.blob_id = entry.blob_id
        self.sha256 = entry.lfs.sha256 if entry.lfs else None
        self._repository = repository
        self._revision = revision
        self._path = entry.path

    def url(self) -> str:
        return hf_hub_url(self._repository, self._path, repo_type="dataset", revision=self._revision)

    def download_range(self, start: int, end: int) -> bytes:
        """Download a range of the file's bytes. Even a refusal is a NetworkError. Otherwise the file would count as
        damaged, and its rows as read."""
        revision = self._revision
        try:
            return b"".join(stream_range(self.url(), start, end))
        except OSError as error:
            answer = _answer(error)
            if isinstance(error.__cause__, RevisionNotFoundError):
                self._follow_conversion()
        if self._revision != revision:
            return self.download_range(start, end)
        raise answer._replace(may_pass=True).error(f"cannot read {self} from the hub")

    def _fetch_range(self, start: int, end: int) -> bytes:
        is_beginning = start in (0, LEAST_READ_AHEAD) and end <= 3 * LEAST_READ_AHEAD  # a stream's first two reads
        return _cached_range(self, start, end) if is_beginning else self.download_range(start, end)

    def _follow_conversion(self) -> None:
        """The hub deletes the commits of its conversions to parquet. The newest one may have the same file."""
        with contextlib.suppress(ConfigError):
            if commit := find_commit(self._repository, hub.PARQUET):
                entry = list_tree(self._repository, commit, posixpath.dirname(self._path)).get(self._path)
                if entry is not None and (entry.blob_id, entry.size) == (self.blob_id, self.size):
                    self._revision = commit


@functools.lru_cache(CACHED_BEGINNINGS)
def _cached_range(file: HubDataFile, start: int, end: int) -> bytes:
    return file.download_range(start, end)


class ListedFiles(NamedTuple):
    files: list[RangedFile]
    needs_library: bool
    """Whether only `datasets` can read them"""


class HubPart(NamedTuple):
    name: str
    read: Callable[[Note], Iterator[Sample | ConfigError]]
    size: int = 0
    """See `Divisible.size`"""
    location: str = ""
    stamp: str = ""
    file: Divisible | None = None


_listed: dict[str, ListedFiles] = {}
_validation_splits: dict[str, str | None] = {}
"""What is known of pinned sources, which never change. Listing a large data set takes many requests"""


def find_streamed_parts(source: SourceConfig, cache: Path | None) -> list[HubPart]:
    """The parts of a streamed source. Raises the errors of `hub.open_rows`."""
    files, needs_library = list_files(source, cache)
    if not needs_library:
        return [
            own_part(file, name, source) for file, name in zip(files, hub.part_names(source, len(files)), strict=True)
        ]
    parts = hub.find_parts(source, cache)
    sizes = [file.size * (HIGHEST_COMPRESSION_RATIO if is_packed(file) else 1) for file in files]
    if len(sizes) != len(parts):  # an archive has several parts
        sizes = [sum(sizes) // len(parts)] * len(parts)
    return [
        HubPart(name, read, size, file=_LibraryPart(read, size))
        for (name, _, read), size in zip(parts, sizes, strict=True)
    ]


def is_packed(file: RangedFile) -> bool:
    return file.suffix.lower() not in (".txt", *ROW_READERS)


def missing_split(source: SourceConfig, splits: list[str]) -> ConfigError:
    remark = f"; {PARTIAL}" if any(name.startswith("partial-") for name in splits) else ""
    return ConfigError(
        f"the data set {source.hub!r} has no split {source.split!r}",
        why=f"it has {printable(', '.join(splits))}{remark}",
        do="choose one with --split NAME, or with `split` in a run file",
    )


def list_files(source: SourceConfig, cache: Path | None = None) -> ListedFiles:
    """The files of the source's split. Raises the errors of `hub.open_rows`."""
    key = _key(source)
    if key not in _listed or not source.commit or not _listed[key].files:
        _listed[key] = _list_files(source, cache)
    found = _listed[key]
    wanted = [file for file in found.files if source.format != "p3" or not is_scored_task(str(file))]
    has_other_types = not all(_is_readable(file.as_path(), source) for file in found.files)
    return ListedFiles(wanted or found.files, found.needs_library or has_other_types)


def with_readable_branch(source: SourceConfig) -> SourceConfig:
    """A source that states no revision is read from `main`, which its authors maintain. If that lacks its files or
    needs a loading script, the result names the hub's conversion to parquet."""
    is_undecided = source.revision is None and not source.commit
    if not is_undecided or constants.HF_HUB_OFFLINE or hub.is_local(str(source.hub)):
        return source
    converted = replace(source, revision=hub.PARQUET)
    if not _is_listed(source) and _is_listed(converted):
        return converted
    return source


def _is_listed(source: SourceConfig) -> bool:
    try:
        return bool(list_files(replace(source, split=source.split.partition("[")[0], streaming=True)).files)
    except SwarmError:  # if neither branch is listed, reading `main` reports the reason
        return False


def _is_readable(path: Path, source: SourceConfig) -> bool:
    if "document_ends" in source.ignored_marks:  # `datasets` makes each line of a text file a document
        return ending(path) in ROW_READERS
    return ending(path) in (*ROW_READERS, *TEXTS) or (path.suffix.lower() == ZIP and not source.streaming)


def validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    """The name of a source's validation split, as `hub.validation_split` finds it. For a pinned source it also searches
    converted subsets, and asks only once."""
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


def conversion_digest(source: SourceConfig, commit: str) -> str:
    """The source's `files_digest` at this commit; empty unless it is a conversion to parquet. Raises SwarmError."""
    if source.revision != hub.PARQUET:
        return ""
    entries = list_tree(str(source.hub), commit, None if source.files else source.subset)
    lines = sorted(
        f"{path} {entry.size} {entry.blob_id}" for path, entry in entries.items() if path.endswith(".parquet")
    )
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def list_tree(repository: str, commit: str, folder: str | None) -> dict[str, RepoFile]:
    """The files in and below a folder of a data set, by path; none if the folder is gone. Raises SwarmError."""
    with hub_errors(repository), contextlib.suppress(RemoteEntryNotFoundError):
        entries = HfApi().list_repo_tree(
            repository, folder or None, recursive=True, revision=commit, repo_type="dataset"
        )
        return {entry.path: entry for entry in entries if isinstance(entry, RepoFile)}
    return {}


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
    if not hub.is_local(str(source.hub)) and (source.streaming or all(map(_ADDRESS.fullmatch, addresses))):
        return ListedFiles(_remote_files(addresses), has_options)
    if not source.streaming and any("://" in address for address in addresses):
        return ListedFiles([], needs_library=True)
    return ListedFiles([RangedFile.local(Path(path)) for path in addresses], has_options)


def _remote_files(addresses: list[str]) -> list[RangedFile]:
    paths: dict[tuple[str, str], list[str]] = {}
    for address in addresses:
        if (match := _ADDRESS.fullmatch(address)) is None:
            why = "its address names no revision"
            raise ConfigError(f"cannot stream {printable(address)}", why=why, do="set streaming: false")
        paths.setdefault((match["repository"], unquote(match["revision"])), []).append(match["path"])
    files: list[RangedFile] = []
    for (repository, revision), names in paths.items():
        entries = list_tree(repository, revision, posixpath.commonpath([posixpath.dirname(name) for name in names]))
        with hub_errors(repository):
            files += [HubDataFile(repository, revision, entries[name]) for name in names]
    return files


def own_part(file: RangedFile, name: str, source: SourceConfig) -> HubPart:
    def read(note: Note) -> Iterator[Sample | ConfigError]:
        return read_samples(file.copy().as_path(), name, source, note=note)

    size = content_size(file.size, file.suffix)
    return HubPart(name, read, size, str(file), file=FileSections(file, name, size, lambda: source))


class _LibraryPart:
    """A `Divisible` whose positions count the bytes of its samples, since `datasets` does not tell its offset."""

    kind = ""
    is_remote = False  # the library does not promise that threads can share a data set

    def __init__(self, read: ReadAll, size: int) -> None:
        self.size = size
        self._read = read

    def smallest_section(self) -> float:
        return math.inf

    def sample(self, places: Sequence[float], size: int, keep_good: KeepGood) -> tuple[list[Sample], float]:
        return sample_start(self, size * len(places), keep_good)

    def read(self, section: Section, keep_good: KeepGood) -> Iterator[tuple[int, Sample]]:
        def positioned() -> Iterator[tuple[int, Sample]]:
            position = 0
            for sample in keep_good(self._read):
                yield position, sample
                position += utf8_size(sample.prompt + sample.text)

        return within_section(positioned(), section, self.size)
