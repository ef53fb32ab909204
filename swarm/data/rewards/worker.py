"""The process that computes rewards.

It reads one JSON request per line and writes one JSON reply per line. The first request names the function; each later
one has the keyword arguments of a call. It runs as a script and imports no large library, so it starts quickly.
"""

import asyncio
import faulthandler
import importlib.util
import inspect
import json
import math
import os
import signal
import sys
import traceback
import types
from collections.abc import Callable
from pathlib import Path
from typing import Any

Function = Callable[..., Any]


def _load_builtin(name: str) -> Function:
    from swarm.data.rewards.answers import BUILTIN_FUNCTIONS

    def score(completions: list[str], answers: list[str]) -> list[float]:
        return [max(BUILTIN_FUNCTIONS[name](text, answer) for answer in answers) for text in completions]

    return score


def _load_file(name: str, path: str, source: str) -> list[Function]:
    """`name` is a function, or a list of functions like TRL's `reward_funcs`."""
    sys.path.insert(0, os.path.dirname(path))
    stem = Path(path).stem
    # processes that the function spawns import its module by name
    spec = None if stem in sys.modules or "." in stem else importlib.util.find_spec(stem)
    module = types.ModuleType(stem if spec is not None and spec.origin == path else "reward_file")
    module.__file__, sys.modules[module.__name__] = path, module
    # these are the bytes whose digest was checked; the file may have changed since
    exec(compile(source.encode("latin-1"), path, "exec", dont_inherit=True), vars(module))
    found: Any = getattr(module, name, None)
    functions = list(found) if isinstance(found, (list, tuple)) else [found]
    if not functions or not all(map(callable, functions)):
        raise NameError(f"the file defines no function {name}")
    return functions


def _score(functions: list[Function], arguments: dict[str, Any], loop: asyncio.AbstractEventLoop) -> list[float | None]:
    """The sum of the functions that apply to each completion."""
    if "trainer_state" in arguments:
        state = types.SimpleNamespace(**arguments["trainer_state"])
        arguments = {**arguments, "trainer_state": state, "log_extra": _ignore, "log_metric": _ignore}
    rewards = zip(*(_call(function, arguments, loop) for function in functions), strict=True)
    applying = ([value for value in values if not math.isnan(value)] for values in rewards)
    return [sum(values) if values else None for values in applying]


def _ignore(*args: object, **kwargs: object) -> None:
    """Stands in for the logging functions that TRL passes."""


def _call(function: Function, arguments: dict[str, Any], loop: asyncio.AbstractEventLoop) -> list[float]:
    """NaN where the function does not apply."""
    count = len(arguments["completions"])
    parameters = inspect.signature(function).parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        arguments = {name: value for name, value in arguments.items() if name in parameters}
    result = function(**arguments)
    result = loop.run_until_complete(result) if inspect.isawaitable(result) else result
    result = result.tolist() if hasattr(result, "tolist") else result
    result = list(result) if isinstance(result, (map, types.GeneratorType)) else result
    if not isinstance(result, (list, tuple)) or len(result) != count:
        raise ValueError(f"it must return a list of {count} numbers, one per completion, and returned {result!r:.80}")
    for value in result:
        if value is not None and (not hasattr(value, "__float__") or math.isinf(value)):
            raise ValueError(f"a reward must be a finite number or None, and it returned {value!r:.80}")
    return [math.nan if value is None else float(value) for value in result]


def _describe(error: BaseException, path: str | None) -> str:
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
    return f"{type(error).__name__}: {error}"[:500] + (f" (line {lines[-1]})" if lines else "")


def main() -> None:
    # A signal to the whole job must not fail the peer's last step. Unlike SIG_IGN, a handler is not inherited.
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    requests = os.fdopen(os.dup(0))
    replies = os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # what the function prints must not become a reply
    functions: list[Function] = []
    path, loop = None, asyncio.new_event_loop()  # one loop, since semaphores and clients are bound to their first
    asyncio.set_event_loop(loop)
    for line in requests:
        request = json.loads(line)
        # ends a function that hangs even if the peer was killed meanwhile
        faulthandler.dump_traceback_later(2 * request["timeout_s"], exit=True)
        try:
            if not functions:
                name = request["name"]
                path = request["path"]
                if path is None:
                    functions = [_load_builtin(name)]
                else:
                    functions = _load_file(name, path, request["source"])
                reply: dict[str, Any] = {"rewards": []}
            else:
                reply = {"rewards": _score(functions, request["arguments"], loop)}
        except BaseException as error:
            reply = {"error": _describe(error, path)}
        faulthandler.cancel_dump_traceback_later()
        sys.stdout.flush()
        print(json.dumps(reply), file=replies, flush=True)
    os._exit(0)  # without waiting for threads that the function has started


if __name__ == "__main__":
    main()
