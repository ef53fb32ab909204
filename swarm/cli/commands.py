"""The list of commands, for `swarm --help` and for shell completion."""

from __future__ import annotations

import importlib
from types import ModuleType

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
    "remove": "remove a peer from your run",
    "identity": "save who you are to a file, and bring it back",
    "completion": "let the shell complete these commands and their options",
}


def command_module(command: str) -> ModuleType:
    """The module with the command's `main` and `make_parser`."""
    return importlib.import_module("swarm.peer" if command == "peer" else f"swarm.cli.{command}")
