"""Pins a new run to the hub commits of its model, tokenizer and data, so that all peers read the same files for good.

The run's folder records which run file the commits were chosen for. A later start from the same file uses them again,
and so resumes that run even if the hub has newer commits.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from huggingface_hub import hf_hub_download
from huggingface_hub.errors import RemoteEntryNotFoundError

from swarm.config import SPOKEN_FORMATS, RunConfig, load_run
from swarm.config.formats import rules_of_format
from swarm.config.reader import load_yaml
from swarm.config.run import PINNED_FORMAT
from swarm.data.sources.hub_commits import commits_of, current_commits, with_commits
from swarm.data.text.tokenizer import BYTES
from swarm.host.hub.hub_answer import find_hub_answer
from swarm.host.presets import is_preset
from swarm.host.saved_run import saved_runs
from swarm.host.store.run_store import RunStore
from swarm.units import is_path


def with_hub_revisions(run: RunConfig, file: Path, home: Path) -> RunConfig:
    """`run`, which was read from `file`, with commits in `model.revision`, `tokenizer_revision` and its sources, as far
    as its format has them. Raises ConfigError or NetworkError if the hub refuses."""
    return _with_data_commits(_with_model_commits(run, file, home), file, home)


def _with_data_commits(run: RunConfig, file: Path, home: Path) -> RunConfig:
    if all(source.hub is None or source.commit for source in run.named_sources().values()):
        return run
    stored = [one for one in saved_runs(home) if one.name == run.name]
    if earlier := _pinned_earlier(run, file, home):
        commits = commits_of(earlier)
        return with_commits(replace(run, format=earlier.format), commits) if commits else run
    if any((one.named_sources(), one.train, one.seed) == (run.named_sources(), run.train, run.seed) for one in stored):
        return run  # it was started without commits, which would change its id
    newest = run if "format" in load_yaml(file) else replace(run, format=SPOKEN_FORMATS[1])
    commits = current_commits(newest) if rules_of_format(newest.format).divides_sources else {}
    return with_commits(newest, commits) if commits else run


def _with_model_commits(run: RunConfig, file: Path, home: Path) -> RunConfig:
    source, tokenizer = run.model.source, run.tokenizer
    pins_model, pins_tokenizer = _is_on_hub(source), tokenizer != BYTES and _is_on_hub(tokenizer)
    if not (pins_model or pins_tokenizer):
        return run
    stored = [one for one in saved_runs(home) if one.name == run.name]
    if "format" not in load_yaml(file) and not any(_may_be_older_start(one, run) for one in stored):
        run = replace(run, format=max(run.format, PINNED_FORMAT))
    if run.format < PINNED_FORMAT:
        return run
    revision = run.model.revision
    tokenizer_revision = run.tokenizer_revision
    if earlier := _pinned_earlier(run, file, home):
        revision, tokenizer_revision = earlier.model.revision, earlier.tokenizer_revision
    else:
        if pins_model:
            revision = _commit("model", str(source), revision, ["config.json"])
        if tokenizer == source and pins_model and not tokenizer_revision:
            tokenizer_revision = revision or ""
        elif pins_tokenizer:
            names = ["tokenizer_config.json", "tokenizer.json", "config.json"]
            tokenizer_revision = _commit("tokenizer", tokenizer, tokenizer_revision or None, names) or ""
    return replace(run, model=replace(run.model, revision=revision), tokenizer_revision=tokenizer_revision)


def remember_hub_revisions(run: RunConfig, file: Path, store: RunStore) -> None:
    """Record that `run` was started from `file`. Raises HomeError."""
    if run.format >= PINNED_FORMAT and (run.model.revision or run.tokenizer_revision or commits_of(run)):
        store.pinned_for.write(load_run(file).run_id)


def _is_on_hub(name: str | None) -> bool:
    return name is not None and not is_path(name) and not Path(name).is_dir()


def _may_be_older_start(stored: RunConfig, run: RunConfig) -> bool:
    """Whether an earlier release may have started `stored` from the same file. Commits would change its id."""
    return stored.format < PINNED_FORMAT and (stored.train, stored.seed) == (run.train, run.seed)


def _pinned_earlier(run: RunConfig, file: Path, home: Path) -> RunConfig | None:
    """The stored run whose commits were chosen for this file. The file of a preset changes with each release, so a run
    of an earlier format is recognized by its settings."""
    written = load_run(file)
    is_earlier_preset = is_preset(file) and run.format < written.format
    for stored in saved_runs(home):
        pinned_for = RunStore.of(home, stored.run_id).pinned_for.read_text()
        is_alike = (stored.format, stored.phases, stored.train) == (run.format, run.phases, run.train)
        if (
            stored.name == run.name
            and pinned_for
            and (pinned_for == written.run_id or (is_earlier_preset and is_alike))
        ):
            return stored
    return None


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
