"""Reads the command lines of `swarm start` and `swarm join`, which stand for options of `swarm peer`."""

import argparse
import itertools
import shlex
from collections.abc import Collection, Sequence

from swarm.config.peer import OPTIONS
from swarm.errors import ConfigError
from swarm.host.pasted import plain_arguments, plain_word
from swarm.host.program import CommandParser
from swarm.peer.options.peer_options import add_option, dashed
lazy from swarm.network.access.invitation_word import decode_invitation, is_invitation_word

_LINE_OPTIONS = ("--initial-peers", "--ticket", "--run-id", "--name")
"""An invitation comes from another person, so it must not choose files, folders or code on this machine."""


def verb_parser(command: str, description: str | None, shown: Collection[str]) -> CommandParser:
    """A parser with all options of `swarm peer`. Its help lists those that are `shown`."""
    parser = CommandParser(command, description)
    parser.epilog = "All other options of swarm peer work here too."
    for key in dict.fromkeys([*shown, *OPTIONS]):
        add_option(parser, key, is_shown=key in shown)
    parser.add_argument("--config", help=argparse.SUPPRESS)
    return parser


def split_operands(
    arguments: Sequence[str], parser: argparse.ArgumentParser, *, expected: int = 0
) -> tuple[list[str], list[str]]:
    """Separate the operands from the options and their values. Prints the help and exits if that is asked for.

    While fewer than the `expected` operands are found, a list ends at the first word that cannot be in it."""
    operands = list[str]()
    options = list[str]()
    values_left = 0
    action = None
    for word in map(dashed, plain_arguments(arguments)):
        if word in ("-h", "--help"):
            parser.parse_args([word])
        if word.startswith("-"):
            action = parser._option_string_actions.get(word)
            # an unknown option keeps its value, so that the error is about the option
            count = action.nargs if action else 0 if "=" in word or not word.startswith("--") else None
            values_left = len(arguments) if count == "+" else 0 if count == 0 else 1
            options.append(word)
        else:
            has_item = action is not None and action.nargs == "+" and values_left < len(arguments)
            if action and has_item and len(operands) < expected and not _can_be_item(action.dest, word):
                values_left = 0
            (options if values_left > 0 else operands).append(word)
            values_left -= 1
    return operands, options


def _can_be_item(key: str, word: str) -> bool:
    value = OPTIONS[key].value
    if value.metavar == "MADDR":
        return plain_word(word).startswith(("/ip4/", "/ip6/", "/dns"))
    return bool(value.is_valid(word.partition(",")[0]))


def line_arguments(line: str) -> list[str]:
    """The options in an invitation, without the words that start the program. Raises ConfigError."""
    do = "pass the whole line that you were sent, or the address of a peer"
    try:
        words = plain_arguments(shlex.split(line))
    except (ValueError, AttributeError) as error:
        raise ConfigError("this is not a join command", why=str(error), do=do) from None
    words = words[2:] if words[:2] == ["swarm", "join"] else words
    operands = list(itertools.takewhile(lambda word: not word.startswith("--"), words))
    pieces = itertools.dropwhile(lambda word: not word[:1].isdigit(), map(plain_word, operands))
    if is_invitation_word(word := "".join(pieces).rstrip(".")) and not plain_word(words[0]).startswith("/"):
        words[: len(operands)] = decode_invitation(word).arguments()  # line breaks may have split it
    if words and plain_word(words[0]).startswith(("/ip4/", "/ip6/", "/dns")):
        words.insert(0, "--initial-peers")
    if "--initial-peers" not in words:
        raise ConfigError("this is not a join command", why="it has no invitation and no --initial-peers", do=do)
    words = words[next(index for index, word in enumerate(words) if word.startswith("--")) :]
    for flag in (word.partition("=")[0] for word in words if word.startswith("-")):
        if flag not in _LINE_OPTIONS:
            raise ConfigError(
                f"the line has the option {flag}",
                why="a join command may only name the run to join",
                do="remove it from the line, and give it as an option of your own if you want it",
            )
    return words
