"""Asks the starter of a new run whether a column of its table holds labels."""

import contextlib
import statistics
import sys
from dataclasses import replace
from itertools import islice
from pathlib import Path

from swarm.config import PeerConfig, SourceConfig
from swarm.errors import ConfigError
from swarm.host.program import confirm
from swarm.new_run.chosen_text import choose_text
from swarm.new_run.early_checks import check_early
from swarm.new_run.run_files import list_run_files, options_of
lazy from swarm.data.sources.file_samples import ROW_READERS, read_samples
lazy from swarm.data.text.row_formats import LABEL_HINT

PROBED_ROWS = 100
DOCUMENT_CHARS = 500
"""Longer texts are the documents of a corpus, unless the other column has one of `LABEL_NAMES`."""
LABEL_NAMES = ("label", "labels", "sentiment", "target", "summary")


def with_label_column(config: PeerConfig) -> PeerConfig:
    """Asks whether a table with a `text` column and a label is a labelling task. By default, only the text is learned.
    The config with the columns that the user has agreed to, now or for the run that this command resumes."""
    if config.text_field or config.prompt_field or config.column or config.chat or config.reward:
        return config
    try:
        text = choose_text(str(config.data), all_files=config.all_files)
    except ConfigError:  # the start reports it
        return config
    remarks, usual_chars = _probe_table(text.paths, config.encoding or "")
    if not remarks:
        return config
    hint = LABEL_HINT.search(remarks)
    files = list_run_files(Path(config.home).expanduser(), text.name)
    started = [replace(file.inputs.options, share_text=config.share_text) for file in files if file.inputs]
    if options_of(config, text) in started:
        return config
    for earlier in started:
        resumed = replace(config, text_field=earlier.text_field, prompt_field=earlier.prompt_field)
        # a stored run may have learnt a column for which the reader gives no hint
        was_offered = repr(earlier.text_field) in (hint[0] if hint else remarks)
        if was_offered and str(earlier.prompt_field).lower() == "text" and options_of(resumed, text) == earlier:
            return resumed
    if not hint or config.from_scratch or (usual_chars > DOCUMENT_CHARS and hint["answer"].lower() not in LABEL_NAMES):
        return config
    check_early(config)  # a wrong path should not wait for an answer
    question = f"Learn to answer {hint['prompt']!r} with {hint['answer']!r}? Otherwise that column is ignored."
    if sys.stdin.isatty() and sys.stderr.isatty() and confirm(question, default=True):
        return replace(config, text_field=hint["answer"], prompt_field=hint["prompt"])
    return config


def _probe_table(paths: tuple[Path, ...], encoding: str) -> tuple[str, float]:
    """The reader's remarks on the first table, and the median length of its first texts."""
    remarks: list[str] = []
    lengths = []
    for path in [path for path in paths if ROW_READERS.keys() & path.suffixes][:1]:
        rows = read_samples(path, path.name, SourceConfig(streaming=True, encoding=encoding), note=remarks.append)
        with contextlib.suppress(ConfigError):  # the start reports it
            lengths = [len(row.text) for row in islice(rows, PROBED_ROWS) if not isinstance(row, ConfigError)]
    return " ".join(dict.fromkeys(remarks)), statistics.median(lengths or [0])
