"""The process that computes rewards, and the built-in reward functions.

It reads one JSON request per line and writes one JSON reply per line. The first request names the function; each later
one has the keyword arguments of a call. It runs as a script and needs only the standard library, so it starts quickly.
"""

from __future__ import annotations

import asyncio
import faulthandler
import inspect
import json
import math
import os
import re
import sys
import traceback
import types
from collections.abc import Callable
from decimal import Decimal
from typing import Any

_NUMBER = re.compile(r"(?:(?<![\w)])-)?(?:\d{1,3}(?:,\d{3})+(?!\d)|\d+)(?:\.\d+)?")


def exact_reward(completion: str, answer: str) -> float:
    """1 if the texts are equal, ignoring case, spacing, enclosing quotes and a final period."""
    def normalised(text: str) -> str:
        return " ".join(text.casefold().split()).removesuffix(".").strip("\"'").removesuffix(".")

    return float(normalised(completion) == normalised(answer))


def number_reward(completion: str, answer: str) -> float:
    """1 if the last number in the completion equals the last number in the answer."""
    found, wanted = ([Decimal(n.replace(",", "")) for n in _NUMBER.findall(text)] for text in (completion, answer))
    if not wanted:
        raise ValueError(f"the answer {answer[:60]!r} contains no number")
    return float(found[-1:] == wanted[-1:])


def regex_reward(completion: str, answer: str) -> float:
    """1 if the whole completion matches the answer, which is a regular expression."""
    try:
        return float(re.fullmatch(answer, completion.strip(), re.DOTALL) is not None)
    except re.error as error:
        raise ValueError(f"the answer {answer[:60]!r} is not a regular expression: {error}") from None


def json_reward(completion: str, answer: str) -> float:
    """The share of fields, of either object, that are equal in both. Other JSON values must be equal as a whole."""
    try:
        wanted = json.loads(answer)
    except ValueError:
        raise ValueError(f"the answer {answer[:60]!r} is not JSON") from None
    try:
        found = json.loads(re.sub(r"\A```(?:json)?|```\Z", "", completion.strip()))
    except (ValueError, RecursionError):
        return 0.0
    if not (wanted and isinstance(wanted, dict) and isinstance(found, dict)):
        return float(found == wanted)
    return sum(key in found and found[key] == value for key, value in wanted.items()) / len(wanted | found)


BUILTIN_FUNCTIONS = {"exact": exact_reward, "number": number_reward, "regex": regex_reward, "json": json_reward}


def _load(name: str, path: str | None, source: str) -> Callable[..., Any]:
    if path is None:
        return lambda completions, answers: list(map(BUILTIN_FUNCTIONS[name], completions, answers))
    module = sys.modules["reward_file"] = types.ModuleType("reward_file")
    module.__file__, sys.path[0] = path, os.path.dirname(path)
    # these are the bytes whose digest was checked; the file may have changed since
    exec(compile(source.encode("latin-1"), path, "exec", dont_inherit=True), vars(module))
    function: Callable[..., Any] | None = getattr(module, name, None)
    if not callable(function):
        raise NameError(f"the file defines no function {name}")
    return function


def _call(function: Callable[..., Any], arguments: dict[str, Any]) -> list[float | None]:
    count, parameters = len(arguments["completions"]), inspect.signature(function).parameters
    if not any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters.values()):
        arguments = {name: value for name, value in arguments.items() if name in parameters}
    result = function(**arguments)
    result = asyncio.run(result) if inspect.iscoroutine(result) else result
    result = result.tolist() if hasattr(result, "tolist") else result
    if not isinstance(result, (list, tuple)) or len(result) != count:
        raise ValueError(f"it must return a list of {count} numbers, one per completion, and returned {result!r:.80}")
    for value in result:
        if value is not None and not (hasattr(value, "__float__") and math.isfinite(value)):
            raise ValueError(f"a reward must be a finite number or None, and it returned {value!r:.80}")
    return [None if value is None else float(value) for value in result]


def _describe(error: BaseException, path: str | None) -> str:
    lines = [frame.lineno for frame in traceback.extract_tb(error.__traceback__) if frame.filename == path]
    return f"{type(error).__name__}: {error}"[:500] + (f" (line {lines[-1]})" if lines else "")


def main() -> None:
    requests, replies = os.fdopen(os.dup(0)), os.fdopen(os.dup(1), "w")
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(2, 1)  # what the function prints must not become a reply
    function, path = None, None
    for line in requests:
        request = json.loads(line)
        # ends a function that hangs even if the peer was killed meanwhile
        faulthandler.dump_traceback_later(2 * request["timeout_s"], exit=True)
        try:
            if function is None:
                path = request["path"]
                function = _load(request["name"], path, request["source"])
                reply: dict[str, Any] = {"rewards": []}
            else:
                reply = {"rewards": _call(function, request["arguments"])}
        except BaseException as error:
            reply = {"error": _describe(error, path)}
        faulthandler.cancel_dump_traceback_later()
        sys.stdout.flush()
        print(json.dumps(reply), file=replies, flush=True)
    os._exit(0)  # without waiting for threads that the function has started


if __name__ == "__main__":
    main()
