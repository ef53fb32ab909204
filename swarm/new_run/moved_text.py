"""Finds the run that a command has started from files that are gone. A run with shared text has its own copy."""

from __future__ import annotations

import contextlib
import dataclasses
from pathlib import Path

from swarm.config import PeerConfig, load_run
from swarm.data.files.local_files import split_pattern
from swarm.errors import SwarmError
from swarm.host.saved_run import saved_runs
from swarm.new_run.chosen_text import ChosenText, run_name, with_tilde
from swarm.new_run.run_files import list_run_files, options_of


def run_of_moved_text(config: PeerConfig) -> str | None:
    """The id of that run; None if the files exist, or if this command has not started a run that shares them."""
    if config.model is None or config.data is None or config.check or config.new_data:
        return None
    path, home = Path(config.data).expanduser().absolute(), Path(config.home).expanduser()
    fixed, _ = split_pattern(str(path))
    with contextlib.suppress(SwarmError, OSError):
        if path.exists() or fixed.exists():
            return None
        text = ChosenText(run_name(fixed.name.partition(".")[0]), with_tilde(str(path)), "", 0)
        options = dataclasses.replace(options_of(config, text), share_text=True)  # `swarm start` asks for it only once
        for file in reversed(list_run_files(home, text.name)):
            stored = file.inputs and file.inputs.options  # its columns may also be the answer to a question
            if stored and options in (stored, dataclasses.replace(stored, text_field=None, prompt_field=None)):
                written = load_run(file.path)
                for run in saved_runs(home):
                    is_same = (run.name, run.train, run.model.lora) == (written.name, written.train, written.model.lora)
                    if is_same and run.text_digest and written.nonce in ("", run.nonce):
                        return run.run_id
    return None
