"""Tells the training, validation and test parts of a data set apart by their names."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from swarm.data.files.file_content import ending
from swarm.data.files.saved_datasets import keep_data_files, splits_of

VALIDATION_NAMES = ("validation", "valid", "val", "validate", "eval", "evaluation", "dev")
TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow", ".xlsx")
TEXTS = (".txt", ".raw", ".tokens")
_SPLIT = f"(train|training|test|testing|{'|'.join(VALIDATION_NAMES)})"
_WORD = re.compile(rf"(?<![a-z]){_SPLIT}(?![a-z])")
_COMPONENT = re.compile(rf"(?:^|[/.]){_SPLIT}(?=[/.])")
_WHOLE_NAME = re.compile(rf"{_SPLIT}[-_0-9of]*\.[^/]*")
_JOINED = re.compile(rf"(?<=[a-z])(?=Train|Test|Dev|Val)|(?i:{_SPLIT}(?:data|set|split)+)")
"""Matches where such a word is joined to another, as in devset.csv and drugsComTest.tsv."""

NamedPath = tuple[str, Path]


class SplitFiles(NamedTuple):
    train: list[NamedPath]
    validation: list[NamedPath]
    test: list[NamedPath]


def divide_files(found: Sequence[NamedPath], split: str = "train", *, whole_words: bool = False) -> SplitFiles:
    """Divide the files that one pattern matches. `split`: the one to train on, of a saved data set.
    `whole_words`: as before format 5, devset.csv is not the name of a split.

    A name such as dev_notes.csv marks a split only beside a file that is named as the training split. Files that are
    all of one split were chosen on purpose, and are trained on. Raises the errors of `keep_data_files`."""
    rows = keep_data_files(found, split)
    if saved := splits_of(found):
        names = [name for name in VALIDATION_NAMES if name in saved and name != split]
        others = [file for name in names[:1] for file in keep_data_files(found, name)]
        return SplitFiles(rows, sorted({*others} - {*rows}), [])
    names = [name if whole_words else _separate_words(name) for name, _ in rows]
    marks = [_split_of(name) for name in names]
    if "train" not in marks:
        marks = [_split_of(name) if _WHOLE_NAME.fullmatch(name.lower()) else "" for name in names]
        if not any(ending(path) in TABLES + TEXTS for mark, (_, path) in zip(marks, rows, strict=True) if not mark):
            return SplitFiles(rows, [], [])
    train, validation, test = (
        [file for file, mark in zip(rows, marks, strict=True) if mark in wanted]
        for wanted in (("", "train"), ("validation",), ("test",))
    )
    return SplitFiles(train, validation, test)


def _split_of(name: str) -> str:
    """ "train", "validation", "test" or "". The last word decides, as in train_data/test.csv. Titles of documents have
    such words by chance, so only a whole component of their path counts."""
    kind = ending(Path(name))
    return _last_split(_WORD if kind in TABLES else _COMPONENT, name) if kind in TABLES + TEXTS else ""


def is_split_column(name: str) -> bool:
    return name.lower() in ("split", "partition")


def split_named(name: object) -> str:
    """As `_split_of`, for a key, a cell, or a split on the hub."""
    return _last_split(_WORD, _separate_words(str(name)))


def _separate_words(name: str) -> str:
    return _JOINED.sub(lambda match: match[1] or "_", name)


def _last_split(pattern: re.Pattern[str], name: str) -> str:
    words = pattern.findall(name.lower())
    if not words:
        return ""
    return "validation" if words[-1] in VALIDATION_NAMES else str(words[-1]).removesuffix("ing")
