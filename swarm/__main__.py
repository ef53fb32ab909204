"""The command `swarm`, also `python -m swarm`: starts the module that the first word names."""

import sys
from typing import NoReturn

from swarm.cli import COMMAND_GROUPS, COMMANDS, MAIN_COMMANDS, command_module
from swarm.version import VERSION
lazy from swarm.errors import did_you_mean
lazy from swarm.host.own_process import take_arguments
lazy from swarm.host.program import runnable, start

USAGE = "\n".join([
    "usage: swarm COMMAND ...", "Train a language model together over home internet connections.",
    *(f"  {command:<10}  {COMMANDS[command]}" for command in MAIN_COMMANDS), "", "More commands:",
    *(f"  {title:<10}  {', '.join(commands)}" for title, commands in COMMAND_GROUPS.items()), "",
    "swarm COMMAND --help shows its options, swarm --version the version.",
])  # fmt: skip
_SYNONYMS = {"train": "start", "finetune": "start", "list": "runs", "ls": "runs", "rm": "runs", "clean": "runs"}


def main() -> NoReturn:
    command = sys.argv[1] if sys.argv[1:] else "--help"
    if command in ("-h", "--help", "--version"):
        print(f"swarm {VERSION}" if command == "--version" else USAGE)
        sys.exit(0)
    if command not in COMMANDS:
        hint = did_you_mean(_SYNONYMS.get(command, command), COMMANDS) or runnable("swarm --help lists the commands")
        print(f"swarm: unknown command {command!r}; {hint}", file=sys.stderr)
        sys.exit(2)
    _, *arguments = take_arguments(f"swarm {command}")
    module = command_module(command)
    if command in ("peer", "start", "join", "follow"):  # a peer handles signals and the output of libraries itself
        sys.exit(module.main(arguments))
    start(module.main, arguments)


if __name__ == "__main__":
    main()
