"""swarm join: train in a friend's run. Paste the command that they sent you:

    swarm join WORD
    swarm join --initial-peers ADDRESS --ticket TICKET
    swarm join 7-guitarist-revenge --wormhole public
    swarm join ADDRESS          a run that is open to everyone
    swarm join                  resume your last run
    swarm join --prepare MODEL  download a model before its run starts

Your peer downloads the model, the settings and any shared text. Ctrl+C stops it without losing work.
"""

import argparse
import os
import shlex
import sys
from collections.abc import Sequence

from swarm.cli.follow import add_follow_options, follow_group, is_for_group
from swarm.cli.support.preparation import download_model
from swarm.cli.support.spoken_code import add_wormhole_option, is_spoken_code, receive_by_code
from swarm.errors import ConfigError
from swarm.host.pasted import note_altered_line
from swarm.host.program import confirm, guarded, print_stderr
from swarm.peer.options.last_limits import with_last_limits
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.verbs import line_arguments, split_operands, verb_parser
from swarm.units import printable
lazy from swarm.network.access.invitation_word import sender_in
lazy from swarm.peer.process import launch

_SHOWN = ("initial_peers", "ticket", "name", "data", "device", "max_memory", "max_upload", "hours", "home")
_PROGRAMS = (["swarm", "join"], ["swarm", "peer"], ["python", "-m", "swarm.peer"])
_FOLLOWING = """\
This is an invitation to a group. If you follow its owner, your peer also takes
part in their later runs, and waits in between. It runs no code of theirs, and
uses neither your files nor your Hugging Face login unless you allow it."""


def main(argv: Sequence[str] | None = None) -> int:
    return guarded(lambda: _join(sys.argv[1:] if argv is None else argv))


def _join(arguments: Sequence[str]) -> int:
    own, others = _own_parser().parse_known_args(arguments)
    if own.prepare is not None:
        if others or own.follow or own.wormhole:
            raise ConfigError(
                "--prepare takes only a model", why="it joins no run", do="give the other arguments when you join"
            )
        download_model(own.prepare)
        return 0
    line, options, follows = _read(arguments)
    invitation = [] if line is None else line_arguments(line)
    if not follows and not is_for_group(invitation):
        config = parse_peer_config([*invitation, *options], os.environ, command="join")
        return launch(with_last_limits(config, arguments))
    if not follows and sys.stdin.isatty() and sys.stderr.isatty():
        print_stderr(_FOLLOWING)
        follows = confirm(f"Follow {printable(sender_in(line or '')) or 'the person who invited you'}?")
    if not follows:
        print_stderr("note: taking part in the group's current or next run only; --follow takes part in all")
    return follow_group(invitation, options, once=not follows)


def _read(arguments: Sequence[str]) -> tuple[str | None, list[str], bool]:
    """The invitation if there is one, the user's own options, and whether --follow was given."""
    words = list(arguments)
    note_altered_line(words)
    for program in _PROGRAMS:  # a whole command was pasted after `swarm join`
        words = words[len(program) :] if words[: len(program)] == program else words
    operands, options = split_operands(words, make_parser())
    own, options = _own_parser().parse_known_args(options)
    line = operands[0] if len(operands) == 1 else shlex.join(operands)
    if own.wormhole is not None or is_spoken_code(line):
        line = receive_by_code(line, server=own.wormhole)
    return line if line or operands else None, options, own.follow


def _own_parser() -> argparse.ArgumentParser:
    """Reads the options that `swarm peer` does not have."""
    parser = argparse.ArgumentParser(prog="swarm join", add_help=False, allow_abbrev=False)
    _add_own_options(parser)
    return parser


def _add_own_options(parser: argparse.ArgumentParser) -> None:
    add_wormhole_option(parser, "receive the invitation for a spoken code")
    parser.add_argument("--follow", action="store_true", help="take part in all runs of a group; see swarm follow")
    parser.add_argument("--prepare", metavar="MODEL", help="only download this model of the hub")


def make_parser() -> argparse.ArgumentParser:
    parser = verb_parser("join", __doc__, _SHOWN)
    parser.usage = "%(prog)s [INVITATION] [options]"
    parser.add_argument(
        "invitation", nargs="?", metavar="INVITATION", help="the join command you were sent, or an address"
    )
    _add_own_options(parser)
    add_follow_options(parser, is_shown=False)
    return parser
