"""Calls to a board (board.py). They raise NetworkError."""

import contextlib
import secrets
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path
from typing import Any

from swarm.errors import PeerGone
from swarm.groups.board import GROUP_PROTOCOL, MAX_POST_BYTES, Letters, Roll
from swarm.groups.letters import MAX_LETTER_BYTES, Card
from swarm.network.access.membership import Membership
from swarm.network.nat.dial_chain import install_dial_chain
from swarm.network.nat.relayed_links import RelayedLinks
from swarm.network.transport.body_budget import BodyBudget
from swarm.network.transport.daemon import start_daemon
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.greeting import Mismatches
from swarm.network.transport.tls import TlsIdentity
from swarm.network.wire.frames import parse_json
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import best_maddrs, is_forwarded, located_forwarders
from swarm.network.wire.records import parse
from swarm.network.wire.relay_address import is_relayed

BOARD_CALL_S = 15.0


def board_maddrs(join_maddrs: list[str], owner: str) -> list[str]:
    """Where members wait: at the owner's rendezvous peers, or else at its own peer."""
    own = [maddr for maddr in join_maddrs if maddr.endswith(f"/{owner}") and not is_forwarded(maddr)]
    relayed = filter(is_relayed, join_maddrs)
    return list(dict.fromkeys(located_forwarders(join_maddrs)))[:4] or [*best_maddrs(own), *relayed]


def by_peer(maddrs: Iterable[str]) -> dict[str, list[str]]:
    """Peer id -> its addresses, in the order given."""
    found: dict[str, list[str]] = {}
    for maddr in dict.fromkeys(maddrs):
        found.setdefault(maddr.rpartition("/")[2], []).append(maddr)
    return found


@contextlib.asynccontextmanager
async def outgoing_endpoint(
    folder: Path, relay: str = "", mismatches: Mismatches | None = None
) -> AsyncIterator[Endpoint]:
    """An endpoint that listens nowhere. It has a temporary identity, since the user's peer may be running."""

    keypair = Keypair(secrets.token_bytes(32))
    daemon = await start_daemon(
        keypair, folder=folder, listen=[], announce=[], accept_incoming=False, share_contacts=False
    )
    endpoint = Endpoint(
        daemon,
        keypair.peer_id,
        clock=time.time,
        budget=BodyBudget(limit=MAX_POST_BYTES),
        membership=Membership(),
        protocol=GROUP_PROTOCOL,
        mismatches=mismatches,
    )
    relayed = RelayedLinks(keypair, TlsIdentity(keypair, daemon.folder))
    install_dial_chain(endpoint, relayed)
    try:
        await relayed.use(relay)
        yield endpoint
    finally:
        await endpoint.stop()
        await relayed.stop()
        await daemon.stop()


async def fetch_letter(endpoint: Endpoint, maddrs: list[str], card: Card, problem: str = "") -> bytes:
    """The sealed letter on the board with these addresses; empty if it has none."""
    return await _call(endpoint, maddrs, "group_wait", card.model_dump() | {"problem": problem}, b"", MAX_LETTER_BYTES)


async def post_letters(
    endpoint: Endpoint, maddrs: list[str], *, ticket: str, version: str = "", letters: Mapping[str, str] | None = None
) -> Roll:
    """Post the owner's letters to a board, as `Board.post` describes. `ticket`: the owner's, or that of its guest."""
    body = b"" if letters is None else Letters(by_member=dict(letters)).model_dump_json().encode()
    header = {"ticket": ticket, "version": version}
    return parse(Roll, parse_json(await _call(endpoint, maddrs, "group_post", header, body, MAX_POST_BYTES)))


async def _call(
    endpoint: Endpoint, maddrs: list[str], method: str, header: dict[str, Any], body: bytes, max_answer: int
) -> bytes:
    link = await endpoint.link_to(maddrs[0].rpartition("/")[2], maddrs=maddrs)
    try:
        return (await link.call(method, header, body, deadline_s=BOARD_CALL_S, max_answer=max_answer))[1]
    except PeerGone:
        link.close("the board does not answer")
        raise
