"""Chooses how the files of a data set on the hub are read: streamed, downloaded, or by `datasets`."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from swarm.config import SourceConfig
from swarm.data.sources import hub, hub_files
from swarm.data.sources.hub_downloads import download_split, find_downloaded_parts, split_names
from swarm.data.sources.hub_files import HubPart
from swarm.errors import ConfigError


def find_parts(source: SourceConfig, cache: Path | None, warn: Callable[[str], None]) -> list[HubPart]:
    """The parts of a source on the hub. Raises SwarmError."""
    source = hub_files.with_readable_branch(source)
    parts = _at_existing_commit(_find_parts, source, cache)
    if source.revision == hub.PARQUET and any("/partial-" in part.location for part in parts):
        warn(hub_files.PARTIAL)
    return parts


def validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    """The name of the data set's validation split, if it has one. Raises SwarmError."""
    return _at_existing_commit(_validation_split, hub_files.with_readable_branch(source), cache)


def _find_parts(source: SourceConfig, cache: Path | None) -> list[HubPart]:
    if source.streaming:
        return hub_files.find_streamed_parts(source, cache)
    # `datasets` numbers the rows through all files, and those numbers are their names
    if source.held_out_by != "name" and (parts := find_downloaded_parts(source, cache)) is not None:
        return parts
    return [HubPart(name, read, stamp=stamp) for name, stamp, read in hub.find_parts(source, cache)]


def _validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    if not source.streaming:
        stored = download_split(replace(source, split=split_names(source)[0]), cache)
        if stored is not None:
            return stored.validation
    return hub_files.validation_split(source, cache)


def _at_existing_commit[T](
    ask: Callable[[SourceConfig, Path | None], T], source: SourceConfig, cache: Path | None
) -> T:
    """The hub squashes the branch of a conversion whenever it changes, so any commit with the same files will do."""
    try:
        return ask(source, cache)
    except ConfigError:
        if not source.commit or hub_files.find_commit(str(source.hub), source.commit) is not None:
            raise
    commit = hub_files.find_commit(str(source.hub), source.revision) if source.files_digest else None
    if commit is None or hub_files.conversion_digest(source, commit) != source.files_digest:
        raise ConfigError(
            f"the hub no longer has this run's version of the data set {source.hub!r}",
            why=f"the commit {source.commit[:7]} is gone, and no other is known to have the same files",
            do="export the model, and start a new run from it",
        )
    return ask(replace(source, commit=commit), cache)
