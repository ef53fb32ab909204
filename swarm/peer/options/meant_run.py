"""Finds the stored run that a command will resume, without loading torch, so that a paused peer can show it."""

import contextlib

from swarm.config import PeerConfig, RunConfig, load_run
from swarm.errors import SwarmError
from swarm.home.home import Home
from swarm.home.run_lookup import runs_of_file
from swarm.home.run_store import RunStore
from swarm.host.presets import run_file
from swarm.launch.chosen_text import choose_data
from swarm.launch.from_model import find_run_file
lazy from swarm.peer.join.run_folder import is_unchanged, resumed_run, run_joined_before


def meant_run(config: PeerConfig, home: Home) -> RunConfig | None:
    """The stored run that a command will resume. None if the command begins another run, or if only its start can tell.
    That start also reports any error."""
    with contextlib.suppress(SwarmError, OSError):
        if config.new_swarm:
            return _started_before(config, home)
        return resumed_run(config, home) or run_joined_before(config, home)
    return None


def _started_before(config: PeerConfig, home: Home) -> RunConfig | None:
    if config.model is None:
        file = run_file(config.run)
    else:
        text = choose_data(config)
        found, _ = find_run_file(config, home.path, text)
        if found is None or (config.new_data and (text.hub or found.has_other_text(text))):
            return None
        file = found.path
    folder = config.base or load_run(file).model.source
    for run in runs_of_file(file, home.path):
        store = RunStore.of(home.path, run.run_id)
        if folder is None or not store.base_stamp.exists() or is_unchanged(folder, store):
            return run
    return None
