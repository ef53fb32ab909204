"""swarm follow: take part in every run that a friend starts for their group, and wait in between.

    swarm follow WORD --hours 22:00-07:00     with an invitation to the group
    swarm follow                              continue, with the same options
    swarm follow --leave

Following never runs code. It reads no file of yours unless you pass --data, and uses your Hugging Face login only with
--use-hub-login. Options are remembered. swarm service install keeps following after a reboot.
"""

import argparse
import dataclasses
import os
import shlex
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from swarm.config import PeerConfig
from swarm.config.peer import OPTIONS
from swarm.errors import BadMessage, ConfigError
from swarm.home.home import Home
from swarm.host.program import guarded, runnable
from swarm.network.wire.relay_address import relay_in
from swarm.peer.options.peer_options import parse_peer_config
from swarm.peer.options.verbs import line_arguments, split_operands, verb_parser
from swarm.units import parse_bytes
lazy from swarm.groups.follower import follow
lazy from swarm.groups.following import (
    FOLLOWING_FILE,
    Consent,
    GroupMembership,
    check_follow_options,
    load_following,
    save_following,
    with_absolute_paths,
)
lazy from swarm.groups.letters import GROUP_ID
lazy from swarm.network.access.membership import run_of_ticket
lazy from swarm.network.access.tickets import decode, encode
lazy from swarm.network.wire.keys import Keypair

_SHOWN = ("name", "hours", "data", "device", "max_memory", "max_upload", "use_hub_login", "home")
_NOT_REMEMBERED = ("home", "name", "ui", "verbose", "relay", "use_hub_login", "alone")


def main(argv: Sequence[str] | None = None) -> int:
    def run() -> int:
        operands, options = split_operands(sys.argv[1:] if argv is None else argv, make_parser())
        line = operands[0] if len(operands) == 1 else shlex.join(operands)
        return follow_group(line_arguments(line) if operands else [], options)

    return guarded(run)


def is_for_group(invitation: list[str]) -> bool:
    """Whether an invitation is to a group. `invitation`: as options of `swarm peer`."""
    return GROUP_ID in map(run_of_ticket, invitation)


def follow_group(invitation: list[str], options: list[str], *, once: bool = False) -> int:
    """Follow a group's owner, or leave the group. `invitation`: as options of `swarm peer`; empty to continue. `once`:
    take part in one run, and remember nothing. Raises SwarmError."""
    if "--leave" in options:
        return _leave(parse_peer_config(_own_parser().parse_known_args(options)[1], os.environ, command="follow"))
    config, following = prepare(invitation, options, once=once)
    return follow(config, following, once=once)


def prepare(invitation: list[str], options: list[str], *, once: bool = False) -> tuple[PeerConfig, GroupMembership]:
    """Accept the invitation, merge the options with the remembered ones, and store both. Raises SwarmError."""
    own, words = _own_parser().parse_known_args(options)
    config = with_absolute_paths(parse_peer_config(words, os.environ, command="follow"))
    check_follow_options(config)
    if config.data is not None and not Path(config.data).exists():
        raise ConfigError(f"there is no {config.data}", do="check --data")
    with Home.open(config.home) as home:
        following = None if once else load_following(home.path)
        if invitation:
            invited = parse_peer_config(invitation, {})
            following = _accept(invited, home, following)
            home.remembered_name(config.name or invited.name)
        if following is None:
            raise ConfigError(f"{home.path} follows nobody", do="swarm follow WORD, with an invitation to a group")
        consent = Consent() if own.reset else following.consent
        flags = {word.partition("=")[0][2:].replace("-", "_") for word in words if word.startswith("--")}
        given = {key: getattr(config, key) for key in flags.intersection(OPTIONS).difference(_NOT_REMEMBERED)}
        changes = {key: value for key in Consent.model_fields if (value := getattr(own, key, None)) is not None}
        changes["use_hub_login"] = consent.use_hub_login or config.use_hub_login
        consent = consent.model_copy(update=changes | {"options": consent.options | given})
        following = following.model_copy(update={"consent": consent})
        if not once:
            save_following(home.path, following)
    remembered = {key: value for key, value in consent.options.items() if key in OPTIONS}
    return dataclasses.replace(config, **remembered, use_hub_login=consent.use_hub_login), following


def _accept(invited: PeerConfig, home: Home, stored: GroupMembership | None) -> GroupMembership:
    """What was allowed to one owner is not allowed to another."""
    me = Keypair(home.key_bytes()).peer_id
    now = time.time()
    try:
        ticket, secret = decode(invited.ticket) if invited.ticket else (None, b"")
        if ticket is None or ticket.run_id != GROUP_ID or not secret:
            raise BadMessage("it is for one run only", do="use swarm join, or ask for one from swarm invite --group")
        if ticket.owner == me:
            raise BadMessage("it is for your own group", do="send it to a friend, or use another --home")
        old = decode(stored.ticket)[0] if stored is not None else None
        if stored is not None and old is not None and old.holder == me and old.grants[:1] == ticket.grants:
            return stored
        ticket.check_dates(now)
    except BadMessage as error:
        raise ConfigError("cannot follow with this invitation", why=error.summary, do=error.do) from None
    new = GroupMembership(
        ticket=encode(ticket.grant(Keypair(secret), "peer", me, date=now)),
        boards=invited.initial_peers,
        relay=relay_in(invited.initial_peers),
    )
    is_same_owner = old is not None and old.owner == ticket.owner
    return new.model_copy(update={"consent": stored.consent}) if stored is not None and is_same_owner else new


def _leave(config: PeerConfig) -> int:
    with Home.open(config.home) as home:
        if not (home.path / FOLLOWING_FILE).exists():
            raise ConfigError(f"{home.path} follows nobody")
        (home.path / FOLLOWING_FILE).unlink()
    print(runnable("you no longer follow this group; if you have installed a service: swarm service remove"))
    return 0


def _size(text: str) -> int:
    try:
        return parse_bytes(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def add_follow_options(parser: argparse.ArgumentParser, *, is_shown: bool = True) -> None:
    def shown(text: str) -> str:
        return text if is_shown else argparse.SUPPRESS

    for flag, text in (
        ("--max-download", "leave a run whose model and text exceed this (default: 20GB)"),
        ("--max-disk", "leave a run if the home folder exceeds this (default: 50GB)"),
    ):
        parser.add_argument(flag, type=_size, metavar="SIZE", help=shown(text))
    parser.add_argument("--reset", action="store_true", help=shown("forget the remembered options"))


def _own_parser() -> argparse.ArgumentParser:
    """Reads the options that `swarm peer` does not have."""
    parser = argparse.ArgumentParser(prog="swarm follow", add_help=False, allow_abbrev=False)
    add_follow_options(parser)
    parser.add_argument("--leave", action="store_true")
    return parser


def make_parser() -> argparse.ArgumentParser:
    parser = verb_parser("follow", __doc__, _SHOWN)
    parser.usage = "%(prog)s [INVITATION] [options]"
    parser.epilog = "Other options of swarm peer that concern this machine work here too."
    parser.add_argument("invitation", nargs="?", metavar="INVITATION", help="the word from swarm invite --group")
    add_follow_options(parser)
    parser.add_argument("--leave", action="store_true", help="stop following, and forget the group")
    return parser
