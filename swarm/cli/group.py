"""swarm group: list the members of your group and who is online, or remove one from all your runs.

    swarm group
    swarm group remove ada      a name, or the id of a member or invitation

swarm invite NAME --group invites a member. Members who follow you take part in every run that you start or resume,
unless you pass --no-group.
"""

import argparse
import asyncio
import contextlib
import json
from collections.abc import Sequence

from swarm.cli import remove
from swarm.errors import ConfigError, DiskFull, NetworkError, SwarmError
from swarm.home.control_socket import NotRunning, ask_peer, status_in_run, text_states
from swarm.home.home import Home
from swarm.home.saved_run import saved_run
from swarm.host.program import CommandParser, add_join_timeout, guarded, print_stderr
from swarm.units import printable
lazy from swarm.groups.owned_group import OwnedGroup, refusal_of
lazy from swarm.groups.owner_boards import call_boards
lazy from swarm.network.wire.keys import Keypair
lazy from swarm.peer.run_survey import survey_own_peer
lazy from swarm.private_data.removal_cost import state_removal_cost


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    if (options.action == "remove") != (options.peer is not None):
        raise ConfigError("only swarm group remove takes a name, and it needs one", do="swarm group remove NAME")
    home = Home.open(options.home, exclusive=False)
    group = OwnedGroup(home.path)
    keypair = Keypair(home.key_bytes())
    if not group.exists():
        raise ConfigError(f"{home.path} has no group", do="invite its first member: swarm invite NAME --group")
    if options.action == "remove":
        return _remove(options, home, group, keypair)
    return _list(options, home, group, keypair)


def _list(options: argparse.Namespace, home: Home, group: OwnedGroup, keypair: Keypair) -> int:
    rolls = asyncio.run(call_boards(home))
    roster = group.roster()
    removed = group.removed()
    cards = dict(roster.cards)
    for card in (card for roll in rolls for card in roll.cards):
        with contextlib.suppress(NetworkError):
            ticket = card.verified_ticket()
            if ticket.owner == keypair.peer_id and not refusal_of(ticket, roster, removed):
                cards[ticket.holder] = card
    absent = "offline" if rolls else "unknown"
    states = {member: "online" for roll in rolls for member in roll.online} | dict.fromkeys(removed, "removed")
    members = [
        {"name": card.name, "id": one, "state": states.get(one, absent)}
        for one, card in sorted(cards.items(), key=lambda item: item[1].name)
    ]
    problems = {member: problem for roll in rolls for member, problem in roll.problems.items()}
    members = [one | ({"problem": problems[one["id"]]} if one["id"] in problems else {}) for one in members]
    texts = {text["name"]: text["state"] for text in text_states(home.path) if text["state"] != "read"}
    members = [one | ({"text": texts[one["name"]]} if one["name"] in texts else {}) for one in members]
    width = max((len(member["name"]) for member in members), default=0)
    lines = [f"{printable(one['name']):<{width}}  {one['state']:<7}  {one['id']}" for one in members]
    lines += [printable(f"{one['name']} is not taking part: {one['problem']}") for one in members if "problem" in one]
    lines += [printable(f"The text of {one['name']} is {one['text']}") for one in members if "text" in one]
    print(json.dumps({"members": members}) if options.json else "\n".join(lines) or "nobody has joined your group yet")
    if not rolls:
        print_stderr("note: neither your peer nor a rendezvous peer answers, so who is online is unknown")
    return 0


def _remove(options: argparse.Namespace, home: Home, group: OwnedGroup, keypair: Keypair) -> int:
    removed = group.removed()
    names = {member: card.name for member, card in group.roster().cards.items() if member not in removed}
    key = remove.find_peer(options.peer, (), names)
    remove.check_other(key, keypair)
    _state_cost_in_running_run(home, key)
    group.remove(key)
    print(f"{printable(names.get(key, key))} is removed from your group, and from each of your runs when it runs")
    try:
        ask_peer(home.path, "status")  # a running peer applies it to its run
    except NotRunning:
        _remove_from_last_run(home, key, options.join_timeout_s)
    return 0


def _remove_from_last_run(home: Home, member: str, timeout_s: float) -> None:
    with contextlib.suppress(SwarmError):  # it may be someone else's
        try:
            remove.remove_from_run(home, saved_run(home), member, timeout_s=timeout_s)
        except DiskFull as error:
            print_stderr(f"warning: the peers of your last run hear of it only when your peer runs: {error.why}")


def _state_cost_in_running_run(home: Home, member: str) -> None:
    status = status_in_run(home.path, None)
    if any(text["id"] == member for text in status.get("texts", [])):
        run = saved_run(home, status["run_id"])
        state_removal_cost(home, run, member, survey_own_peer(home, run))


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("group", __doc__)
    parser.add_argument("action", nargs="?", choices=("list", "remove"), default="list", help="what to do (list)")
    parser.add_argument("peer", nargs="?", metavar="NAME", help="the member to remove")
    parser.add_argument("--json", action="store_true", help="print the list as one JSON object")
    add_join_timeout(parser)
    parser.add_home()
    return parser
