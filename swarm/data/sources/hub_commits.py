"""Pins the data sets of a run to commits, so that all peers read the same rows for good."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from swarm.config import RunConfig, SourceConfig
from swarm.host.installation import require
from swarm.units import printable


def current_commits(run: RunConfig, *, renew: bool = False) -> dict[str, str]:
    """By source, the commits that its revisions stand for now. Pinned sources are included only with `renew`, and none
    in offline mode, where earlier downloads are read. Raises ConfigError and NetworkError."""
    from huggingface_hub import constants  # not at the top, since `--help` imports this module

    commits = {}
    for name, source in run.named_sources().items():
        if source.hub is not None and (renew or not source.commit) and not constants.HF_HUB_OFFLINE:
            require("datasets", f"the data set {source.hub}")
            from swarm.data.sources import hub, hub_files

            if not hub.is_local(source.hub) and (commit := hub_files.find_commit(source.hub, source.revision)):
                commits[name] = commit
    return commits


def commits_of(run: RunConfig) -> dict[str, str]:
    return {name: source.commit for name, source in run.named_sources().items() if source.commit}


def with_commits(run: RunConfig, commits: Mapping[str, str]) -> RunConfig:
    if run.data is not None:
        return replace(run, data=replace(run.data, commit=commits.get("data", run.data.commit)))
    sources = {name: replace(source, commit=commits.get(name, source.commit)) for name, source in run.sources.items()}
    return replace(run, sources=sources)


def describe_hub_source(source: SourceConfig) -> str:
    details = [source.subset, source.split, source.commit and f"commit {source.commit[:7]}"]
    how = "streamed" if source.streaming else "downloaded"
    return printable(f"{source.hub} ({', '.join(filter(None, details))}), {how} from the hub")
