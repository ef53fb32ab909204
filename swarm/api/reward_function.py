"""Gives a reward function from a Python program a file, since a peer runs rewards in a process of their own.

The file is source code, not a pickle: friends must be able to read it, and its digest must not depend on the machine.
"""

import ast
import dis
import hashlib
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from swarm.errors import ConfigError, HomeError, one_line
from swarm.host.files import atomic_write

REWARDS_FOLDER = "rewards"
_ADVICE = 'put the function into a file of its own, and pass reward="FILE.py:FUNCTION"'


def store_reward(function: Any, home: str) -> str:
    """The value of `--reward` for a function, or a list whose rewards are added. Raises ConfigError and HomeError.

    A function of a plain module stays in its file. One from a script or a notebook is copied into the home folder, with
    the imports, constants and functions that it uses, so that the rest of the script does not run again."""
    functions = list(function) if isinstance(function, (list, tuple)) and function else [function]
    if not all(isinstance(one, FunctionType) and one.__name__.isidentifier() for one in functions):
        raise ConfigError("reward must be a function that is defined with def, or a list of them", do=_ADVICE)
    function = functions[0]
    defined = dict[str, Any]()
    name = function.__name__
    module = sys.modules.get(function.__module__)
    file = str(getattr(module, "__file__", ""))
    is_plain_module = function.__module__ != "__main__" and "." not in function.__module__ and file.endswith(".py")
    if len(functions) == 1 and is_plain_module and getattr(module, name, None) is function:
        return f"{file}:{name}"
    statements = [line for one in functions for line in _statements(one.__name__, one, one, defined)]
    if len(functions) > 1:
        name = "reward_funcs"
        statements.append(f"{name} = [{', '.join(map(_name_of, functions))}]")
    code = "\n\n".join(["from __future__ import annotations", *statements]) + "\n"
    folder = Path(home).expanduser().absolute() / REWARDS_FOLDER / hashlib.sha256(code.encode()).hexdigest()[:12]
    try:
        folder.parent.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise HomeError(f"cannot write to {folder}", why=one_line(error), do="choose another home") from error
    atomic_write(folder / f"{name}.py", code.encode())
    return f"{folder / name}.py:{name}"


def _statements(name: str, value: Any, reward: FunctionType, defined: dict[str, Any]) -> Iterator[str]:
    """Statements that give `name` this value, after those that they depend on."""
    if name in defined:
        if defined[name] is not value and defined[name] != value:
            raise ConfigError(f"the reward uses the name {name} for two different values", do=_ADVICE)
        return
    defined[name] = value
    origin = getattr(value, "__module__", None)
    if isinstance(value, ModuleType):
        yield f"import {name}" if value.__name__ == name else f"import {value.__name__} as {name}"
    elif isinstance(value, FunctionType) and origin == reward.__module__ and value.__name__ == name:
        source = _source_of(value)
        for used, its_value in _used_values(value, source).items():
            yield from _statements(used, its_value, reward, defined)
        yield source
    elif origin and origin != reward.__module__ and getattr(sys.modules.get(origin), _name_of(value), None) is value:
        yield f"from {origin} import {_name_of(value)} as {name}"
    elif isinstance(value, re.Pattern):
        yield f"import re\n{name} = re.compile({value.pattern!r}, {int(value.flags)})"
    elif hasattr(value, "apply_chat_template") and (path := getattr(value, "name_or_path", "")):
        yield f"import transformers\n{name} = transformers.AutoTokenizer.from_pretrained({str(path)!r})"
        yield f"assert len({name}) == {len(value)}, 'tokens were added to {name}: save it, and load that copy'"
    else:
        yield f"{name} = {_literal(name, value)}"


def _name_of(value: Any) -> str:
    return str(getattr(value, "__name__", ""))


def _source_of(function: FunctionType) -> str:
    try:
        source = textwrap.dedent(inspect.getsource(function)).rstrip()
        ast.parse(source)
    except OSError, SyntaxError:
        raise ConfigError(f"cannot read the source code of {function.__name__}", do=_ADVICE) from None
    if source.startswith("@"):
        raise ConfigError(f"cannot copy {function.__name__}, which has a decorator", do=_ADVICE)
    return source


def _used_values(function: FunctionType, source: str) -> dict[str, Any]:
    """The global and enclosed variables that the function's body and default arguments read."""
    (definition,) = ast.parse(source).body
    assert isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef))
    defaults = [*definition.args.defaults, *filter(None, definition.args.kw_defaults)]
    names = {node.id for default in defaults for node in ast.walk(default) if isinstance(node, ast.Name)}
    names |= set(_global_names(function.__code__))
    values = {name: function.__globals__[name] for name in sorted(names) if name in function.__globals__}
    return values | dict(inspect.getclosurevars(function).nonlocals)


def _global_names(code: CodeType) -> Iterator[str]:
    yield from (one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL")
    for inner in code.co_consts:
        if isinstance(inner, CodeType):
            yield from _global_names(inner)


def _literal(name: str, value: Any) -> str:
    # the order of a set changes between processes, which would change the file's digest and start another run
    text = "{" + ", ".join(sorted(map(repr, value))) + "}" if isinstance(value, set) and value else repr(value)
    try:
        ast.literal_eval(text)
    except ValueError, SyntaxError:
        raise ConfigError(
            f"the reward function uses {name}, of type {type(value).__name__}",
            why="it runs in another process, which gets only its imports, functions and plain constants",
            do=_ADVICE,
        ) from None
    return text
