"""swarm join: train in a friend's run. Paste the line that they sent you:

    swarm join WORD
    swarm join --initial-peers ADDRESS --ticket TICKET
    swarm join 7-guitarist-revenge --wormhole public
    swarm join ADDRESS          a run that is open to everyone
    swarm join                  resume your last run

Your peer downloads the model, the settings and any shared text. Ctrl+C stops it without losing work.
"""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Sequence

from swarm import peer
from swarm.config import PeerConfig
from swarm.host.program import guarded
from swarm.session.peer_options import parse_peer_config
from swarm.session.spoken_code import add_wormhole_option, is_spoken_code, receive_by_code
from swarm.session.verbs import line_arguments, split_operands, verb_parser

_SHOWN = ("initial_peers", "ticket", "name", "data", "device", "max_memory", "max_upload", "hours", "home")
_PROGRAMS = (["swarm", "join"], ["swarm", "peer"], ["python", "-m", "swarm.peer"])


def main(argv: Sequence[str] | None = None) -> int:
    return guarded(lambda: peer.launch(join_config(sys.argv[1:] if argv is None else argv)))


def join_config(arguments: Sequence[str]) -> PeerConfig:
    """The config of the equivalent `swarm peer` command. Raises ConfigError."""
    words = list(arguments)
    peer.note_altered_line(words)
    for program in _PROGRAMS:  # a whole command was pasted after `swarm join`
        words = words[len(program) :] if words[: len(program)] == program else words
    operands, options = split_operands(words, make_parser())
    own, options = _own_parser().parse_known_args(options)
    line = operands[0] if len(operands) == 1 else shlex.join(operands)
    if own.wormhole is not None or is_spoken_code(line):
        line = receive_by_code(line, server=own.wormhole)
    invitation = line_arguments(line) if line or operands else []
    return parse_peer_config([*invitation, *options], os.environ, command="join")


def _own_parser() -> argparse.ArgumentParser:
    """Reads the options that `swarm peer` does not have."""
    parser = argparse.ArgumentParser(prog="swarm join", add_help=False, allow_abbrev=False)
    add_wormhole_option(parser, "receive the invitation for a spoken code")
    return parser


def make_parser() -> argparse.ArgumentParser:
    parser = verb_parser("join", __doc__, _SHOWN)
    parser.usage = "%(prog)s [INVITATION] [options]"
    parser.add_argument("invitation", nargs="?", metavar="INVITATION", help="the line you were sent, or an address")
    add_wormhole_option(parser, "receive the invitation for a spoken code")
    return parser
