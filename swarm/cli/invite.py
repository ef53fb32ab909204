"""swarm invite: print the message with which a friend joins your run.

    swarm invite                          for one person, within a week
    swarm invite ada                      the same, with a name for their peer
    swarm invite ada --group              for all your runs: see swarm follow
    swarm invite --uses 20 --expires 30d  for 20 people
    swarm invite --role delegate          for someone who may invite others
    swarm invite ada --relay public       for a friend in another network
    swarm invite ada --wormhole public    a short code to read out
    swarm invite --prepare MODEL          before the start: install, download

Anyone who has the command can use it, so send it only to the person that it is for. Your friend joins through your
peer, or through another one that the command names. Only the run's owner and delegates can invite.
"""

import argparse
import os
import shlex
import sys
import textwrap
import time
from collections.abc import Sequence
from pathlib import Path

from swarm.cli.support.current_run import current_run, wait_for_peer
from swarm.cli.support.preparation import arrival_note, check_hub_id
from swarm.cli.support.spoken_code import add_wormhole_option, send_by_code
from swarm.config import RunConfig
from swarm.config.consent import CHOICES, ROWS_DELETED
from swarm.config.relay import RELAY
from swarm.errors import ConfigError
from swarm.home.control_socket import status_in_run
from swarm.home.home import Home
from swarm.host.program import (
    CommandParser,
    can_ask,
    confirm,
    default_home,
    guarded,
    print_stderr,
    print_wrapped,
    runnable,
)
from swarm.network.nat.relay_choice import relay_notice, store_relay, stored_relay
from swarm.network.wire.relay_address import PUBLIC_RELAYS
from swarm.units import DURATIONS, is_peer_name, parse_quantity
lazy from swarm.groups.group_invitation import group_invitation
lazy from swarm.network.access.invitation_word import encode_invitation, shortened
lazy from swarm.network.wire.maddr import maddr_scope, who_can_join
lazy from swarm.peer.invitations.invitation import invite_line, with_name
lazy from swarm.peer.invitations.inviting import (
    OPEN_TERMS,
    FriendMessage,
    describe_terms,
    friend_message,
    invitation_notes,
    preparation_message,
)
lazy from swarm.private_data.text_messages import takeover_note
lazy from swarm.shared_data.withheld_text import withhold_deleted_rows

_RULE = "-" * 79
MAX_DURATION_S = 3660 * 86400.0
"""Ten years"""
MAX_INVITED = 50_000
"""A copy of `MAX_USES` in network/access/tickets.py, so that --help does not wait for that import"""


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    if options.name is not None and options.uses > 1:
        raise ConfigError("a name is for one person", why=f"--uses is {options.uses}", do="leave out one of the two")
    if options.wormhole is not None and options.uses > 1:
        raise ConfigError("a code is for one person", why=f"--uses is {options.uses}", do="leave out one of the two")
    if options.prepare is not None:
        return _ask_to_prepare(options)
    until = time.time() + options.expires
    if options.group:
        return _invite_to_group(until, options)
    home, config = current_run(options.home, options.run_id)
    _choose_relay(home, options.relay)
    if config.text_digest:
        _withhold_deleted_rows(home, config)
    line = invite_line(home, config, until=until, role=options.role, uses=options.uses, name=options.name or "")
    if options.wormhole is not None:
        _send_code(shortened(with_name(line.command, options.name)), options, home, config)
    else:
        is_short = options.short or sys.stdout.isatty()
        print_line(line.command, config, options.name, is_short=is_short, folder=home.path)
    _print_notes([arrival_note(home, config)])
    if line.ticket_id is None:
        print_stderr(f"For {config.run_id}.\n{OPEN_TERMS}")
        return 0
    _print_notes([takeover_note(home.run_store(config.run_id), options.name)])
    _print_terms(options, until, f"The owner of {config.run_id} withdraws it with:\nswarm remove {line.ticket_id}")
    return 0


def _withhold_deleted_rows(home: Home, run: RunConfig) -> None:
    """Withhold deleted rows before the friend can ask anybody for them. A running peer does that itself, which saves
    importing torch."""
    if status := status_in_run(home.path, run.run_id):
        is_withheld = status.get("withholds_text")
    else:
        is_withheld = withhold_deleted_rows(home, run)
    if is_withheld:
        _print_notes([f"warning: {ROWS_DELETED}, so your friend cannot get the text and join yet. {CHOICES}."])


def _ask_to_prepare(options: argparse.Namespace) -> int:
    if options.group or options.wormhole or options.run_id or options.relay:
        raise ConfigError(
            "--prepare cannot be used with --group, --wormhole, --run-id or --relay",
            why="its message has no invitation",
            do="use them when you invite your friend, after the start",
        )
    check_hub_id(options.prepare)
    home = options.home.expanduser()
    message = preparation_message(options.prepare, _attachment_folder(home) if home.is_dir() else Path.home())
    _print_message(message, options.name, for_scripts=message.line)
    return 0


def _invite_to_group(until: float, options: argparse.Namespace) -> int:
    if options.role != "member" or options.run_id is not None:
        raise ConfigError(
            "--group cannot be used with --role or --run-id", why="a group has all your runs, and only you invite to it"
        )
    wait_for_peer(options.home)
    home = Home.open(options.home, exclusive=False)
    _choose_relay(home, options.relay)
    invitation, ticket_id = group_invitation(home, name=options.name or "", until=until, uses=options.uses)
    join = f"swarm join {encode_invitation(invitation)}"
    if options.wormhole is not None:
        _send_code(join, options, home, None)
    else:
        _print_message(_message(join, invitation.maddrs, home.path, None), options.name, for_scripts=join)
    access = "Members can join all runs that you start or resume without --no-group, and get their shared text."
    _print_notes([access, who_can_join(invitation.maddrs)])
    _print_terms(options, until, f"You withdraw it with:\nswarm group remove {ticket_id}")
    return 0


def _print_terms(options: argparse.Namespace, until: float, withdrawal: str) -> None:
    people = options.name or ("one person" if options.uses == 1 else f"{options.uses} people")
    print_wrapped(f"{describe_terms(people, until)} {withdrawal}")


def _send_code(join: str, options: argparse.Namespace, home: Home, config: RunConfig | None) -> None:

    def show(code: str) -> None:
        line = shlex.join(["swarm", "join", code, "--wormhole", options.wormhole])
        _print_message(_message(line, home.join_maddrs, home.path, config), options.name, for_scripts=line)
        print_stderr(f"Waiting until {options.name or 'your friend'} runs it.")

    send_by_code(join, server=options.wormhole, on_code=show)
    print_stderr("\nThe invitation has arrived.")


def _choose_relay(home: Home, choice: str | None) -> None:
    """Store `--relay`. Without it, ask once if the invitation would work only in the local network."""
    is_local = who_can_join(home.join_maddrs) and any(map(maddr_scope, home.join_maddrs))
    is_watched = can_ask()
    if choice is None and is_local and is_watched and not stored_relay(home.path):
        problem = "Friends outside your network cannot reach this machine, unless you allow a relay."
        _print_notes([f"{problem} {relay_notice(PUBLIC_RELAYS)} Your answer is remembered; --relay changes it."])
        choice = PUBLIC_RELAYS if confirm("Use these relays?") else "off"
    store_relay(home.path, choice)


def print_line(
    join: str, config: RunConfig, name: str | None = None, *, is_short: bool = False, folder: Path | None = None
) -> None:
    """Print the message with this join command. `is_short`: as one word. `folder`: for the file to attach."""
    line = shortened(with_name(join, name)) if is_short else with_name(join, name)
    message = _message(line, shlex.split(join), folder or default_home().expanduser(), config)
    _print_message(message, name, for_scripts=line)
    _print_notes(invitation_notes(join, config))


def _message(line: str, maddrs: list[str], home: Path, config: RunConfig | None) -> FriendMessage:
    return friend_message(line, maddrs, home, config, attachment_folder=_attachment_folder(home))


def _attachment_folder(home: Path) -> Path:
    """File dialogs do not show hidden folders, so a person gets the attachment in their own folder."""
    is_hidden = sys.stdout.isatty() and any(part.startswith(".") for part in home.parts)
    return Path.home() if is_hidden and os.access(Path.home(), os.W_OK) else home


def _print_message(message: FriendMessage, name: str | None, *, for_scripts: str) -> None:
    """Print an invitation. Only the join command goes to stdout. Scripts add their own options, so they get it without
    a placeholder."""
    title = f"--- Send this message to {name or 'your friend'}: " if sys.stdout.isatty() else ""
    print_stderr(f"{title.ljust(len(_RULE), '-')}\n{message.opening}")
    print(message.line if sys.stdout.isatty() else for_scripts, flush=True)
    print_stderr("\n".join(["", *message.details, _RULE]))
    _print_notes(message.sender_notes)


def _print_notes(notes: list[str]) -> None:
    for note in filter(None, notes):
        print_stderr(textwrap.fill(runnable(note), 79, break_on_hyphens=False, break_long_words=False))


def relay_choice(text: str) -> str:
    if not RELAY.is_valid(text):
        raise argparse.ArgumentTypeError(f"must be {RELAY.must_be}")
    return text


def person_name(text: str) -> str:
    if not is_peer_name(text):
        raise argparse.ArgumentTypeError("must be 1 to 40 visible characters")
    return text


def duration_s(text: str) -> float:
    try:
        seconds = parse_quantity(text, DURATIONS, example="7d")
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None
    if not 60 <= seconds <= MAX_DURATION_S:
        raise argparse.ArgumentTypeError("must be a minute to ten years")
    return seconds


def number_of_people(text: str) -> int:
    if not (text.isascii() and text.isdigit() and 1 <= int(text) <= MAX_INVITED):
        raise argparse.ArgumentTypeError(f"must be 1 to {MAX_INVITED}")
    return int(text)


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("invite", __doc__)
    parser.add_argument("name", nargs="?", type=person_name, metavar="NAME", help="name of the friend's peer")
    parser.add_argument(
        "--role", choices=("member", "delegate"), default="member", help="a delegate may also invite others (member)"
    )
    parser.add_argument("--uses", type=number_of_people, default=1, metavar="N", help="number of people (1)")
    parser.add_argument(
        "--expires", type=duration_s, default="7d", metavar="TIME", help="how long it is valid, such as 12h (7d)"
    )
    parser.add_argument("--group", action="store_true", help="invite to your group, which has all your runs")
    parser.add_argument("--short", action="store_true", help="print the one-word form also into a pipe or a file")
    parser.add_argument(
        "--relay", type=relay_choice, help="for friends in other networks: public, a URL, or off; it is remembered"
    )
    add_wormhole_option(parser, "pass the invitation by a spoken code")
    parser.add_argument("--prepare", metavar="MODEL", help="ask a friend to get ready for a run of this model")
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_home()
    return parser
