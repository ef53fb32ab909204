"""Chooses how a new run reads a data set on the hub: its revision, its commit, and whether it is streamed."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from swarm.config import SourceConfig
from swarm.data.sources import hub_files
from swarm.data.sources.block_layout import FEWEST_SECTIONS, BlockLayout
from swarm.data.sources.found_format import with_found_format
from swarm.data.sources.hub import PARQUET, MissingSubset
from swarm.data.sources.hub_downloads import split_names
from swarm.data.sources.shards import find_shards
from swarm.errors import ConfigError, NetworkError, did_you_mean
from swarm.host.program import print_stderr
from swarm.units import format_bytes, printable

TINY_BYTES = 2**20
SMALL_BYTES = 2**25
"""A tiny data set is downloaded, and so is a small one that can only be read from its start. All of it is then
shuffled, which matters if its rows are sorted"""
LARGE_BYTES = 2**30
"""Only the default share of run files is held out of a larger data set"""
MOST_NAMED_SUBSETS = 12


def hub_source(name: str, source: SourceConfig, given: Mapping[str, Any]) -> SourceConfig:
    """A copy of `source` with the data set `name` in place of its files. `given`: the user's settings, by key.

    Raises ConfigError and NetworkError."""
    chosen = {key.removeprefix("data."): value for key, value in given.items() if key.startswith("data.")}
    chosen.setdefault("hub", name)
    source = pinned(replace(source, files=[], **chosen))
    streamed = replace(source, split="+".join(split_names(source)), streaming=True)
    source = replace(source, files_digest=hub_files.conversion_digest(source, source.commit))
    try:
        listed = hub_files.list_files(streamed)
    except MissingSubset as error:
        raise _subset_error(source, error.subsets) from None
    size = sum(file.size for file in listed.files)
    if "[" not in source.split:  # only a download can be sliced
        if size > LARGE_BYTES:
            source = replace(source, held_out_percent=SourceConfig.held_out_percent)
        if "streaming" not in chosen:
            source = replace(source, streaming=_is_worth_streaming(streamed, listed, size))
    if size > SMALL_BYTES and not source.streaming:
        print_stderr(f"note: {name} is not streamed, so each peer downloads {format_bytes(size)}, and so does --check")
    return source


def _is_worth_streaming(source: SourceConfig, listed: hub_files.ListedFiles, size: int) -> bool:
    is_archive = listed.needs_library and any(map(hub_files.is_packed, listed.files))  # only a download can be measured
    if size <= TINY_BYTES or is_archive:
        return False
    if size > SMALL_BYTES:
        return True
    return BlockLayout(find_shards(with_found_format(source)), key="", is_text=False).num_sections >= FEWEST_SECTIONS


def pinned(source: SourceConfig) -> SourceConfig:
    """A data set that needs a loading script is read from the parquet files that the hub has made of it."""
    name = str(source.hub)
    try:
        commit = source.commit or hub_files.find_commit(name, source.revision)
    except ConfigError as error:
        what = f"there is no file or folder {name}, and no such data set can be read from the hub"
        raise ConfigError(what, why=error.why, do=error.do) from None
    except NetworkError as error:
        what = f"there is no file or folder {name}, and the hub cannot be asked for such a data set"
        raise NetworkError(what, why=error.why, do=f"check the path. If you mean a data set, {error.do}") from None
    script = f"{name.partition('/')[2]}.py"
    if source.revision is None and (commit is None or script in hub_files.list_folder(name, commit)):
        source = replace(source, revision=PARQUET)
        commit = hub_files.find_commit(name, PARQUET)
    if commit is None:
        raise ConfigError(
            f"cannot load the data set {name!r} from the hub",
            why=f"it has no revision {source.revision}"
            + ", and swarm executes no loading scripts" * (source.revision == PARQUET),
            do="name another one with --set data.revision=NAME, or download its files and name their folder",
        )
    source = replace(source, commit=commit)
    return _with_converted_subset(source) if source.revision == PARQUET else source


def _with_converted_subset(source: SourceConfig) -> SourceConfig:
    """In that revision, each subset is a folder with a folder for each split."""
    subsets = _folders(source)
    subset = source.subset or (subsets[0] if len(subsets) == 1 else "default")
    if subset not in subsets:
        raise _subset_error(source, subsets)
    splits = _folders(source, subset)
    if source.split.partition("[")[0] not in splits:
        raise hub_files.missing_split(source, splits)
    return replace(source, subset=subset)


def _folders(source: SourceConfig, parent: str | None = None) -> list[str]:
    return [name[:-1] for name in hub_files.list_folder(str(source.hub), source.commit, parent) if name.endswith("/")]


def _subset_error(source: SourceConfig, subsets: list[str]) -> ConfigError:
    problem = "needs a subset" if source.subset is None else f"has no subset {source.subset!r}"
    names = ", ".join(subsets[:MOST_NAMED_SUBSETS]) + ", ..." * (len(subsets) > MOST_NAMED_SUBSETS)
    return ConfigError(
        f"the data set {source.hub!r} {problem}",
        why=f"it has {printable(names, max_chars=600)}",
        do=printable(did_you_mean(source.subset or "", subsets)) or "choose one with --subset NAME",
    )
