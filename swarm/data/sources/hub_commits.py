"""Pins the data sets of a run to commits, so that all peers read the same rows for good."""

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

lazy from huggingface_hub import constants

from swarm.config import RunConfig, SourceConfig
from swarm.host.libraries.installation import require
from swarm.units import printable


class Pin(NamedTuple):
    """The keys of a source that say which version it has."""

    commit: str
    files_digest: str
    revision: str | None = None


def current_commits(run: RunConfig, *, renew: bool = False) -> dict[str, Pin]:
    """The commit that each source's revision stands for now. Pinned sources are included only with `renew`, and none in
    offline mode, where earlier downloads are read. Raises ConfigError and NetworkError."""
    commits = {}
    for name, source in run.named_sources().items():
        if source.hub is not None and (renew or not source.commit) and not constants.HF_HUB_OFFLINE:
            require("datasets", f"the data set {source.hub}")
            from swarm.data.sources import hub, hub_files

            name_on_hub = source.hub
            source = hub_files.with_readable_branch(source)
            if not hub.is_local(name_on_hub) and (commit := hub_files.find_commit(name_on_hub, source.revision)):
                digest = hub_files.conversion_digest(source, commit)
                is_unchanged = source.commit and digest and digest == source.files_digest
                commits[name] = Pin(source.commit if is_unchanged else commit, digest, source.revision)
    return commits


def commits_of(run: RunConfig) -> dict[str, Pin]:
    sources = run.named_sources().items()
    return {name: Pin(one.commit, one.files_digest, one.revision) for name, one in sources if one.commit}


def with_commits(run: RunConfig, commits: Mapping[str, Pin]) -> RunConfig:
    keys = {name: pin._asdict() for name, pin in commits.items()}
    if run.data is not None:
        return replace(run, data=replace(run.data, **keys.get("data", {})))
    sources = {name: replace(source, **keys.get(name, {})) for name, source in run.sources.items()}
    return replace(run, sources=sources)


def describe_hub_source(source: SourceConfig) -> str:
    details = [source.subset, source.split, source.commit and f"commit {source.commit[:7]}"]
    how = "streamed" if source.streaming else "downloaded"
    return printable(f"{source.hub} ({', '.join(filter(None, details))}), {how} from the hub")
