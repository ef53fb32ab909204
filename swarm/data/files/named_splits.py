"""Tells the training, validation and test parts of a data set apart by their names."""

import re
from collections.abc import Sequence
from itertools import compress
from pathlib import Path
from typing import NamedTuple

from swarm.data.files.file_content import ending
from swarm.data.files.listing import file_size, remember
from swarm.data.files.saved_datasets import keep_data_files, splits_of

VALIDATION_NAMES = ("validation", "valid", "val", "validate", "eval", "evaluation", "dev")
TABLES = (".jsonl", ".ndjson", ".json", ".csv", ".tsv", ".parquet", ".arrow", ".xlsx")
TEXTS = (".txt", ".raw", ".tokens")
PROSE = (".txt", ".md", ".markdown", ".rst", ".tex", ".html", ".pdf", ".docx")
SPLIT_ENDINGS = tuple(f".{name}" for name in ("train", "test", *VALIDATION_NAMES))
_DATA_ENDINGS = ("", *TABLES, *TEXTS, *PROSE, *SPLIT_ENDINGS)
"""Source code is not among them, since its folders train/ and test/ are no splits."""
_SPLIT = f"(train|training|test|testing|{'|'.join(VALIDATION_NAMES)})"
_WORD = re.compile(rf"(?<![a-z]){_SPLIT}(?![a-z])")
_COMPONENT = re.compile(rf"(?:^|[/.]){_SPLIT}(?=[/.])")
_PLACE = re.compile(rf"(?:(?<![^/])(?=[a-z]+(?:[-_]?[0-9][^/]*)?/)|\.(?=[^/]*\Z)){_SPLIT}(?![a-z])")
"""Matches a folder such as dev/ or train_10M/, and an extension such as .dev."""
_WHOLE_NAME = re.compile(rf"{_SPLIT}[-_0-9of]*\.[^/]*")
_JOINED = re.compile(rf"(?<=[a-z])(?=Train|Test|Dev|Val)|(?i:{_SPLIT}(?:data|set|split)+)")
"""Matches where such a word is joined to another, as in devset.csv and drugsComTest.tsv."""
ABOUT_THE_DATA = re.compile(r"(readme|licen[cs]e|notice|changelog|citation|dataset_infos?)([._-].*)?|chat\.html", re.I)
INCIDENTAL_BYTES = 2**14
INCIDENTAL_SHARE = 0.1
"""Files that are below both limits together have the names of splits by chance, as requirements/dev.txt has."""

NamedPath = tuple[str, Path]


class SplitFiles(NamedTuple):
    train: list[NamedPath]
    validation: list[NamedPath]
    test: list[NamedPath]


def divide_files(found: Sequence[NamedPath], split: str = "train", ignored_marks: Sequence[str] = ()) -> SplitFiles:
    """Divide the files that one pattern matches. `split`: the one to train on, of a saved data set.

    A name such as dev_notes.csv marks a split only beside a file that is named as the training split. Files that are
    all of one split were chosen on purpose, and are trained on. Raises the errors of `keep_data_files`."""
    return remember(("splits", split, *ignored_marks, *found), lambda: _divide(found, split, ignored_marks))


def _divide(found: Sequence[NamedPath], split: str, ignored_marks: Sequence[str]) -> SplitFiles:
    rows = keep_data_files(found, split)
    if saved := splits_of(found):
        names = [name for name in VALIDATION_NAMES if name in saved and name != split]
        others = [file for name in names[:1] for file in keep_data_files(found, name)]
        return SplitFiles(rows, sorted({*others} - {*rows}), [])
    names = [name if "inner_splits" in ignored_marks else _separate_words(name) for name, _ in rows]
    paths = [path for _, path in rows]
    marks = [*map(_split_of, names)] if "split_words" in ignored_marks else _weighed_marks(names, paths)
    if "split_folders" not in ignored_marks:
        marks = _with_places(marks, names, paths)
    if "train" not in marks:
        marks = [_split_of(name) if _WHOLE_NAME.fullmatch(name.lower()) else "" for name in names]
        if not any(ending(Path(name)) in TABLES + TEXTS for mark, name in zip(marks, names, strict=True) if not mark):
            return SplitFiles(rows, [], [])
    train, validation, test = (
        [file for file, mark in zip(rows, marks, strict=True) if mark in wanted]
        for wanted in (("", "train"), ("validation",), ("test",))
    )
    return SplitFiles(train, validation, test)


def doubtful_files(names: Sequence[str]) -> list[str]:
    """The training files that are named like a validation or test split, beside another split."""
    return remember(("doubtful", *names), lambda: _doubtful(names))


def _doubtful(names: Sequence[str]) -> list[str]:
    places = {name: _split_of_place(name) for name in names}
    marks = {name: _split_if_kind(_WORD, _separate_words(name), TABLES + TEXTS) or places[name] for name in names}
    has_splits = "train" in marks.values() or {"validation", "test"} <= {*places.values()}
    return [name for name, mark in marks.items() if mark not in ("", "train")] if has_splits else []


def _with_places(marks: list[str], names: list[str], paths: list[Path]) -> list[str]:
    """Add the splits that folders and extensions name, if there is a training split and all splits hold most bytes."""
    wider = [mark or _split_of_place(name) for mark, name in zip(marks, names, strict=True)]
    if "train" not in wider or wider == marks:
        return marks
    sizes = _data_sizes(paths)
    return wider if 2 * sum(compress(sizes, wider)) > sum(sizes) else marks


def _split_of_place(name: str) -> str:
    return _split_if_kind(_PLACE, name, _DATA_ENDINGS)


def _data_sizes(paths: list[Path]) -> list[int]:
    return [0 if ABOUT_THE_DATA.fullmatch(path.name) else file_size(path) for path in paths]


def _weighed_marks(names: list[str], paths: list[Path]) -> list[str]:
    """The split of each file. Names that differ only in that word, as Tales-train.txt and Tales-valid.txt do, count if
    such files hold most of the text."""
    marks = [_split_of(name) for name in names]
    words = [_split_if_kind(_WORD, name, TEXTS) for name in names]
    if "train" not in marks + words:
        return marks
    sizes = _data_sizes(paths)
    stems = [re.sub("[0-9]+", "", _WORD.sub("*", name.lower())) for name in names]
    trained = {stem for stem, word in zip(stems, words, strict=True) if word == "train"}
    wider = [word if stem in trained else mark for mark, word, stem in zip(marks, words, stems, strict=True)]
    is_text = [ending(path) in (*TABLES, *TEXTS, ".md") for path in paths]
    if 2 * sum(compress(sizes, wider)) > sum(compress(sizes, is_text)):
        marks = wider
    has_top_table = any("/" not in name and ending(Path(name)) in TABLES for name in compress(names, marks))
    is_incidental = sum(compress(sizes, marks)) < min(INCIDENTAL_BYTES, INCIDENTAL_SHARE * sum(sizes))
    return [""] * len(marks) if is_incidental and not has_top_table else marks


def _split_of(name: str) -> str:
    """ "train", "validation", "test" or "". The last word decides, as in train_data/test.csv. Titles of documents have
    such words by chance, so only a whole component of their path counts."""
    return _split_if_kind(_WORD, name, TABLES) or _split_if_kind(_COMPONENT, name, TEXTS)


def _split_if_kind(pattern: re.Pattern[str], name: str, endings: Sequence[str]) -> str:
    """The extension is checked last, since that is slower, and few of many files have such a word."""
    split = _last_split(pattern, name)
    return split if split and ending(Path(name)) in endings else ""


def is_split_column(name: str) -> bool:
    return name.lower() in ("split", "partition")


def split_named(name: object) -> str:
    """The split that a key, a cell, or a split on the hub names, by the rule of `_split_of`."""
    return _last_split(_WORD, _separate_words(str(name)))


def _separate_words(name: str) -> str:
    return _JOINED.sub(lambda match: match[1] or "_", name)


def _last_split(pattern: re.Pattern[str], name: str) -> str:
    words = pattern.findall(name.lower())
    if not words:
        return ""
    return "validation" if words[-1] in VALIDATION_NAMES else str(words[-1]).removesuffix("ing")
