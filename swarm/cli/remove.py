"""swarm remove: remove a peer from your run, or withdraw an invitation.

    swarm remove kitchen                 the name that swarm monitor shows
    swarm remove 12D3KooWDpJ7As7BWAwR... its id, or that of an invitation

It also works while that peer is away. All peers know of a removal within seconds, those that are away when they come
back. The invitation that the peer came with is withdrawn, too, unless it is for more than 1,000 people. Only the
owner of a run can do this, and only for runs with `access` in their config.

The peer's work is not undone. But if it has a text of its own, the run goes on without that, and the model can forget
it. The command then states the cost, and keeps a copy of the present model.
"""

import argparse
import functools
import re
import sys
from collections.abc import Iterable, Mapping, Sequence

from swarm.errors import ConfigError, HomeError, SwarmError, did_you_mean
from swarm.home.home import Home
from swarm.home.run_store import RunStore
from swarm.host.program import CommandParser, add_join_timeout, guarded, runnable
lazy from swarm.cli.support.current_run import current_run
lazy from swarm.config import RunConfig
lazy from swarm.network.access.membership import Membership
lazy from swarm.network.wire.keys import Keypair, friendly_name
lazy from swarm.observer import Observer, Seen
lazy from swarm.peer.hours.stored_peer import fetch_if_further
lazy from swarm.peer.invitations.access_file import load_access, save_access
lazy from swarm.peer.reports.contributor_book import read_names
lazy from swarm.peer.result.delivery import fetch_further_state
lazy from swarm.peer.run_survey import survey_run
lazy from swarm.private_data.removal_cost import state_removal_cost

MAX_PEERS_SHOWN = 10


def main(argv: Sequence[str] | None = None) -> int:
    options = make_parser().parse_args(argv)
    return guarded(lambda: run(options))


def run(options: argparse.Namespace) -> int:
    home, config = current_run(options.home, options.run_id)
    remove_from_run(home, config, options.peer, timeout_s=options.join_timeout_s, is_check=options.check)
    return 0


def remove_from_run(home: Home, config: RunConfig, peer: str, *, timeout_s: float, is_check: bool = False) -> None:
    """Remove the peer with this name or id, and print what was done. Raises SwarmError."""
    keypair = Keypair(home.key_bytes())
    check_owner(config, keypair.peer_id)
    store = home.run_store(config.run_id)
    with survey_run(home, config, timeout_s=timeout_s, collects=not is_check) as survey:
        memory = load_access(store)
        observer = survey.observer
        if survey.mailbox is not None:  # it knows the invitation of a friend who has only used the mailbox
            memory = survey.mailbox.network.membership.memory
        # a peer that has chosen no name is shown under one that is made from its id
        names = {peer_id: friendly_name(peer_id) for peer_id in memory.met} | read_names(store)
        key = find_peer(peer, observer.seen() if observer else (), names)
        check_other(key, keypair)
        state_removal_cost(home, config, key, survey, keeps_model=not is_check)
        if is_check:
            print(f"Nothing was changed; without --check {key} is removed")
            return
        members = observer.network.membership if observer else Membership()
        members.enter(config, memory)
        keep = functools.partial(_keep_notice, store, members)
        if observer is None:
            members.remove(keypair, key, keep)
            print(f"{key} is removed, but no peer of the run answers now: your peer notifies them when it runs")
        else:
            if config.is_private and (not survey.is_running or keypair.peer_id in observer.network.directory.resting()):
                _fetch_last_copy(observer, key, home)
            told = observer.network.run(observer.network.notices.remove(keypair, key, keep))
            print(f"{key} is removed; notified {told} peer{'' if told == 1 else 's'}, which will notify the others")
        if survey.mailbox is not None:
            survey.mailbox.network.membership.take(members.signed_notice)
            survey.mailbox.deposit_changes(print)
    if invitation := members.open_invitation_of(key):
        print(runnable(f"Its invitation is for a crowd and stays valid.\nswarm remove {invitation}"))
        print("withdraws it, and also removes all who came with it and whom your peer has not met.")


def _fetch_last_copy(observer: Observer, member: str, home: Home) -> None:
    """Get the model from a member that alone has it, since its work is out of reach once it is removed."""
    network = observer.network
    store = home.run_store(observer.run.run_id)
    holders = [peer_id for peer_id, status in network.directory.alive().items() if status.held()]
    if holders == [member]:
        fetch = fetch_further_state(network.endpoint, member, observer.run, store, ticket=network.membership.ticket)
    elif not holders and member in network.directory.resting():
        fetch = fetch_if_further(network, member, observer.run, store)
    else:
        return
    try:
        if model := network.run(fetch):
            print(runnable(f"Received {model}. To discard that work: swarm run rollback"), file=sys.stderr)
    except SwarmError as error:
        print(f"warning: only that peer has its newest work: {error.summary}", file=sys.stderr)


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


def _keep_notice(store: RunStore, members: Membership, signed: bytes) -> None:
    """Save the notice before anybody hears of it. The owner needs no ticket. Raises HomeError."""
    try:
        save_access(store, members.memory.model_copy(update={"ticket": "", "notice": signed.decode()}))
    except HomeError as error:
        raise type(error)("nobody was removed", why=error.summary, do=error.do) from None


def make_parser() -> argparse.ArgumentParser:
    parser = CommandParser("remove", __doc__)
    parser.add_argument("peer", metavar="PEER", help="its name or id, or the id of an invitation")
    parser.add_argument("--check", action="store_true", help="show what the removal would cost, and stop")
    parser.add_argument("--run-id", metavar="ID", help="which run, if there are several")
    parser.add_home()
    add_join_timeout(parser)
    return parser
