"""The calls of an owner's commands to the boards of its group."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping

from swarm.errors import BadMessage
from swarm.groups.board import Roll
from swarm.groups.board_client import by_peer, outgoing_endpoint, post_letters
from swarm.groups.letters import GROUP_ID, Letter, seal_letter
from swarm.groups.owned_group import OwnedGroup
from swarm.home.control_socket import NotRunning, ask_peer
from swarm.home.home import Home
from swarm.network.access.tickets import GUEST_S, Ticket, encode
from swarm.network.wire.keys import Keypair


async def call_boards(home: Home, letters: Mapping[str, str] | None = None) -> list[Roll]:
    """The rolls of the boards that answer. `letters` replace those that they have."""
    group = OwnedGroup(home.path)
    keypair = Keypair(home.key_bytes())
    boards = by_peer(group.rendezvous())
    with contextlib.suppress(NotRunning):
        ask_peer(home.path, "status")
        boards |= by_peer(maddr for maddr in home.join_maddrs if maddr.endswith(f"/{keypair.peer_id}"))
    async with outgoing_endpoint(group.folder) as endpoint:
        root = Ticket(run_id=GROUP_ID, owner=keypair.peer_id)
        ticket = encode(root.grant(keypair, "guest", endpoint.peer_id, date=time.time() + GUEST_S))
        calls = (post_letters(endpoint, maddrs, ticket=ticket, letters=letters) for maddrs in boards.values())
        answers = await asyncio.gather(*calls, return_exceptions=True)
    return [answer for answer in answers if not isinstance(answer, BaseException)]


def withdraw_from_group(home: Home, run_id: str, say: Callable[[str], None]) -> None:
    """If the newest letters are about this run, replace them by letters that name no run. Raises SwarmError."""
    group = OwnedGroup(home.path)
    keypair = Keypair(home.key_bytes())
    letters = {}
    roster = group.roster()
    if not roster.cards or (roster.run_id or home.last_run_id) != run_id:
        return
    group.save_roster(roster := roster.with_new_letters(GROUP_ID))
    for member in roster.cards.keys() - group.removed():
        with contextlib.suppress(BadMessage):
            letters[member] = seal_letter(Letter(number=roster.number), keypair, roster.cards[member]).hex()
    if asyncio.run(call_boards(home, letters)):
        say("It is withdrawn from your group")
    else:
        say("No rendezvous peer answers, so members of your group may train it until you start your next run")
