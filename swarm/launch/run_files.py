"""The run files that `--model` has written into a home folder, and which of them a command means.

    run-files/letters.yaml         the run config, which the user may edit
    run-files/letters.inputs.json  the options and the amount of text that it was written for

A command finds its file by these inputs, so it resumes the same run whatever settings a later version would choose.
A file without stored inputs is recognized by its content.
"""

import contextlib
import dataclasses
import hashlib
import itertools
import json
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from swarm.config import PeerConfig, RunConfig, load_run
from swarm.config.home_paths import RUN_FILES, in_home
from swarm.config.peer import NEW_RUN, OPTIONS
from swarm.config.reader import dataclass_from_dict
from swarm.data.files.listing import file_status
from swarm.data.rewards.reward import RewardSource
from swarm.data.sources.hub_commits import commits_of, current_commits
from swarm.errors import ConfigError
from swarm.home.run_lookup import runs_of_file
from swarm.home.run_store import RunStore
from swarm.host.files import atomic_write
from swarm.launch.chosen_text import ChosenText, choose_tasks, choose_text, with_tilde
from swarm.launch.from_adapter import adapter_digest, with_todays_digest
from swarm.launch.new_model.request import is_new_model

_NEW_RUN_OPTIONS = [key for key, option in OPTIONS.items() if option.group.title == NEW_RUN.title]
_DECIDING = ["model", "data", *(key for key in _NEW_RUN_OPTIONS if key != "new_data")]
_RECOGNIZED = "model data lora chat private share_text all_files learning_rate text_field prompt_field expected_upload"
"""The only options with which a command can match a file without stored inputs"""


@dataclass(frozen=True)
class RunOptions(PeerConfig):
    """The options of a command that decide which run it starts. All others have their defaults."""

    model: str = ""
    data: str = ""

    def mean(self, stored: RunOptions) -> bool:
        """Whether these options mean the run that was started with `stored`, whose encoding need not be repeated."""
        return self in (stored, dataclasses.replace(stored, encoding=None))

    def differences(self, other: RunOptions) -> list[str]:
        """The flags whose values differ."""
        return [f"--{key.replace('_', '-')}" for key, value in vars(self).items() if value != getattr(other, key)]


@dataclass(frozen=True)
class StoredInputs:
    options: RunOptions
    text_bytes: int
    file_digest: str
    """SHA-256 of the run file as it was written; empty for a copy of an edited file"""
    text_stamp: str = ""
    """Digest of the names, sizes and modification times of the text's files; empty if unknown"""


@dataclass(frozen=True)
class RunFile:
    path: Path
    inputs: StoredInputs | None

    def __str__(self) -> str:
        return with_tilde(str(self.path))

    @property
    def is_edited(self) -> bool:
        """Whether the user is known to have edited the file."""
        return self.inputs is not None and self.inputs.file_digest != _digest(self.path.read_bytes())

    def has_other_text(self, text: ChosenText) -> bool:
        """Whether the text has changed since this file was written. True if that is unknown."""
        if text.hub is not None:
            run = load_run(self.path)
            has_moved = current_commits(run, renew=True) != commits_of(run)
            if has_moved or not text.paths:
                return has_moved
        return self.inputs is None or self.inputs.text_stamp != _stamp(text, self.inputs.options)


def options_of(config: PeerConfig, text: ChosenText) -> RunOptions:
    assert config.model is not None, "only for commands with --model"
    folder = Path(config.model).expanduser()  # with its whole path, so that the file means the same from everywhere
    values = {key: getattr(config, key) for key in _DECIDING}
    values["set"] = sorted(config.set)
    tasks = choose_tasks(config).items()
    values["tasks"] = [f"{name}={_normalized(files.pattern) if files else 'none'}" for name, files in tasks]
    model = with_tilde(str(folder.absolute())) if folder.is_dir() else config.model
    if is_new_model(config.model):
        model = config.model
        values["from_scratch"] = True
    if digest := adapter_digest(folder):  # another adapter in the same folder starts another run
        model = f"{model} {digest}"
    if config.reward is not None:  # a changed reward file starts another run
        reward = RewardSource.read(config.reward)
        values["reward"] = f"{reward.name} {reward.digest}".strip()
    if config.eval_data is not None:
        values["eval_data"] = _normalized(os.path.abspath(os.path.expanduser(config.eval_data)))
    return dataclasses.replace(RunOptions(**values), model=_normalized(model), data=_normalized(text.pattern))


def list_run_files(home: Path, name: str) -> list[RunFile]:
    """The files for texts of this name, in the order in which they were written."""
    numbered = _numbered_files(home, name)
    return [RunFile(path, read_inputs(path)) for path in sorted(numbered, key=numbered.__getitem__)]


def given_epochs(home: Path, run: RunConfig) -> float | None:
    """The `--epochs` with which a run was started. Its config has only the resulting tokens."""
    for file in (RunFile(path, read_inputs(path)) for path in (home / RUN_FILES).glob("*.yaml")):
        with contextlib.suppress(ConfigError):
            if file.inputs is not None and not file.is_edited and run in runs_of_file(file.path, home):
                return file.inputs.options.epochs
    return None


def _numbered_files(home: Path, name: str) -> dict[Path, int]:
    numbered = {}
    for path in (home / RUN_FILES).glob(f"{name}*.yaml"):
        if (match := re.fullmatch(rf"{name}(?:-([0-9]+))?", path.stem)) and path.is_file():
            numbered[path] = int(match[1] or 1)
    return numbered


def add_run_file(
    home: Path,
    name: str,
    content: Callable[[Path], str],
    options: RunOptions,
    text: ChosenText,
    *,
    is_edited: bool = False,
) -> RunFile:
    """Write `content(path)` and its inputs under a name that sorts after all others. Raises HomeError."""
    folder = home / RUN_FILES
    folder.mkdir(exist_ok=True)
    first = 1 + max(_numbered_files(home, name).values(), default=0)
    paths = (folder / (f"{name}.yaml" if number == 1 else f"{name}-{number}.yaml") for number in itertools.count(first))
    path = next(path for path in paths if not path.exists())
    written = content(path).encode()
    inputs = StoredInputs(options, text.num_bytes, "" if is_edited else _digest(written), _stamp(text, options))
    document = vars(inputs) | {"options": {key: getattr(options, key) for key in _DECIDING}}
    # the inputs first: without their run file they are ignored, so a crash between the two writes does no harm
    atomic_write(inputs_path(path), json.dumps(document, indent=1).encode())
    atomic_write(path, written)
    return RunFile(path, inputs)


def file_for(files: list[RunFile], options: RunOptions, home: Path) -> RunFile | None:
    """The one of `files` that was written for these options. Raises ConfigError if a candidate cannot be read."""
    if stored := [file for file in files if file.inputs is not None and options.mean(file.inputs.options)]:
        return stored[-1]  # `--new-data` has replaced the earlier ones
    alike = [file for file in files if file.inputs is None and _describes(load_run(file.path), options)]
    started = {run.run_id: file for file in alike for run in runs_of_file(file.path, home)}
    newest = (started[store.run_id] for store in RunStore.all_in(home) if store.run_id in started)
    return next(newest, alike[-1] if alike else None)


def _describes(run: RunConfig, options: RunOptions) -> bool:
    """Whether a run config has the model, the text and the kind of training that the options ask for."""
    sources = run.named_sources()
    files = [_normalized(pattern) for source in sources.values() for pattern in source.files]
    return (
        _normalized(run.model.source or "") == options.model
        and files == [options.data]
        and (run.model.lora is not None) == options.lora
        and ("chats" in sources) == options.chat
        and (run.is_private or not options.private)
        and (run.share_text or not options.share_text)
        and all(source.all_files == options.all_files for source in sources.values())
        and options.learning_rate in (None, run.train.learning_rate)
        and all(getattr(options, key) == OPTIONS[key].default for key in _DECIDING if key not in _RECOGNIZED.split())
        and all(options.text_field in (None, source.text_field) for source in sources.values())
        and all(options.prompt_field in (None, source.prompt_field) for source in sources.values())
    )


def _normalized(name: str) -> str:
    """Normalize a path so that it does not depend on the working directory. A hub id is unchanged."""
    is_absolute = name.startswith(("/", "~")) or os.path.isabs(name)
    return with_tilde(os.path.normpath(os.path.expanduser(name))) if is_absolute else name


def read_inputs(run_file: Path) -> StoredInputs | None:
    """The stored inputs of a run file, or None if they are missing or damaged."""
    try:
        document = json.loads(inputs_path(run_file).read_bytes())
        inputs: StoredInputs = dataclass_from_dict(StoredInputs, document, origin="", at="")
    except OSError, ValueError, ConfigError:
        return None
    return dataclasses.replace(inputs, options=_as_of_today(inputs.options, run_file.parent.parent))


def _as_of_today(stored: RunOptions, home: Path) -> RunOptions:
    """The options that the same command would have now, after an update or a move of the home folder."""

    def moved(path: str) -> str:
        return _normalized(in_home(path, home))

    model = moved(with_todays_digest(stored.model))
    eval_data = stored.eval_data and moved(stored.eval_data)
    return dataclasses.replace(stored, model=model, data=moved(stored.data), eval_data=eval_data)


def inputs_path(run_file: Path) -> Path:
    return run_file.with_suffix(".inputs.json")


def _stamp(text: ChosenText, options: RunOptions) -> str:
    validation = choose_text(options.eval_data, all_files=text.all_files).paths if options.eval_data else ()
    stamps = [(str(path), *(file_status(path) or ())) for path in sorted([*text.paths, *validation])]
    return _digest(json.dumps(stamps).encode())


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()
