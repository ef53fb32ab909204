"""Stores run configs in the home folder, so that a start without arguments can resume a run."""

import contextlib
import dataclasses
import json
from pathlib import Path

from swarm.config import RunConfig, canonical_json, run_from_json
from swarm.config.home_paths import in_home
from swarm.config.local_paths import with_paths_of
from swarm.errors import ConfigError, SwarmError
from swarm.home.home import Home
from swarm.home.run_store import RunStore

DISPOSABLE_MARKER = ".swarm-disposable"
"""This file marks a model folder that is deleted with its last run. An exported adapter needs its base, so that removes
the mark"""


def save_run(run: RunConfig, home: Home) -> Path:
    """Keep the run in the home folder, so that a start without arguments resumes it. Returns the run's folder."""
    store = RunStore(home.run_folder(run.run_id))
    public = run_from_json(canonical_json(run))
    if (run.tokenizer, run.data, run.sources) != (public.tokenizer, public.data, public.sources):
        store.local_config.write(canonical_json(dataclasses.replace(run)))  # `replace` drops the published JSON
    if run.shares_base and not store.config.exists():
        store.no_adapter_export.write(b"")
    store.config.write(canonical_json(run))
    home.remember_run(run.run_id)
    return store.folder


def with_local_paths(run: RunConfig, store: RunStore) -> RunConfig:
    """The run with the folders that its published config lacks, at the peer that has started it. If their record is
    damaged, the model can still be exported, and a start asks for --data."""

    def read(content: bytes) -> RunConfig:
        document = in_home(json.loads(content), store.home)
        return run_from_json(json.dumps(document, separators=(",", ":")).encode())

    try:
        local = store.local_config.read(read)
    except ConfigError:
        return run
    return run if local is None else with_paths_of(run, local)


def share_local_paths(starter: Path, other: Path) -> None:
    """Give the folders of the last run in one home folder to another home folder of the same user. With `--data /`, its
    peer then reads the starter's files. Raises HomeError."""
    run_id = Home.open(starter, exclusive=False).last_run_id if starter.expanduser().is_dir() else None
    if run_id and (config := RunStore.of(starter.expanduser(), run_id).local_config.read(bytes)):
        with Home.open(other) as home:
            home.run_store(run_id).local_config.write(config)


def saved_run(home: Home, run_id: str | None = None) -> RunConfig:
    """The run whose id starts with `run_id`, or the home folder's last one. Raises SwarmError if there is none."""
    run_id = run_id or home.last_run_id
    if run_id is None:
        raise ConfigError(
            f"there is no run in {home.path}",
            why="none has been started or joined with this home folder",
            do="start a run first with swarm start MODEL DATA, or join one with the line that a friend sent you",
        )
    if stored_run_ids(home.path, run_id):
        run_id = find_run_id(home.path, run_id)
    store = home.run_store(run_id, make=False)
    try:
        return _read_run(store)
    except OSError as error:
        others = ", ".join(run.run_id for run in saved_runs(home.path))
        do = "join again with --initial-peers" + (f", or choose one of the stored runs: {others}" if others else "")
        raise SwarmError(f"cannot read {store.config.path}", why=str(error), do=do) from None


def saved_runs(home: Path) -> list[RunConfig]:
    """All runs in a home folder whose config can be read, the most recently used one first."""
    runs = []
    for store in RunStore.all_in(home):
        with contextlib.suppress(OSError, SwarmError):
            runs.append(_read_run(store))
    return runs


def _read_run(store: RunStore) -> RunConfig:
    return with_local_paths(run_from_json(store.config.path.read_bytes(), run_id=store.run_id), store)


def stored_run_ids(home: Path, start: str = "") -> list[str]:
    return sorted(folder.name for folder in home.glob("runs/*") if folder.is_dir() and folder.name.startswith(start))


def find_run_id(home: Path, start: str) -> str:
    """The only stored id that starts like this. Raises ConfigError."""
    known = stored_run_ids(home)
    found = [start] if start in known else stored_run_ids(home, start)
    if len(found) != 1:
        do = f"name one of: {', '.join(found or known)}" if known else f"{home} has no runs"
        raise ConfigError(f"{start!r} matches {len(found) or 'no'} runs", do=do)
    return found[0]
