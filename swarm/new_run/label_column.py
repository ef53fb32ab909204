"""Asks whether a table with a `text` column and a label is a labelling task. By default, only the text is learned."""

from __future__ import annotations

import contextlib
import sys
from dataclasses import replace
from pathlib import Path

from swarm.config import PeerConfig, SourceConfig
from swarm.errors import ConfigError
from swarm.host.program import confirm
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.early_checks import check_early
from swarm.new_run.run_files import list_run_files, options_of


def with_label_column(config: PeerConfig) -> PeerConfig:
    """The config with the columns that the user has agreed to, now or for the run that this command resumes."""
    from swarm.data.sources.file_samples import ROW_READERS, read_samples  # slow for --help
    from swarm.data.text.row_formats import LABEL_HINT

    if config.text_field or config.prompt_field or config.column or config.chat or config.reward:
        return config
    remarks: list[str] = []
    with contextlib.suppress(ConfigError):  # the start reports it
        text = choose_text(str(config.data), all_files=config.all_files)
        for path in [path for path in text.paths if ROW_READERS.keys() & path.suffixes][:1]:
            next(
                read_samples(
                    path, path.name, SourceConfig(streaming=True, encoding=config.encoding or ""), note=remarks.append
                ),
                None,
            )
    if not (hint := LABEL_HINT.search(" ".join(remarks))):
        return config
    labelled = replace(config, text_field=hint["answer"], prompt_field=hint["prompt"])
    files = list_run_files(Path(config.home).expanduser(), text.name)
    started = [replace(file.inputs.options, share_text=config.share_text) for file in files if file.inputs]
    for candidate in (config, labelled):
        if options_of(candidate, text) in started:
            return candidate
    check_early(config)  # a wrong path should not wait for an answer
    question = f"Learn to answer {hint['prompt']!r} with {hint['answer']!r}? Otherwise that column is ignored."
    return labelled if sys.stdin.isatty() and sys.stderr.isatty() and confirm(question, default=True) else config
