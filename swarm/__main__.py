"""The command `swarm`, also `python -m swarm`: starts the module that the first word names."""

from __future__ import annotations

import importlib
import sys
from types import ModuleType
from typing import NoReturn

from swarm.errors import did_you_mean
from swarm.program import start
from swarm.version import VERSION

COMMANDS = {
    "peer": "start a run, join one, or go on with yours",
    "status": "what your peer is doing",
    "pause": "let it give back GPU and memory for a while",
    "resume": "let it go on",
    "finish": "let it hand over its work and end",
    "limits": "change its hours, upload and threads while it runs",
    "service": "let the system start it whenever you log in",
    "doctor": "what this machine offers, for a bug report",
    "demo": "see it work: three peers on this machine train a small model",
    "monitor": "watch a swarm: who is in it, how fast it trains, its loss",
    "chat": "talk to an export, a checkpoint, or a live swarm",
    "evaluate": "how good a model is: held-out loss, tasks, benchmarks",
    "export": "write a swarm's model as a Hugging Face folder",
    "plan": "what a run needs and how it would go, before it starts",
    "invite": "the line with which a friend joins a run for invited people",
    "run": "change your run for all: learning rate, length, stop, rollback",
    "remove": "put somebody out of your run",
    "identity": "save who you are to a file, and bring it back",
    "completion": "let the shell complete these commands and their options",
}
IN_CLI_PACKAGE = {"run"}
USAGE = "\n".join([
    "usage: swarm COMMAND ...", "Peers on home links train a language model together.",
    *(f"  {command:<10}  {text}" for command, text in COMMANDS.items()), "",
    "swarm COMMAND --help shows its options, swarm --version the version.",
])  # fmt: skip


def command_module(command: str) -> ModuleType:
    return importlib.import_module(f"swarm.cli.{command}" if command in IN_CLI_PACKAGE else f"swarm.{command}")


def main() -> NoReturn:
    command, *arguments = sys.argv[1:] or ["--help"]
    if command in ("-h", "--help", "--version"):
        print(f"swarm {VERSION}" if command == "--version" else USAGE)
        sys.exit(0)
    if command not in COMMANDS:
        hint = did_you_mean(command, COMMANDS) or "swarm --help shows them all"
        print(f"swarm: there is no command {command!r}; {hint}", file=sys.stderr)
        sys.exit(2)
    module = command_module(command)
    if command == "peer":  # it has its own way with signals, and with what libraries print
        sys.exit(module.main(arguments))
    start(module.main, arguments)


if __name__ == "__main__":
    main()
