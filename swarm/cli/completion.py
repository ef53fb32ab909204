"""swarm completion: print a shell completion script for the commands of `swarm` and their options.

eval "$(swarm completion bash)"        in ~/.bashrc
eval "$(swarm completion zsh)"         in ~/.zshrc, after compinit
"""

import argparse
from collections.abc import Sequence

lazy import shtab

from swarm.cli import COMMANDS, command_module
from swarm.host.program import CommandParser

SHELLS = ("bash", "zsh")


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    print(shtab.complete(make_whole_parser(), options.shell))
    return 0


def make_whole_parser() -> argparse.ArgumentParser:
    """A parser with a subparser for each command. Path arguments complete to files and folders."""
    files = {"FILE": shtab.FILE, "DIR": shtab.DIRECTORY, "FOLDER": shtab.DIRECTORY, "TARGET": shtab.DIRECTORY}
    whole = argparse.ArgumentParser(prog="swarm")
    commands = whole.add_subparsers()
    for name, text in COMMANDS.items():
        options = command_module(name).make_parser()
        for action in options._actions:
            if action.metavar in files:
                action.complete = files[action.metavar]
        commands.add_parser(name, help=text, parents=[options], add_help=False)
    return whole


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("completion", __doc__)
    parser.add_argument("shell", choices=SHELLS, help="the shell that will read the script")
    return parser
