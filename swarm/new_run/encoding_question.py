"""Asks which encoding is right, if the files of a new run can be read in several."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace
from pathlib import Path

from swarm.config import PeerConfig, SourceConfig
from swarm.data.files.text_encoding import AmbiguousEncoding
from swarm.errors import ConfigError
from swarm.host.program import confirm, print_stderr
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.run_files import list_run_files, options_of

FILES_CHECKED = 100


def with_encoding(config: PeerConfig) -> PeerConfig:
    """The config with the encoding that the user has confirmed, now or for the last run on these files."""
    if config.encoding or config.data is None:
        return config
    with contextlib.suppress(ConfigError, OSError):  # the start reports it
        text = choose_text(config.data, all_files=config.all_files)
        if (unclear := _first_unclear(text.paths)) is None:
            return config
        data = options_of(config, text).data
        for file in reversed(list_run_files(Path(config.home).expanduser(), text.name)):
            if file.inputs and file.inputs.options.data == data and not (config.new_data and file.has_other_text(text)):
                return replace(config, encoding=file.inputs.options.encoding)
        if sys.stdin.isatty() and sys.stderr.isatty():
            print_stderr(unclear.what)
            for candidate in unclear.candidates:
                if confirm(f'As {candidate.encoding} it reads "{candidate.excerpt}". Is that right?'):
                    return replace(config, encoding=candidate.encoding)
    return config


def _first_unclear(paths: tuple[Path, ...]) -> AmbiguousEncoding | None:
    from swarm.data.sources.file_samples import encoding_of  # slow for --help

    try:
        for path in paths[:FILES_CHECKED]:
            encoding_of(path, SourceConfig(streaming=True))
    except AmbiguousEncoding as error:
        return error
    return None
