"""What the declaration of an option consists of, and the kinds of values that options take."""

import ast
import inspect
import itertools
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any, NamedTuple, cast

from swarm.units import parse_count, parse_number


class Group(NamedTuple):
    title: str
    """The heading in `--help`"""
    needs: str = ""
    """The option without which those of this group are refused"""


class Value(NamedTuple):
    """How a value is read and checked. The items of a list are checked one by one."""

    metavar: str
    read: Callable[[str], Any] = str
    must_be: str = ""
    is_valid: Callable[[Any], object] = lambda value: True
    """Tells whether a value is allowed. It may also raise ValueError with a reason"""
    why: str = ""
    do: str = ""


SWITCH = Value("")


@dataclass(frozen=True)
class Option:
    default: Any
    group: Group
    value: Value
    sets: str
    alias: str
    help: str = ""


def option[T](default: T, group: Group, value: Value = SWITCH, *, sets: str = "", alias: str = "") -> T:
    """Declare a dataclass field as an option. The field's docstring is its help.

    `sets` is the key of a new run's config that receives the value, and `alias` is a second flag."""
    metadata = {"option": Option(default, group, value, sets, alias)}
    if default == []:
        return cast(T, field(default_factory=list, hash=False, metadata=metadata))
    return field(default=default, metadata=metadata)


def declared_options(config: Any) -> dict[str, Option]:
    """The options of a dataclass by name. Python discards field docstrings, so they are read from the source."""
    module = ast.parse(inspect.getsource(sys.modules[config.__module__]))
    (definition,) = (node for node in module.body if isinstance(node, ast.ClassDef) and node.name == config.__name__)
    texts = {
        ast.unparse(node.target): " ".join(ast.literal_eval(following.value).split())
        for node, following in itertools.pairwise(definition.body)
        if isinstance(node, ast.AnnAssign) and isinstance(following, ast.Expr)
    }
    return {one.name: replace(one.metadata["option"], help=texts[one.name]) for one in fields(config)}


def choice(metavar: str, *names: str) -> Value:
    return Value(metavar, str, f"one of {', '.join(names)}", lambda name: name in names)


def count(least: int, most: int, read: Callable[[str], int] = parse_count) -> Value:
    return Value("N", read, f"{least} to {most:,}", lambda number: least <= number <= most)


def positive(metavar: str, most: int) -> Value:
    return Value(metavar, parse_number, f"over 0 and at most {most}", lambda number: 0 < number <= most)


def matching(metavar: str, pattern: str, must_be: str, do: str = "") -> Value:
    return Value(metavar, str, must_be, lambda text: re.fullmatch(pattern, text), do=do)
