"""swarm invite: print the command with which a friend joins your run.

    swarm invite                          for one person, within a week
    swarm invite ada                      the same, with a name for their peer
    swarm invite ada --group              for all your runs: see swarm follow
    swarm invite --uses 20 --expires 30d  for 20 people
    swarm invite --role delegate          for someone who may invite others
    swarm invite ada --wormhole public    a short code to read out

Anyone who has the command can use it, so send it only to the person that it is for. Your friend joins through your
peer, or through another one that the command names. Only the run's owner and delegates can invite.
"""

from __future__ import annotations

import argparse
import shlex
import sys
import textwrap
import time
from collections.abc import Sequence

from swarm.config import RunConfig
from swarm.errors import ConfigError
from swarm.host.first_command import began_with_peer
from swarm.host.home import Home
from swarm.host.installation import CHECKOUT, install_and_join
from swarm.host.program import CommandParser, guarded, print_stderr, start
from swarm.session.spoken_code import add_wormhole_option, send_by_code
from swarm.units import DURATIONS, parse_quantity

MAX_DURATION_S = 3660 * 86400.0
"""ten years"""
MAX_INVITED = 50_000
"""a copy of `MAX_USES` in network/access/tickets.py, so that --help does not wait for that import"""


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    from swarm.host.saved_run import saved_run  # imported here, because --help must not wait for hivemind
    from swarm.network.access.invitation_word import shortened
    from swarm.participant.invitation import invite_line, with_name
    from swarm.participant.inviting import needs_own_text

    if options.name is not None and options.uses > 1:
        raise ConfigError("a name is for one person", why=f"--uses is {options.uses}", do="leave out one of the two")
    if options.wormhole is not None and options.uses > 1:
        raise ConfigError("a code is for one person", why=f"--uses is {options.uses}", do="leave out one of the two")
    home = Home.open(options.home, exclusive=False)
    until = time.time() + options.expires
    if options.group:
        return _invite_to_group(home, until, options)
    config = saved_run(home, options.run_id)
    line = invite_line(home, config, until=until, role=options.role, uses=options.uses)
    if options.wormhole is not None:
        _send_code(shortened(with_name(line.command, options.name)), options, needs_text=needs_own_text(config))
    else:
        join, is_short = line.command, options.short or sys.stdout.isatty()
        if not is_short and began_with_peer(home.run_folder(config.run_id), config):
            join = join.replace("swarm join", "python -m swarm.peer", 1)
        print_line(join, config, options.name, is_short=is_short)
    if line.ticket_id is None:
        print("This run is open: anyone who has the line can join, and pass it on.", file=sys.stderr)
        return 0
    _print_terms(options, until, f"The owner of the run withdraws it with:\nswarm remove {line.ticket_id}")
    return 0


def _invite_to_group(home: Home, until: float, options: argparse.Namespace) -> int:
    from swarm.network.access.invitation_word import encode_invitation
    from swarm.network.wire.maddr import who_can_join
    from swarm.session.group.group_invitation import group_invitation

    if options.role != "member" or options.run_id is not None:
        raise ConfigError(
            "--group cannot be used with --role or --run-id", why="a group has all your runs, and only you invite to it"
        )
    invitation, ticket_id = group_invitation(home, name=options.name or "", until=until, uses=options.uses)
    join = f"swarm join {encode_invitation(invitation)}"
    if options.wormhole is not None:
        _send_code(join, options)
    else:
        print_stderr(f"Send this line to {options.name or 'your friend'}:\n")
        print(join, flush=True)
    access = "Members can join all runs that you start or resume without --no-group, and get their shared text."
    for note in filter(None, [access, who_can_join(invitation.maddrs)]):
        print_stderr(f"\n{textwrap.fill(note, 79, break_on_hyphens=False)}")
    print_stderr("")
    _print_terms(options, until, f"You withdraw it with:\nswarm group remove {ticket_id}")
    return 0


def _print_terms(options: argparse.Namespace, until: float, withdrawal: str) -> None:
    people = options.name or ("one person" if options.uses == 1 else f"{options.uses} people")
    print_stderr(f"For {people}, until {time.strftime('%Y-%m-%d %H:%M', time.localtime(until))}. {withdrawal}")


def _send_code(join: str, options: argparse.Namespace, *, needs_text: bool = False) -> None:
    def show(code: str) -> None:
        print_stderr(f"Tell {options.name or 'your friend'} to run this while you wait:\n")
        data = " --data FOLDER" if needs_text and sys.stdout.isatty() else ""
        print(shlex.join(["swarm", "join", code, "--wormhole", options.wormhole]) + data, flush=True)

    send_by_code(join, server=options.wormhole, on_code=show)
    print_stderr("\nThe invitation has arrived.")


def print_line(join: str, config: RunConfig, name: str | None = None, *, is_short: bool = False) -> None:
    """Print the join command on stdout, and what else the friend needs on stderr. `is_short`: as one word."""
    from swarm.network.access.invitation_word import shortened
    from swarm.participant.invitation import with_name
    from swarm.participant.inviting import invitation_notes, needs_own_text

    notes, join = invitation_notes(join, config), with_name(join, name)
    join = shortened(join) if is_short else join
    data = " --data FOLDER" if needs_own_text(config) else ""
    if sys.stdout.isatty():
        print(f"Send this line to {name or 'your friend'}:\n", file=sys.stderr, flush=True)
    # scripts take the line apart, or add their own options, so they get it without the placeholder
    print(join + (data if sys.stdout.isatty() else ""), flush=True)
    for note in notes:
        print(f"\n{textwrap.fill(note, 79, break_on_hyphens=False)}", file=sys.stderr)
    print(f"\n{_how_to_install(install_and_join(join + data))}\n", file=sys.stderr)


def _how_to_install(command: str) -> str:
    if command.startswith("git clone"):
        return f"For someone who has not installed swarm:\n\n{command}"
    if (CHECKOUT / "scripts" / "install").is_file():
        return (
            f"Someone who has not installed swarm needs a copy of {CHECKOUT}.\nIn that folder, "
            "`scripts/install join` in place of `swarm join` installs it and joins."
        )
    return (
        "Someone who has not installed swarm first installs the same package as you did.\nWith its wheel and the "
        "project's install script: sh install WHEEL"
    )


def person_name(text: str) -> str:
    if not (0 < len(text) <= 40 and text.isprintable()):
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
    add_wormhole_option(parser, "pass the invitation by a spoken code")
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_home()
    return parser


if __name__ == "__main__":
    start(main)
