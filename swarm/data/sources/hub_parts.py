"""Chooses how the files of a data set on the hub are read: streamed, downloaded, or by `datasets`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from swarm.config import SourceConfig
from swarm.data.sources import hub, hub_files
from swarm.data.sources.hub_downloads import download_split, find_downloaded_parts, split_names
from swarm.data.sources.hub_files import HubPart


def find_parts(source: SourceConfig, cache: Path | None, warn: Callable[[str], None]) -> list[HubPart]:
    """Raises SwarmError."""
    parts = None
    if source.streaming and source.rules.divides_sources:
        parts = hub_files.find_streamed_parts(source, cache)
    elif source.rules.reads_corpora:
        parts = find_downloaded_parts(source, cache)
    if parts is None:
        return [HubPart(name, read, stamp=stamp) for name, stamp, read in hub.find_parts(source, cache)]
    if source.revision == hub.PARQUET and any("/partial-" in part.location for part in parts):
        warn(hub_files.PARTIAL)
    return parts


def validation_split(source: SourceConfig, cache: Path | None) -> str | None:
    """The name of the data set's validation split, if it has one. Raises SwarmError."""
    if source.rules.reads_corpora and not source.streaming:
        stored = download_split(replace(source, split=split_names(source)[0]), cache)
        if stored is not None:
            return stored.validation
    return hub_files.validation_split(source, cache)
