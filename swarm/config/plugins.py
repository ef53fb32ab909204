"""Finds the methods, inner optimizers and codecs that a run can name. All of them are entry points (docs/python.md).

A run holds only names. Each is looked up among the packages that the user has installed, so nothing from the network
chooses a module to import.
"""

import contextlib
import functools
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal
lazy from importlib import metadata

from swarm.config.reader import need, short_repr
from swarm.errors import ConfigError, PluginError, did_you_mean, one_line

Kind = Literal["method", "optimizer", "codec"]
KEYS: dict[Kind, str] = {"method": "averaging.mode", "optimizer": "train.optimizer", "codec": "averaging.codec"}
"""The key of a run config that names each kind"""


@functools.cache
def built_in(kind: Kind) -> dict[str, metadata.EntryPoint]:
    """Return swarm's own entry points by name. They are read from the package's folder, since the installed metadata
    is missing in a plain checkout, and out of date in an editable installation after an update."""
    own = metadata.Distribution.at(Path(__file__).parents[1])
    return {entry.name: entry for entry in own.entry_points.select(group=f"swarm.{kind}s")}


@functools.cache
def load(kind: Kind, name: str) -> Any:
    """Import the object that is registered under this name. Raises PluginError."""
    entry = find(kind, name)
    try:
        return entry.load()
    except Exception as error:  # importing another package may raise anything
        raise PluginError(
            f"the {kind} {name} cannot be imported from {entry.value}",
            why=one_line(error),
            do="install its package again, in a version that suits this version of swarm",
        ) from error


def check_choice(kind: Kind, name: str, options: dict[str, Any]) -> None:
    """Raise ConfigError unless a run may hold this name and these options. An option cannot be text, which a plug-in
    might take for a module or a path."""
    is_name = re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,39}", name) is not None
    need(is_name, f"{KEYS[kind]} must be a name of 1 to 40 letters, digits, - and _", f"got {short_repr(name)}")
    for key, value in options.items():
        values = value if isinstance(value, list | tuple) else [value]
        is_plain = isinstance(key, str) and all(isinstance(one, int | float | None) for one in values)
        what = f"the {kind}'s options must be numbers, lists of numbers, true, false or null"
        need(is_plain and key.isidentifier(), what, f"got {short_repr({key: value})}")


@contextlib.contextmanager
def blamed(kind: Kind, name: str) -> Iterator[None]:
    """Turn any error that a plug-in's code raises within the block into a PluginError that names it."""
    try:
        yield
    except ConfigError:
        raise
    except Exception as error:
        do = f"check {kind}_options, and the version of its package"
        raise PluginError(f"the {kind} {name} does not work with this run", why=one_line(error), do=do) from error


def find(kind: Kind, name: str) -> metadata.EntryPoint:
    """Look up a name without importing anything. Raises PluginError unless exactly one package registers it."""
    if name in built_in(kind):  # stored runs depend on what these names mean, so no package replaces them
        return built_in(kind)[name]
    if kind == "optimizer" and (own := built_in(kind).get(name.lower())) and own.module == "torch.optim":
        return own  # as torch spells it
    others = _of_other_packages(kind)
    found = {entry.value: entry for entry in others if entry.name == name}
    if len(found) > 1:
        why = f"as {' and '.join(sorted(found))}"
        raise PluginError(f"several packages register the {kind} {name}", why=why, do="uninstall all but one")
    if not found:
        names = list(dict.fromkeys([*built_in(kind), *(entry.name for entry in others)]))
        install = "install the package that provides it into swarm's environment; the run's owner knows which one"
        raise PluginError(
            f"the {kind} {name} is not installed",
            why=f"the run names it in {KEYS[kind]}, and this installation has only {', '.join(names)}",
            do=f"{did_you_mean(name.lower(), names)} {install}".strip(),
        )
    return found.popitem()[1]


@functools.cache
def _of_other_packages(kind: Kind) -> list[metadata.EntryPoint]:
    entries = metadata.entry_points(group=f"swarm.{kind}s")
    return [entry for entry in entries if entry.dist is None or entry.dist.name != "swarm-train"]
