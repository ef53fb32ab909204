"""Rows from a Python program as a JSON Lines file, which a peer reads like any other file."""

import datetime
import decimal
import hashlib
import json
import math
import os
import tempfile
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from swarm.data.files.named_splits import VALIDATION_NAMES
from swarm.errors import ConfigError, HomeError, one_line
from swarm.host.files import replace_path

PathLike = str | os.PathLike[str]
Rows = Iterable[Mapping[str, Any]] | Iterable[str]
ROWS_FOLDER = "rows"
_EXPECTED = 'pass a path, a datasets.Dataset, or a list such as [{"prompt": "...", "completion": "..."}]'


def store_splits(data: Rows | Mapping[str, Rows], home: str) -> tuple[Path, Path | None]:
    """The files of the training rows and of the validation rows. `data`: rows, or a `DatasetDict`, whose other splits
    are not read. Raises as `store_rows`."""
    if not isinstance(data, Mapping) or "train" not in data:
        return store_rows(cast(Rows, data), home), None
    validation = next((data[name] for name in VALIDATION_NAMES if name in data), None)
    return store_rows(data["train"], home), None if validation is None else store_rows(validation, home)


def store_rows(rows: Rows, home: str) -> Path:
    """Write the rows into the home folder. The file is named by its content, so the same rows resume the same run.

    Raises ConfigError for rows that cannot be stored, and HomeError."""
    folder = Path(home).expanduser().absolute() / ROWS_FOLDER
    digest = hashlib.sha256()
    try:
        folder.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=folder) as scratch:
            partial = Path(scratch, "rows")
            with partial.open("wb") as file:
                for line in _json_lines(rows):
                    digest.update(line)
                    file.write(line)
            if not partial.stat().st_size:
                raise ConfigError("data has no rows", do=_EXPECTED)
            path = folder / f"rows-{digest.hexdigest()[:12]}.jsonl"
            if not path.exists():  # a new modification time would invalidate the cache of its tokens
                replace_path(partial, path)
    except OSError as error:
        raise HomeError(f"cannot write the rows to {folder}", why=one_line(error), do="choose another home") from error
    return path


def _json_lines(rows: Any) -> Iterator[bytes]:
    if isinstance(rows, Mapping):
        raise ConfigError(
            "data is a dictionary",
            why=f"its keys are {', '.join(map(str, list(rows)[:5]))}",
            do=f'a DatasetDict needs a split "train", or pass one split of it; otherwise {_EXPECTED}',
        )
    if isinstance(rows, bytes) or not isinstance(rows, Iterable):
        raise ConfigError(f"data is of type {type(rows).__name__}", do=_EXPECTED)
    if hasattr(rows, "iterrows") and hasattr(rows, "to_dict"):  # iterating a DataFrame gives its column names
        rows = rows.to_dict("records")
    for number, row in enumerate(rows):
        if not isinstance(row, (str, Mapping)):
            raise ConfigError(f"data[{number}] is of type {type(row).__name__}", do=_EXPECTED)
        try:
            yield json.dumps(_json_value({"text": row} if isinstance(row, str) else row)).encode() + b"\n"
        except (TypeError, RecursionError) as error:
            do = "remove that column, or convert it to text"
            raise ConfigError(f"data[{number}] cannot be stored as JSON", why=one_line(error), do=do) from None


def _json_value(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {str(key): _json_value(item) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return [_json_value(item) for item in value]
    if isinstance(value, float) and not math.isfinite(value):  # pandas marks an empty cell with NaN
        return None
    if isinstance(value, (datetime.date, datetime.time, decimal.Decimal)):
        return str(value)
    return _json_value(value.tolist()) if hasattr(value, "tolist") else value
