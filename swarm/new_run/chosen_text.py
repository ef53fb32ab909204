"""Finds the files that `--data` names for a new run: a file, a folder or a pattern. It imports no large library, so
that a wrong path is reported immediately."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from swarm.data.files.local_files import LocalFiles, NoFileMatches, split_pattern
from swarm.data.files.named_splits import divide_files
from swarm.errors import ConfigError

MAX_EVAL_FILES_NAMED = 8
"""A run config has little room."""


@dataclass(frozen=True)
class ChosenText:
    name: str
    """A name for the run, derived from the files, such as "letters"."""
    pattern: str
    """the files, as a run config names them"""
    summary: str
    """how many files, where, and their size"""
    num_bytes: int
    paths: tuple[Path, ...] = ()
    all_files: bool = False
    """Same as the run config key `all_files`"""


def choose_text(data: str, *, all_files: bool = False, option: str = "--data") -> ChosenText:
    """`option` names `data` in errors. Raises ConfigError for a path that does not exist or has no text."""
    path, files = Path(data).expanduser().absolute(), LocalFiles()
    try:
        found = files.find([str(path)], all_files=all_files)
    except NoFileMatches as error:
        raise ConfigError(
            f"there is no file in {data}" if path.is_dir() else f"there is no file or folder {data}",
            why=error.why,
            do=f"check {option}: it is the text that the new run {'trains' if option == '--data' else 'validates'} on",
        ) from None
    num_bytes = sum(file.stat().st_size for _, file in found)
    if not num_bytes:
        raise ConfigError(f"there is no text in {data}", why="its files are empty", do="name another folder or file")
    fixed, _ = split_pattern(str(path))
    name, paths = run_name(fixed.name.partition(".")[0]), tuple(file for _, file in found)
    return ChosenText(name, with_tilde(str(path)), files.summary(), num_bytes, paths, all_files)


def choose_eval_files(text: ChosenText, eval_data: str | None) -> list[str]:
    """The run's `eval_files`: the value of --eval-data, or else the validation files among those of `text`.

    Readers would find the latter by their names. But a peer that has only the training files must know of them, or it
    would validate on rows that the others train on. Raises ConfigError."""
    if eval_data is not None:
        return [choose_text(eval_data, all_files=text.all_files, option="--eval-data").pattern]
    found = divide_files(LocalFiles().find([text.pattern], all_files=text.all_files)).validation
    return [with_tilde(str(path)) for _, path in found] if len(found) <= MAX_EVAL_FILES_NAMED else []


def run_name(text: str) -> str:
    """`text` as the name of a run: "My letters!" -> "my-letters"."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].strip("-") or "my-text"


def with_tilde(path: str) -> str:
    """Abbreviate the user's folder as ~, because peers that join a run see the paths in its config."""
    home = str(Path.home())
    return f"~{path[len(home) :]}" if home != "/" and path.startswith(f"{home}/") else path
