"""Data read from YAML or JSON as frozen dataclasses, with errors that name the key.

Typos must not pass silently: an unknown key, a word in place of a number, or `yes` in place of 1 is a ConfigError that
names the place (`train.betas`) and lists the known keys. Standard library and yaml only, as in `swarm/config/run.py`.
"""

import contextlib
import dataclasses
import functools
import math
import re
import types
import typing
from pathlib import Path
from typing import Any

import yaml

from swarm.errors import ConfigError, did_you_mean
from swarm.units import parse_count

MAX_YAML_BYTES = 2**18
MAX_YAML_DEPTH = 50
MAX_YAML_VALUES = 50_000
"""The most values in a document, with every alias written out. A few lines of nested aliases can stand for billions"""


class BoundedYaml(yaml.SafeLoader):
    """Allows each key once, and refuses documents that are too deep or too large before their values are built."""

    _depth = 0

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        self._depth += 1
        if self._depth > MAX_YAML_DEPTH:
            raise _too_deep()
        node = super().compose_node(parent, index)
        self._depth -= 1
        return node

    def construct_document(self, node: yaml.Node) -> Any:
        _check_size(node)
        _check_keys(node)
        return super().construct_document(node)


class Yaml(BoundedYaml):
    """Reads 3e-4, 1.5e6 and 1e9 as numbers, which YAML 1.1 takes for text."""

    def number(self, node: yaml.ScalarNode) -> float:
        value = float(node.value)
        return int(value) if value.is_integer() else value


Yaml.add_implicit_resolver(
    "!exponent", re.compile(r"[-+]?([0-9]+(\.[0-9]*)?|\.[0-9]+)[eE][-+]?[0-9]+$"), list("-+.0123456789")
)
Yaml.add_constructor("!exponent", Yaml.number)


def load_yaml(
    path: Path,
    *,
    kind: str = "run config",
    loader: type[BoundedYaml] = Yaml,
    do: str = "see peers/runs/demo.yaml for an example",
) -> Any:
    """The document in a file, as UTF-8 or as UTF-16 with a byte-order mark. Raises ConfigError, which names the `kind`
    of file and says what to `do` if it is not YAML."""
    try:
        with path.open("rb") as file:
            content = file.read(MAX_YAML_BYTES + 1)
        if len(content) > MAX_YAML_BYTES:
            raise ConfigError(f"a {kind} can have at most {MAX_YAML_BYTES:,} bytes", do="check the path")
        return yaml.load(content, Loader=loader)
    except OSError as error:
        why = str(error.strerror or error)
        raise ConfigError(f"cannot read the {kind} {path}", why=why, do="check the path") from None
    except ConfigError as error:
        raise ConfigError(f"{path}: {error.what}", why=error.why, do=error.do) from None
    except (yaml.YAMLError, ValueError, TypeError, LookupError, AttributeError, OverflowError) as error:
        # PyYAML passes on what its constructors raise, as for an impossible date or `!!bool maybe`
        raise ConfigError(f"{path} is not YAML", why=str(error)[:500], do=do) from None


def _check_size(top: yaml.Node) -> None:
    """Walks the document as if its aliases were written out, up to the limits."""
    waiting, count = [(top, 1)], 1
    while waiting:
        node, depth = waiting.pop()
        if depth > MAX_YAML_DEPTH:
            raise _too_deep()
        if isinstance(node, yaml.ScalarNode):
            count += len(node.value) // 100
        else:
            children = node.value if isinstance(node, yaml.SequenceNode) else [n for pair in node.value for n in pair]
            count += len(children)
            waiting += [(child, depth + 1) for child in children]
        if count > MAX_YAML_VALUES:
            raise ConfigError(
                f"it has more than {MAX_YAML_VALUES:,} values",
                why="each alias (*name) counts as what it stands for",
                do="remove aliases that contain other aliases",
            )


def _too_deep() -> yaml.YAMLError:
    return yaml.YAMLError(f"it is nested more than {MAX_YAML_DEPTH} levels deep: check its brackets and aliases")


def _check_keys(top: yaml.Node) -> None:
    """Raises ConfigError for a duplicate key in one mapping. YAML would silently drop the first."""
    waiting = [("", top)]
    while waiting:
        at, node = waiting.pop()
        if isinstance(node, yaml.SequenceNode):
            waiting += [(f"{at}[{number}]", item) for number, item in enumerate(node.value)]
        elif isinstance(node, yaml.MappingNode):
            lines: dict[str, int] = {}
            for key, value in node.value:
                if not isinstance(key, yaml.ScalarNode):  # the constructor refuses it
                    continue
                name = f"{at}.{key.value}".lstrip(".")
                line = key.start_mark.line + 1
                if name in lines:
                    why = f"in lines {lines[name]} and {line}"
                    raise ConfigError(f"the key {name!r} appears twice", why=why, do="join them, or rename one")
                lines[name] = line
                waiting.append((name, value))


def dataclass_from_dict(cls: Any, document: Any, *, origin: str, at: str) -> Any:
    """A `cls` with the values of `document`. `origin` names the file in errors, `at` the key that holds the document.

    Raises ConfigError for unknown and missing keys and for wrong types."""
    where = at.rstrip(".") or "top level"
    if not isinstance(document, dict):
        raise ConfigError(f"{origin}: {where} must be keys and values", why=f"got {type(document).__name__}")
    fields = {f.name: f for f in dataclasses.fields(cls)}
    unknown = [key for key in document if key not in fields]
    if unknown:
        raise ConfigError(
            f"{origin}: unknown key {', '.join(repr(f'{at}{key}') for key in unknown)}",
            why="typos must not pass silently",
            do=" ".join(filter(None, [did_you_mean(f"{unknown[0]}", fields), f"known here: {', '.join(fields)}"])),
        )
    missing = [
        name
        for name, f in fields.items()
        if name not in document and f.default is dataclasses.MISSING and f.default_factory is dataclasses.MISSING
    ]
    if missing:
        raise ConfigError(f"{origin}: missing key {', '.join(repr(f'{at}{key}') for key in missing)}")
    hints = _field_types(cls)
    values = {key: convert(hints[key], value, origin=origin, at=f"{at}{key}") for key, value in document.items()}
    try:
        return cls(**values)
    except ConfigError as error:
        raise ConfigError(f"{origin}: {error.what}", why=error.why, do=error.do) from None


@functools.cache
def _field_types(cls: Any) -> dict[str, Any]:
    """Cached, because each call compiles the annotations."""
    return typing.get_type_hints(cls)


def convert(hint: Any, value: Any, *, origin: str, at: str) -> Any:
    """Convert `value` to the type `hint`. A list is accepted as a tuple, an integer as a float, and 5.0 or "50M" as an
    integer.

    Raises ConfigError."""
    if dataclasses.is_dataclass(hint):
        return dataclass_from_dict(hint, value, origin=origin, at=f"{at}.")
    kind = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if kind in (types.UnionType, typing.Union):
        if value is None:
            return None
        return convert(next(a for a in arguments if a is not type(None)), value, origin=origin, at=at)
    if kind is list and isinstance(value, (list, tuple)):
        numbered = dataclasses.is_dataclass(arguments[0])
        return [
            convert(arguments[0], item, origin=origin, at=f"{at}[{number}]" if numbered else at)
            for number, item in enumerate(value)
        ]
    if kind is tuple and isinstance(value, (list, tuple)) and len(value) == len(arguments):
        return tuple(convert(a, item, origin=origin, at=at) for a, item in zip(arguments, value, strict=True))
    if kind is dict and isinstance(value, dict):
        if arguments[1] is Any:
            return value
        if not all(isinstance(key, str) for key in value):
            raise ConfigError(f"{origin}: every key in {at} must be text")
        return {key: convert(arguments[1], item, origin=origin, at=f"{at}.{key}") for key, item in value.items()}
    if hint is float and isinstance(value, (int, float)) and not isinstance(value, bool):
        with contextlib.suppress(OverflowError):  # a whole number beyond all floats
            if math.isfinite(value):
                return float(value)
    elif hint is int and isinstance(value, int) and not isinstance(value, bool):
        return value
    elif hint is int and isinstance(value, float) and value.is_integer():
        return int(value)
    elif hint is int and isinstance(value, str) and value[-1:].isalpha():
        with contextlib.suppress(ValueError):
            return parse_count(value)
    elif hint in (str, bool) and isinstance(value, hint):
        return value
    wanted = getattr(hint, "__name__", str(hint))
    raise ConfigError(f"{origin}: {at} must be {wanted}", why=f"got {short_repr(value)}")


def default_of(field: dataclasses.Field[Any]) -> Any:
    return field.default if field.default_factory is dataclasses.MISSING else field.default_factory()


def need(ok: bool, what: str, why: str = "") -> None:
    """Raise ConfigError unless `ok`."""
    if not ok:
        raise ConfigError(what, why=why)


def short_repr(value: Any) -> str:
    """Describe `value` for an error message, in at most 200 characters."""
    try:
        return repr(value)[:200]
    except ValueError, RecursionError:  # Python writes no integer of more than 4300 digits
        return "a value too long to show"


def has_text_keys(value: Any) -> bool:
    """Whether all keys in `value` are text. JSON would turn the key 1 into "1": two documents with one hash."""
    if isinstance(value, dict):
        return all(isinstance(key, str) and has_text_keys(item) for key, item in value.items())
    return not isinstance(value, (list, tuple)) or all(map(has_text_keys, value))
