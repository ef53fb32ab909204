"""The command with which a friend joins the group of a home folder's owner."""

from swarm.errors import ConfigError
from swarm.groups.board_client import board_maddrs
from swarm.groups.letters import MAX_MEMBERS
from swarm.groups.owned_group import OwnedGroup
from swarm.home.home import Home
from swarm.network.access.invitation_word import Invitation
from swarm.network.access.tickets import decode
from swarm.network.wire.keys import Keypair, friendly_name
from swarm.network.wire.maddr import located_forwarders
from swarm.peer.invitations.invitation import invitation_maddrs


def group_invitation(home: Home, *, name: str, until: float, uses: int) -> tuple[Invitation, str]:
    """The invitation, and the id with which the owner withdraws it. Raises SwarmError."""
    if uses > MAX_MEMBERS:
        raise ConfigError(f"a group has at most {MAX_MEMBERS} members", do="invite a crowd to one run, without --group")
    keypair = Keypair(home.key_bytes())
    group = OwnedGroup(home.path)
    if not (boards := board_maddrs(invitation_maddrs(home), keypair.peer_id)):
        raise ConfigError(
            "members could not reach you yet",
            why="your peer has no address at which they can wait",
            do="start a run first; behind a router, with --relay or --rendezvous",
        )
    ticket = group.invite(keypair, until=until, uses=uses)
    group.remember_rendezvous(located_forwarders(home.join_maddrs))
    sender = home.remembered_name(None) or friendly_name(keypair.peer_id)
    return Invitation(boards, ticket, name, sender), decode(ticket)[0].holder
