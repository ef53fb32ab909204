"""Decides whether a table with a `text` column and a label is a corpus or a labeling task.

`swarm start` asks on a terminal. Any other start learns a column that is named like a label, and is refused if the
name leaves that open.
"""

import contextlib
import shlex
import statistics
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import NamedTuple

from swarm.config import PeerConfig, SourceConfig
from swarm.data.files.listing import file_size
from swarm.errors import ConfigError, SwarmError
from swarm.launch.chosen_text import ChosenText
from swarm.launch.overrides import given_settings
lazy from swarm.data.base.sample import Sample
lazy from swarm.data.files.named_splits import ABOUT_THE_DATA
lazy from swarm.data.sources.file_samples import ROW_READERS, read_samples
lazy from swarm.data.sources.shards import find_shards
lazy from swarm.data.text.cell_values import Note, normalize_key
lazy from swarm.data.text.row_formats import ANSWER_COLUMNS, LABEL_HINT
lazy from swarm.launch.hub_data import pinned

PROBED_ROWS = 100
DOCUMENT_CHARS = 500
"""Longer texts are the documents of a corpus, unless the other column has one of `LABEL_NAMES`."""
LABEL_NAMES = ("label", "labels", "label_text", "label_name", "sentiment", "target", "summary")
_READING_KEYS = {"data.format", "data.text_field", "data.prompt_field", "phases.objective"}


class Table(NamedTuple):
    remarks: str = ""
    """Those of its reader, which name the ignored columns"""
    prompt: str = ""
    answer: str = ""
    """The column that may be the answer to `prompt`; empty if there is none"""


def with_label_column(config: PeerConfig, text: ChosenText, say: Callable[[str], object]) -> PeerConfig:
    """The config of a new run with the label column of its table, unless the user has chosen the columns.

    Raises ConfigError for a column that may or may not hold the answers."""
    if names_its_task(config) or config.from_scratch:
        return config
    _, prompt, answer = probe_table(config, text)
    if not answer:
        return config
    only_text = f"To learn only the text, add --text-field {shlex.quote(prompt)}"
    if normalize_key(answer) not in ANSWER_COLUMNS:
        raise ConfigError(
            f"the column {answer!r} may hold the answers to {prompt!r}",
            why="the rows are short, and its name does not say whether it is to be learnt",
            do=f"to learn it, add --prompt-field {shlex.quote(prompt)} --text-field {shlex.quote(answer)}. {only_text}",
        )
    say(f"it learns to answer {prompt!r} with {answer!r}. {only_text}")
    return replace(config, text_field=answer, prompt_field=prompt)


def names_its_task(config: PeerConfig) -> bool:
    """Whether the options say how the rows are to be read."""
    names_columns = config.text_field or config.prompt_field or config.column
    has_task = config.chat or config.reward or config.recipe
    return bool(names_columns or has_task or given_settings(config).keys() & _READING_KEYS)


def probe_table(config: PeerConfig, text: ChosenText) -> Table:
    """Reads the first rows of the largest local table, or of the first file on the hub."""
    remarks: list[str] = []
    lengths = []
    with contextlib.suppress(SwarmError):  # the start reports it
        for read in _table_readers(config, text)[:1]:
            for row in islice(read(remarks.append), PROBED_ROWS):
                if not isinstance(row, ConfigError):
                    lengths.append(len(row.text))
                    if not remarks:  # it has no further column
                        break
    said = " ".join(dict.fromkeys(remarks))
    hint = LABEL_HINT.search(said)
    has_documents = statistics.median(lengths or [0]) > DOCUMENT_CHARS
    if hint is None or (has_documents and normalize_key(hint["answer"]) not in LABEL_NAMES):
        return Table(said)
    return Table(said, hint["prompt"], hint["answer"])


def _table_readers(config: PeerConfig, text: ChosenText) -> list[Callable[[Note], Iterable[Sample | ConfigError]]]:
    source = SourceConfig(streaming=True, encoding=config.encoding or "")
    if text.hub is not None:
        given = given_settings(config)
        split = given.get("data.split", source.split).partition("[")[0]
        source = replace(source, subset=given.get("data.subset"), revision=given.get("data.revision"), split=split)
        return [shard.read_unfiltered for shard in find_shards(pinned(replace(source, hub=text.hub)))]
    tables = [path for path in text.paths if ROW_READERS.keys() & path.suffixes]
    tables = [path for path in tables if not ABOUT_THE_DATA.fullmatch(path.name)]
    tables.sort(key=lambda path: -file_size(path))
    return [partial(read_samples, path, path.name, source) for path in tables]
