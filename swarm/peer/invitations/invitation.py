"""The command with which a friend joins the run of a home folder, with a new ticket if the run needs one."""

import shlex
from dataclasses import dataclass

from swarm.config import RunConfig
from swarm.config.describe import data_names, model_name
from swarm.config.texts import balances_texts
from swarm.errors import BadMessage, ConfigError
from swarm.home.home import Home
from swarm.host.libraries.installation import as_invitation
from swarm.network.access.tickets import GrantKind, encode
from swarm.network.nat.relay_choice import chosen_relay, stored_relay
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import join_command
from swarm.network.wire.relay_address import is_relayed, through_relay
from swarm.peer.invitations.access_file import own_ticket
from swarm.peer.invitations.expected_texts import expect_text
from swarm.peer.invitations.key_file import key_for_invitation
from swarm.peer.invitations.run_key import invitation_secret
from swarm.peer.reports.model_size import describe_model
from swarm.units import format_count, printable


@dataclass(frozen=True)
class FriendLine:
    command: str
    ticket_id: str | None = None
    """What `swarm remove` takes to withdraw the ticket; None for an open run"""


def invite_line(
    home: Home, run: RunConfig, *, until: float, role: GrantKind = "member", uses: int = 1, name: str | None = None
) -> FriendLine:
    """Create an invitation's join command. `until`: when the ticket expires, in seconds since 1970. `name`: of the
    friend whom a user invites, or empty if it is unknown. Raises ConfigError if this peer may not invite."""
    if not home.join_maddrs:
        raise ConfigError("no one can join through this peer yet", why="it has no address", do="start it once")
    maddrs = invitation_maddrs(home, stored_relay(home.run_folder(run.run_id, make=False)))
    if run.access is None or run.access.join == "open":
        address_key = key_for_invitation(home, run)
        return FriendLine(as_invitation(join_command(maddrs, others=home.address_book, key=address_key)))
    keypair = Keypair(home.key_bytes())
    key = invitation_secret(run, home.run_store(run.run_id, make=False), keypair)
    invited = Keypair(key).peer_id
    try:
        invitation = own_ticket(run, home, keypair.peer_id).grant(keypair, role, invited, date=until, uses=uses)
    except BadMessage:
        who = "its owner" if role == "delegate" else "its owner and delegates"
        raise ConfigError(
            f"you cannot invite {role}s to {run.run_id}", why=f"only {who} can", do=f"ask its owner, {run.access.owner}"
        ) from None
    if name is not None and balances_texts(run) and not run.share_text:
        expect_text(home.run_store(run.run_id), invited, name, until)
    command = join_command(maddrs, others=home.address_book, ticket=encode(invitation, key))
    return FriendLine(as_invitation(command), invited)


def describe_run(run: RunConfig, parameters: int) -> str:
    """The model and its data, such as `EleutherAI/pythia-14m on bank.csv`. A model that friends cannot look up on the
    hub is described by the run's name and its size."""
    names = data_names(run)
    data = f" on {printable(', '.join(names), max_chars=100)}" if names not in ([], ["data"]) else ""
    if run.model.source is None and run.loop is None:
        if model_name(run) == run.name:  # a new model is named after its text
            size = f" of {format_count(parameters)} parameters" if parameters else ""
            return f"a model{size}{data}"
        return f"{run.name} ({describe_model(run, parameters)}){data}"
    return printable(model_name(run)) + data


def invitation_maddrs(home: Home, invited: str = "") -> list[str]:
    """The peer's addresses with the relay that is chosen now, which the peer may not have noticed yet."""
    maddrs = [one for one in home.join_maddrs if not is_relayed(one)]
    relay = chosen_relay(home.path, invited)
    return [*maddrs, through_relay(Keypair(home.key_bytes()).peer_id, relay)] if relay else maddrs


def with_name(command: str, name: str | None) -> str:
    """The join command with a name for the friend's peer."""
    if name is None:
        return command
    option = [f"--name={name}"] if name.startswith("-") else ["--name", name]
    return f"{command} {shlex.join(option)}"
