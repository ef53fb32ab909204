"""Finds the run that a command has started from files that are gone. A run with shared text has its own copy."""

import contextlib
import dataclasses
from pathlib import Path

from swarm.config import PeerConfig
from swarm.data.files.local_files import split_pattern
from swarm.errors import SwarmError
from swarm.home.run_lookup import runs_of_file
from swarm.launch.chosen_text import ChosenText, run_name, with_tilde
from swarm.launch.run_files import list_run_files, options_of


def run_of_moved_text(config: PeerConfig) -> str | None:
    """The id of that run; None if the files exist, or if this command has not started a run that shares them."""
    if config.model is None or config.data is None or config.check or config.new_data:
        return None
    path = Path(config.data).expanduser().absolute()
    home = Path(config.home).expanduser()
    fixed, _ = split_pattern(str(path))
    with contextlib.suppress(SwarmError, OSError):
        if path.exists() or fixed.exists():
            return None
        text = ChosenText(run_name(fixed.name.partition(".")[0]), with_tilde(str(path)), "", 0)
        options = dataclasses.replace(options_of(config, text), share_text=True)  # `swarm start` asks for it only once
        for file in reversed(list_run_files(home, text.name)):
            if file.inputs is None:
                continue
            stored = file.inputs.options  # its columns may also be the answer to a question
            if options.mean(stored) or options.mean(dataclasses.replace(stored, text_field=None, prompt_field=None)):
                for run in runs_of_file(file.path, home):
                    if run.text_digest:
                        return run.run_id
    return None
