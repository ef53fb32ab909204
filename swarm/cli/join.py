"""swarm join: train in a friend's run. Paste the line that they sent you:

    swarm join --initial-peers ADDRESS --ticket WORD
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
    invitation = line_arguments(operands[0] if len(operands) == 1 else shlex.join(operands)) if operands else []
    return parse_peer_config([*invitation, *options], os.environ, command="join")


def make_parser() -> argparse.ArgumentParser:
    parser = verb_parser("join", __doc__, _SHOWN)
    parser.usage = "%(prog)s [INVITATION] [options]"
    parser.add_argument("invitation", nargs="?", metavar="INVITATION", help="the line you were sent, or an address")
    return parser
