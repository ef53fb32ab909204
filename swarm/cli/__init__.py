"""The commands of `swarm`, one module each, and their list for `swarm --help` and shell completion."""

import importlib
from types import ModuleType

COMMANDS = {
    "start": "fine-tune or pretrain a model on your data, or resume your run",
    "invite": "invite a friend to your run",
    "join": "train in a friend's run",
    "follow": "take part in every run of a friend's group",
    "group": "list or remove the members of your group",
    "status": "show how your run is doing",
    "stop": "stop your peer after it has handed over its work",
    "runs": "list your runs and their scores, or delete one",
    "peer": "start, join or resume a run, with all options and run files",
    "pause": "pause your peer and free its GPU and memory",
    "resume": "resume a paused peer",
    "finish": "the same as swarm stop",
    "limits": "change the hours, upload rate and threads of a running peer",
    "service": "start your peer automatically when you log in",
    "doctor": "describe this machine for a bug report, or benchmark it",
    "demo": "train a small model with three peers on this machine",
    "monitor": "watch a swarm's peers, speed and loss",
    "chat": "chat with an export, a checkpoint or a live swarm",
    "serve": "try the model in a browser, and serve it to OpenAI clients",
    "evaluate": "measure a model: held-out loss, tasks and benchmarks",
    "export": "write the model as a Hugging Face folder, as GGUF, or into Ollama",
    "plan": "estimate a run's memory, traffic and time before it starts",
    "run": "change your run: set, add-text, texts, without, stop, rollback",
    "remove": "remove a peer from your run",
    "identity": "back up or restore your peer's identity",
    "completion": "print a shell completion script",
}
MAIN_COMMANDS = ("start", "invite", "join", "serve", "export")
COMMAND_GROUPS = {
    "Your peer": ("status", "stop", "pause", "resume", "limits", "service", "peer", "finish"),
    "Runs": ("runs", "run", "plan", "monitor"),
    "Friends": ("group", "follow", "remove"),
    "Models": ("chat", "evaluate"),
    "Setup": ("demo", "doctor", "identity", "completion"),
}
RARE_COMMANDS = tuple(command for group in COMMAND_GROUPS.values() for command in group)
"""`swarm --help` describes the main commands, and only names these"""


def command_module(command: str) -> ModuleType:
    """The module with the command's `main` and `make_parser`."""
    return importlib.import_module("swarm.peer" if command == "peer" else f"swarm.cli.{command}")
