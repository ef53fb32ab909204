"""Reads the labeled rows of RAFT, from a folder with the published files of ought/raft, or from the hub.

    FOLDER/[data/]TASK/train.csv, task.json       the repository's own files: labels as text; task.json lists them all
    FOLDER/TASK/train/0000.parquet                the hub's revision refs/convert/parquet: labels as numbers, named
    FOLDER/TASK/train-00000-of-00001.parquet      in the file's own schema
    FOLDER/prompt_construction_settings.jsonl     instructions and order of fields, of oughtinc/raft-baselines
    (raft_benchmark.py)

The data set has a loading script, which `datasets` does not run. So the files of its branch `main` are downloaded
directly, or else its parquet revision is read.
"""

import contextlib
import csv
import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
from datasets import load_dataset
from huggingface_hub import hf_hub_download

from swarm.data.files.csv_rows import read_csv
from swarm.data.files.text_encoding import find_encoding
from swarm.data.sources.hub import PARQUET, converted_files
from swarm.errors import ConfigError, one_line
from swarm.evaluation.offline.card_note import CardNote
from swarm.evaluation.offline.raft_benchmark import FIELDS, LABEL, TASKS, UNLABELED, RaftRow, RaftTask, row_text
from swarm.host.hub.hub_answer import HubAnswer, find_hub_answer

HUB = "ought/raft"
MAIN_FILES = ("train.csv", "task.json")
SETTINGS = ("prompt_construction_settings.jsonl", "prompt_construction_settings.json")
Table = tuple[list[dict[str, Any]], list[str]]
"""(rows, with their label as text; all labels, or none if the source does not list them)"""


def read_tasks(source: str, *, names: Sequence[str] = (), say: Callable[[str], None]) -> list[RaftTask]:
    """The tasks in a folder, or on the hub if `source` is "ought/raft" or the file with the instructions.
    `names`: read only these.

    `say` gets a message if tasks or instructions are missing, so that scores cannot be compared with HELM's.
    Raises ConfigError if there is no such folder or task, or if its files do not have the form above; NetworkError if
    the hub cannot be asked.
    """
    unknown = [name for name in names if name not in TASKS]
    if unknown:
        raise ConfigError(f"RAFT has no task {unknown[0]!r}", why=f"it has {', '.join(TASKS)}", do="choose from these")
    folder = Path(source).expanduser()
    is_on_hub = source == HUB or folder.is_file()
    if not is_on_hub and not folder.is_dir():
        raise ConfigError(
            f"no folder {folder}",
            why="RAFT is read from a folder or from the hub",
            do=f"give a folder that holds TASK/train.csv or TASK/train/0000.parquet, or {HUB} for the hub",
        )
    fields, instructions = _settings(folder) if source != HUB else ({}, {})
    tasks = []
    for name in names or TASKS:
        table = _from_hub(name) if is_on_hub else _from_folder(folder, name)
        if table is not None:
            tasks.append(_task(name, table, fields.get(name, FIELDS[name]), instructions.get(name, "")))
    if not tasks:
        raise ConfigError(
            f"{folder} has no files of RAFT",
            why=f"there is no {(names or TASKS)[0]}/train.csv or .parquet in it",
            do="download the data set ought/raft (revision refs/convert/parquet) into it",
        )
    missing = [name for name in names or TASKS if name not in {task.name for task in tasks}]
    if missing:
        say(f"not in {folder}: {', '.join(missing)}")
    without = [task.name for task in tasks if not task.instructions]
    if without:
        where = "give that file to --raft" if is_on_hub else "put it into the folder"
        say(
            CardNote(
                f"prompts of {len(without)} tasks open with their labels only, which is not HELM's protocol: get "
                f"{SETTINGS[0]} of github.com/oughtinc/raft-baselines, and {where}"
            )
        )
    return tasks


def _task(name: str, table: Table, fields: Sequence[str], instructions: str) -> RaftTask:
    rows, labels = table
    found = []
    for number, values in enumerate(rows, start=1):
        missing = [field for field in (*fields, LABEL) if field not in values]
        if missing:
            raise ConfigError(
                f"RAFT's {name} has no column {missing[0]!r}",
                why=f"its columns are: {', '.join(map(str, values))}",
                do="use the files as they are published, or correct the order of fields in the settings file",
            )
        if not isinstance(values[LABEL], str) or values[LABEL] in ("", UNLABELED):
            raise ConfigError(
                f"row {number} of RAFT's {name} has no label",
                why="the test rows are published without labels",
                do="use the labelled rows: the split that is called train",
            )
        found.append(RaftRow(row_text(fields, values), values[LABEL]))
    if len(found) < 2:
        why = "some are examples, the others questions"
        raise ConfigError(f"RAFT's {name} has {len(found)} rows", why=why, do="use all 50")
    labels = labels or sorted({row.label for row in found})
    return RaftTask(name, tuple(found), tuple(labels), instructions)


def _from_folder(folder: Path, name: str) -> Table | None:
    for base in (folder / name, folder / "data" / name):
        patterns = ("train/*.parquet", "train*.parquet", "raft-train*.parquet")
        parquet = sorted(path for pattern in patterns for path in base.glob(pattern))
        if parquet:
            tables = [_parquet(path) for path in parquet]
            return [row for rows, _ in tables for row in rows], tables[0][1]
        if (base / "train.csv").is_file():
            return _csv(base / "train.csv"), _listed(base / "task.json")
    return None


def _csv(path: Path) -> list[dict[str, Any]]:
    try:
        found = list(read_csv(path, _pick_all, encoding=find_encoding(path)))
    except (OSError, UnicodeError, csv.Error) as error:
        raise ConfigError(f"cannot read {path}", why=str(error), do="download it again") from None
    rows = []
    for _, _, row in found:
        if isinstance(row, ConfigError):
            raise ConfigError(f"cannot read {path} as a table", why=row.summary, do="download it again")
        rows.append(row)
    return rows


def _pick_all(fields: Sequence[str], where: str) -> list[str]:
    if LABEL not in fields:  # the reader then tries other separators
        raise ConfigError(
            f"{where} has no column {LABEL!r}", why=f"it has: {', '.join(fields)}", do="download it again"
        )
    return list(fields)


def _listed(path: Path) -> list[str]:
    """The labels in task.json; none without the file."""
    if not path.is_file():
        return []
    try:
        labels = json.loads(path.read_text(encoding="utf-8-sig"))["label_columns"][LABEL]
        return [str(label) for label in labels if label != UNLABELED]
    except (OSError, ValueError, KeyError, TypeError) as error:
        raise ConfigError(f"cannot read the labels in {path}", why=repr(error), do="download it again") from None


def _parquet(path: Path) -> Table:
    try:
        with pyarrow.parquet.ParquetFile(path) as file:
            rows = file.read().to_pylist()
            schema = file.schema_arrow
    except (OSError, pyarrow.ArrowInvalid) as error:
        raise ConfigError(f"{path} is not parquet", why=one_line(error), do="download it again") from None
    try:  # `datasets` keeps the names of a ClassLabel here
        features = json.loads((schema.metadata or {})[b"huggingface"])["info"]["features"]
        names = list(features[LABEL]["names"])
    except KeyError, TypeError, ValueError:
        names = []
    return _named(rows, names, str(path))


def _from_hub(name: str) -> Table:
    with contextlib.suppress(OSError, ValueError):  # the conversion may have the task, or its error explains more
        table, labels = (hf_hub_download(HUB, f"data/{name}/{file}", repo_type="dataset") for file in MAIN_FILES)
        return _csv(Path(table)), _listed(Path(labels))
    try:
        dataset = load_dataset(HUB, data_files=converted_files(name, "train"), split="train", revision=PARQUET)
    except (OSError, ValueError, RuntimeError) as error:
        do = "check the internet connection, or give a folder with its files"
        answer = find_hub_answer(error) or HubAnswer(one_line(error), do, may_pass=False)
        raise answer.error(f"cannot load RAFT's {name} from the hub") from None
    return _named(dataset.to_list(), list(getattr(dataset.features.get(LABEL), "names", [])), f"{HUB}, {name}")


def _named(rows: list[dict[str, Any]], names: Sequence[str], where: str) -> Table:
    """Replace the numbers of labels by their names."""
    for row in rows:
        number = row.get(LABEL)
        if isinstance(number, int):
            if not 0 <= number < len(names):
                raise ConfigError(
                    f"{where}: a label has no name",
                    why=f"{number}, of {len(names)} names in its schema",
                    do="use the parquet files of the hub, which hold the names, or the csv files",
                )
            row[LABEL] = names[number]
    return rows, [label for label in names if label != UNLABELED]


def _settings(place: Path) -> tuple[Mapping[str, Sequence[str]], Mapping[str, str]]:
    """(task -> order of fields, task -> instructions); from the file or its folder; both empty without it."""
    path = next(filter(Path.is_file, [place, *(place / name for name in SETTINGS)]), None)
    if path is None:
        return {}, {}
    try:
        fields, instructions = (json.loads(line) for line in path.read_text(encoding="utf-8-sig").strip().split("\n"))
        ordered = {str(name): [str(field) for field in order] for name, order in fields.items()}
        return ordered, {str(name): str(text) for name, text in instructions.items()}
    except (OSError, ValueError, TypeError, AttributeError) as error:
        raise ConfigError(
            f"{path} cannot be read",
            why=f"{error}: it has two lines of JSON, fields and instructions, by task",
            do="download it again",
        ) from None
