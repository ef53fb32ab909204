"""Pins a new run to the hub commits of its model, tokenizer and data, so that all peers read the same files."""

from dataclasses import replace
from pathlib import Path

from huggingface_hub import hf_hub_download
from huggingface_hub.errors import RemoteEntryNotFoundError

from swarm.config import RunConfig
from swarm.data.sources.hub_commits import current_commits, with_commits
from swarm.data.text.tokenizer import BYTES
from swarm.host.hub.hub_answer import find_hub_answer
from swarm.units import is_path


def with_hub_revisions(run: RunConfig) -> RunConfig:
    """A copy of `run` with commits in `model.revision`, `tokenizer_revision` and its sources. Raises ConfigError or
    NetworkError if the hub refuses."""
    run = with_model_commits(run)
    return with_commits(run, current_commits(run))


def with_model_commits(run: RunConfig) -> RunConfig:
    """A copy of `run` with the commits of its model and its tokenizer."""
    source = run.model.source
    revision = run.model.revision
    tokenizer_revision = run.tokenizer_revision
    if _is_on_hub(source):
        revision = _commit("model", str(source), revision, ["config.json"])
    if run.tokenizer == source and _is_on_hub(source) and not tokenizer_revision:
        tokenizer_revision = revision or ""
    elif run.tokenizer != BYTES and _is_on_hub(run.tokenizer):
        names = ["tokenizer_config.json", "tokenizer.json", "config.json"]
        tokenizer_revision = _commit("tokenizer", run.tokenizer, tokenizer_revision or None, names) or ""
    return replace(run, model=replace(run.model, revision=revision), tokenizer_revision=tokenizer_revision)


def _is_on_hub(name: str | None) -> bool:
    return name is not None and not is_path(name) and not Path(name).is_dir()


def _commit(kind: str, repository: str, revision: str | None, names: list[str]) -> str | None:
    """The commit that `revision` stands for, found by downloading the first of the small files `names` that exists.
    That also works offline, from the cache. Other mistakes are left to the loader, which explains them."""
    for name in names:
        try:
            return Path(hf_hub_download(repository, name, revision=revision)).parent.name
        except RemoteEntryNotFoundError:
            continue
        except (OSError, ValueError) as error:
            if answer := find_hub_answer(error):
                raise answer.error(f"cannot load the {kind} {repository!r}") from None
    return revision
