"""Finds what `--data` names for a new run: a file, a folder, a pattern or a data set on the hub. It imports no large
library, so that a wrong path is reported immediately."""

import os
import re
from dataclasses import dataclass, replace
from pathlib import Path

from swarm.config import PeerConfig
from swarm.data.files.file_content import PACKED
from swarm.data.files.local_files import LocalFiles, NoFileMatches, split_pattern
from swarm.data.files.named_splits import TABLES, divide_files
from swarm.errors import ConfigError, similar_path
from swarm.home.saved_run import saved_runs
from swarm.host.libraries.installation import require

MAX_EVAL_FILES_NAMED = 8
"""A run config has little room."""
UNNAMED = "my-text"
HUB_PREFIX = "hf://datasets/"
_HUB_DATA = re.compile(rf"(?P<prefix>{HUB_PREFIX}|https://huggingface\.co/datasets/)?(?P<id>\w[\w.-]*/\w[\w.-]*)", re.A)
_FILE_ENDINGS = (".txt", ".md", ".docx", ".pdf", ".zip", *TABLES, *PACKED)


@dataclass(frozen=True)
class ChosenText:
    name: str
    """A name for the run file, derived from the files, such as "letters"."""
    pattern: str
    """The files, as a run config names them"""
    summary: str
    """How many files, where, and their size"""
    num_bytes: int
    paths: tuple[Path, ...] = ()
    all_files: bool = False
    """Same as the run config key `all_files`"""
    hub: str | None = None
    """The id of a data set on the hub, in which case only `--tasks` have `paths`"""

    @property
    def public_name(self) -> str:
        """A name for the run. Others see it, so it is never that of a folder."""
        return self.name if self.hub or Path(self.pattern).expanduser().is_file() else UNNAMED


def choose_data(config: PeerConfig) -> ChosenText:
    """The text of a command with `--model`. The hub is not asked yet. Raises ConfigError."""
    text = _choose_main_data(config)
    for name, tasks in choose_tasks(config).items():
        if tasks is not None:
            summary = f"{text.summary}; for {name}, {tasks.summary}"
            text = replace(
                text, summary=summary, num_bytes=text.num_bytes + tasks.num_bytes, paths=text.paths + tasks.paths
            )
    return text


def choose_tasks(config: PeerConfig) -> dict[str, ChosenText | None]:
    """The files of `--tasks` by source, or None for a source that is left out. Raises ConfigError."""
    chosen: dict[str, ChosenText | None] = {}
    for name, path in sorted(assignment.split("=", 1) for assignment in config.tasks):
        if name in chosen:
            raise ConfigError(f"--tasks names {name} twice", do="give one folder or pattern for each source")
        chosen[name] = None if path == "none" else choose_text(path, all_files=config.all_files, option="--tasks")
    return chosen


def _choose_main_data(config: PeerConfig) -> ChosenText:
    data = str(config.data)
    hub = _hub_id(data)
    if hub is None or (hub == data and not _can_be_read(hub, Path(config.home).expanduser())):
        text = choose_text(data, all_files=config.all_files)
        if config.subset or config.split:
            raise ConfigError(
                f"{'--subset' if config.subset else '--split'} is only for a data set on the hub",
                why=f"{data} is on this machine",
                do=f"name the files to train on, or the data set as {HUB_PREFIX}OWNER/NAME",
            )
        return text
    require("datasets", f"the data set {hub}")
    if config.eval_data is not None:
        raise ConfigError(
            "--eval-data cannot be used with a data set on the hub",
            why="all peers validate on its validation split, or on a held-out part of it",
            do="leave it out, and score your file afterwards with swarm evaluate --data",
        )
    if Path(hub).exists():
        why = "the `datasets` library would read that folder instead"
        raise ConfigError(f"{hub} is also a folder here", why=why, do="run the command in another folder")
    summary = f"the data set {hub}, which each peer reads from the hub"
    return ChosenText(run_name(hub.partition("/")[2]), HUB_PREFIX + hub, summary, 0, hub=hub)


def _hub_id(data: str) -> str | None:
    """OWNER/NAME is a path if the folder OWNER exists, or if it ends like a file, so that typos fail at once."""
    if (match := _HUB_DATA.fullmatch(data)) is None:
        return None
    looks_local = Path(data).parent.exists() or Path(data).suffix.lower() in _FILE_ENDINGS
    return match["id"] if match["prefix"] or not looks_local else None


def _can_be_read(hub: str, home: Path) -> bool:
    """In the hub's offline mode, only a stored run can use a data set."""
    if os.environ.get("HF_HUB_OFFLINE", "").upper() not in ("1", "ON", "YES", "TRUE"):
        return True
    return any(source.hub == hub for run in saved_runs(home) for source in run.named_sources().values())


def choose_text(data: str, *, all_files: bool = False, option: str = "--data") -> ChosenText:
    """Find the text that a path or pattern names. `option` names `data` in errors. Raises ConfigError for a path that
    does not exist or has no text."""
    path = Path(data).expanduser().absolute()
    files = LocalFiles()
    try:
        found = files.find([str(path)], all_files=all_files)
    except NoFileMatches as error:
        raise ConfigError(
            f"there is no file in {data}" if path.is_dir() else f"there is no file or folder {data}",
            why=error.why,
            do=similar_path(data) or f"check the path of the {'training' if option == '--data' else option} text",
        ) from None
    num_bytes = sum(files.found().values())
    if not num_bytes:
        raise ConfigError(f"there is no text in {data}", why="its files are empty", do="name another folder or file")
    fixed, _ = split_pattern(str(path))
    name = run_name(fixed.name.partition(".")[0])
    paths = tuple(file for _, file in found)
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
    """Turn `text` into the name of a run: "My letters!" -> "my-letters"."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).strip("-")[:40].strip("-") or UNNAMED


def with_tilde(path: str) -> str:
    """Abbreviate the user's folder as ~, with forward slashes on every system."""
    home = Path.home().as_posix()
    path = path.replace(os.sep, "/")
    return f"~{path[len(home) :]}" if home != "/" and path.startswith(f"{home}/") else path
