"""swarm remove: remove a peer from your run, or withdraw an invitation.

    swarm remove kitchen                 the name that swarm monitor shows
    swarm remove 12D3KooWDpJ7As7BWAwR... its id, or that of an invitation

It also works while that peer is away. All peers know of a removal within seconds, those that are away when they come
back. The invitation that the peer came with is withdrawn, too, unless it is for more than 1,000 people. What it has
contributed stays in the model. Only the owner of a run can do this, and only for runs with `access` in their config.
"""

from __future__ import annotations

import argparse
import contextlib
import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from swarm.errors import ConfigError, HomeError, NobodyAnswers, did_you_mean
from swarm.host.home import Home, HomeInUse
from swarm.host.program import CommandParser, add_join_timeout, guarded, start

if TYPE_CHECKING:
    from swarm.config import RunConfig
    from swarm.network.access.membership import Membership
    from swarm.network.wire.keys import Keypair
    from swarm.observer import Seen

MAX_PEERS_SHOWN = 10


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    from swarm.host.home import Home  # imported here, because --help must not wait for hivemind
    from swarm.host.saved_run import saved_run
    from swarm.network.access.membership import Membership
    from swarm.network.wire.keys import Keypair, friendly_name
    from swarm.observer import Observer
    from swarm.participant.access_file import load_access
    from swarm.participant.contributor_book import read_names
    from swarm.participant.mailbox.owner_changes import deposit_changes

    home = Home.open(options.home, exclusive=False)
    config, keypair = saved_run(home, options.run_id), Keypair(home.key_bytes())
    check_owner(config, keypair.peer_id)
    memory, addresses = load_access(home.run_folder(config.run_id)), [*home.join_maddrs, *home.address_book]
    # a peer that has chosen no name is shown under one that is made from its id
    names = {peer_id: friendly_name(peer_id) for peer_id in memory.met} | read_names(home.run_folder(config.run_id))
    try:
        if not addresses:
            raise NobodyAnswers("this peer has met nobody")
        with Observer(
            addresses, run_id=config.run_id, home=options.home, join_timeout_s=options.join_timeout_s
        ) as observer:
            observer.ask_everybody()
            key, members = find_peer(options.peer, observer.seen(), names), observer.network.membership
            check_other(key, keypair)
            members.enter(config, memory)
            told = observer.network.run(observer.network.notices.remove(keypair, key))
        print(f"{key} is removed; notified {told} peer{'' if told == 1 else 's'}, which will notify the others")
    except NobodyAnswers:
        key, members = find_peer(options.peer, (), names), Membership()
        check_other(key, keypair)
        members.enter(config, memory)
        members.remove(keypair, key)
        print(f"{key} is removed, but no peer of the run answers now: your peer notifies them when it runs")
    if invitation := members.open_invitation_of(key):
        print(f"Its invitation is for a crowd and stays valid.\nswarm remove {invitation}")
        print("withdraws it, and also removes all who came with it and whom your peer has not met.")
    keep(home, config, members)
    deposit_changes(home.path, config, print)
    return 0


def check_owner(config: RunConfig, peer_id: str) -> None:
    owner = config.access.owner if config.access is not None else None
    if owner != peer_id:
        raise ConfigError(
            f"you cannot remove peers from {config.run_id}",
            why=f"its owner is {owner}" if owner else "it has no owner: there is no `access` in its config",
            do="ask its owner" if owner else "start a run with `access: {join: open}` or `access: {join: invite}`",
        )


def find_peer(text: str, seen: Iterable[Seen], stored: Mapping[str, str] = {}) -> str:
    """The id of the peer with this id or name, among the peers that are online and the `stored` names by peer id.
    Raises ConfigError if there is none, or more than one."""
    if re.fullmatch("12D3KooW[1-9A-HJ-NP-Za-km-z]{44}", text):
        return text
    names = {**stored, **{peer.peer_id: peer.status.name for peer in seen}}
    found = [peer_id for peer_id, name in names.items() if name == text]
    if len(found) == 1:
        return found[0]
    known = ", ".join(f"{name} ({peer_id})" for peer_id, name in list(names.items())[-MAX_PEERS_SHOWN:])
    raise ConfigError(
        f"{len(found) or 'no'} peers here have the name {text!r}",
        why=", ".join(found) or (known and f"known: {known}"),
        do=" ".join(filter(None, ["" if found else did_you_mean(text, names.values()), "give the peer's id"])),
    )


def check_other(key: str, keypair: Keypair) -> None:
    if key == keypair.peer_id:
        raise ConfigError("that is your own peer", why="the owner cannot be removed", do="stop your peer to leave")


def keep(home: Home, config: RunConfig, members: Membership) -> None:
    """Save the notice for the next start of a stopped peer. A running peer has received the notice."""
    from swarm.participant.access_file import save_access

    try:
        with contextlib.suppress(HomeInUse), home.open(home.path) as own:
            memory = members.memory.model_copy(update={"ticket": ""})  # the owner needs none
            save_access(own.run_folder(config.run_id), memory)
    except HomeError as error:
        print(error, file=sys.stderr)


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("remove", __doc__)
    parser.add_argument("peer", metavar="PEER", help="its name or id, or the id of an invitation")
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_home()
    add_join_timeout(parser)
    return parser


if __name__ == "__main__":
    start(main)
