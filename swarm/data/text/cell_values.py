"""The value of a cell as text or as a structure, whether a file stores it typed (JSON, parquet) or as text (CSV)."""

import ast
import contextlib
import json
import math
import re
import warnings
from collections.abc import Callable, Iterable
from typing import Any

from swarm.errors import ConfigError

MAX_ROW_DEPTH = 64
MAX_LITERAL_CHARS = 2**20
"""Limit on a Python literal in a cell, whose syntax tree takes a hundred times as much memory."""
Note = Callable[[str], None]
"""Receives a remark on a part of a row that is not learned. Equal remarks are counted and reported once."""
_FALSE = frozenset({"false", "0", "0.0", "-1", "no", "bad", "wrong", "incorrect", "rejected", "undesirable"})
_TRUE = frozenset({"true", "1", "1.0", "yes", "good", "right", "correct", "chosen", "desirable"})


class Finding(str):
    """A remark that a preview shows, and that is no reason for a warning."""


def ignore_note(remark: str) -> None:
    """A `Note` for callers that report nothing."""


def normalize_key(name: object) -> str:
    """Normalize a column's name. "System Prompt" -> "system_prompt"."""
    return str(name).strip().lower().replace(" ", "_").replace("-", "_")


def cell_text(value: object) -> str:
    """A cell's value as text. Numbers and structures are written as in JSON. Null and NaN are empty. Raises ConfigError
    for binary data."""
    if isinstance(value, str):
        return value
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, bytes):
        raise ConfigError("a part of the chat is not text", why="it is binary", do="leave the row out")
    if isinstance(value, (bool, list, dict)):
        return json.dumps(value, ensure_ascii=False, default=str)
    return str(value)


def parse_cell(value: Any) -> Any:
    """The list or dictionary that a text spells as JSON or, as pandas writes it, as Python. Other values unchanged."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        parsed = json.loads(value)
    except ValueError, RecursionError:
        parsed = _parse_literal(value)
    return value if is_too_deep(parsed) else parsed


def _parse_literal(text: str) -> Any:
    if len(text) <= MAX_LITERAL_CHARS:
        with contextlib.suppress(ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # about backslashes
                parsed = ast.literal_eval(re.sub(r"\}\r?\n +\{", "}, {", text.strip()))  # NumPy omits the commas
            return json.loads(json.dumps(parsed))  # refuses sets and bytes
    return text


def is_too_deep(value: object) -> bool:
    level = [value]
    for _ in range(MAX_ROW_DEPTH + 1):
        containers = [item for item in level if isinstance(item, (list, dict))]
        if not containers:
            return False
        level = [child for item in containers for child in (item.values() if isinstance(item, dict) else item)]
    return True


def parse_verdict(value: object) -> bool | None:
    """Whether a label marks an answer as good; None if it says neither. Of a list of labels, all must be good."""
    value = parse_cell(value)
    if isinstance(value, list):
        verdicts = {parse_verdict(item) for item in value}
        return False if False in verdicts else (True if verdicts == {True} else None)
    word = str(value).strip().lower()
    return False if word in _FALSE else (True if word in _TRUE else None)


def is_verdict_column(labels: Iterable[object]) -> bool:
    """Whether labels judge the answers, as in KTO. A third value shows that they are classes, such as topics. "yes" and
    "no" answer the question, and a column of zeros alone is a class as well."""
    words = set()
    for label in labels:
        if word := str("" if label is None or label != label else label).strip().lower():
            if parse_verdict(label) is None or word in ("yes", "no"):
                return False
            words.add(word)
    return words != {"0"}


def without_nulls(value: Any) -> Any:
    """Remove the null values that Arrow adds when it gives each dictionary of a column the keys of all others."""
    if isinstance(value, dict):
        return {key: without_nulls(item) for key, item in value.items() if item is not None}
    return [without_nulls(item) for item in value] if isinstance(value, list) else value
