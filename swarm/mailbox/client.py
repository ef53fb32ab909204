"""A member's calls to the box of its run (server.py). All methods run on the network's event loop, and raise
NetworkError."""

import asyncio
import contextlib
import itertools
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Annotated, Any

from pydantic import Field

from swarm.errors import BadMessage, ConfigError, PeerGone, PeerRefused
from swarm.mailbox.server import MAILBOX_HINT, MAX_LISTED_MEMBERS, PIECE_CALLS, BoxGeneration, Uses
from swarm.mailbox.store import MAX_INDEX_BYTES, PIECE_BYTES, piece_id
from swarm.network.access.membership import MAX_NOTICE_BYTES, Membership
from swarm.network.nat.rendezvous import RendezvousLinks
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.maddr import peer_id_of, through
from swarm.network.wire.records import PeerIdText, Strict, parse

FIND_MAILBOX_S, MAILBOX_CALL_S = 10.0, 120.0


class _Opened(Strict):
    notice_bytes: Annotated[int, Field(ge=0, le=MAX_NOTICE_BYTES)]
    refusal: Annotated[str, Field(max_length=500)] = ""
    generation: BoxGeneration = 0
    awaits_owner: bool = False
    members: Annotated[list[PeerIdText], Field(max_length=MAX_LISTED_MEMBERS)] = []


@dataclass(frozen=True)
class OpenedBox:
    generation: int
    """0: the box is empty"""
    index: bytes
    """The index, which is empty if the caller has this generation already"""
    members: dict[str, str]
    """The addresses of the other members that are online, through the rendezvous peer"""


class MailboxClient:
    def __init__(self, rendezvous: RendezvousLinks, membership: Membership) -> None:
        self._rendezvous = rendezvous
        self._membership = membership
        self._link: Link | None = None
        self._told: tuple[Link | None, dict[str, str]] | None = None
        """The uses of invitations that the box has from this peer, and the link that they were sent on"""
        self.host = ""
        """The host of the mailbox that was found last, or an empty string if none was"""
        self.refusal = ""
        """Why the mailbox has not admitted this peer at the last `open`"""
        self.awaits_owner = False
        """Whether the box is from an earlier release, and admits new people only after `tell_uses`"""

    async def find(self) -> bool:
        """Whether a rendezvous peer has a mailbox. Of several, all members choose the one with the lowest id. Raises
        PeerGone if that is unknown because one of them does not answer."""
        maddrs = {peer_id_of(maddr): maddr for maddr in self._rendezvous.maddrs}
        dials = (asyncio.wait_for(self._rendezvous.link_to(peer_id), FIND_MAILBOX_S) for peer_id in sorted(maddrs))
        results = await asyncio.gather(*dials, return_exceptions=True)
        self._link = next((one for one in results if isinstance(one, Link) and one.hints.get(MAILBOX_HINT)), None)
        if self._link is not None:
            self.host = maddrs[self._link.peer_id].split("/")[2]
        elif not all(isinstance(one, Link) for one in results):
            raise PeerGone("the rendezvous peer does not answer")
        return self._link is not None

    async def open(self, known_generation: int) -> OpenedBox:
        """Show this peer's ticket, and exchange removal notices. Call it after `find`, and before other methods."""
        members = self._membership
        header, body = await self._call(
            "mailbox_open",
            {"ticket": members.ticket, "generation": known_generation},
            members.signed_notice,
            max_answer=MAX_NOTICE_BYTES + MAX_INDEX_BYTES,
        )
        opened = parse(_Opened, header)
        if opened.notice_bytes:
            members.take(body[: opened.notice_bytes])
        self.refusal = opened.refusal
        if opened.refusal:
            raise PeerRefused(opened.refusal)
        self.awaits_owner = opened.awaits_owner
        if not opened.generation:  # an empty box keeps no record
            self._told = None
        assert self._link is not None
        via = next(maddr for maddr in self._rendezvous.maddrs if peer_id_of(maddr) == self._link.peer_id)
        others = {peer_id: through(via, peer_id) for peer_id in opened.members if _is_peer_id(via, peer_id)}
        return OpenedBox(opened.generation, body[opened.notice_bytes :], others)

    async def tell_uses(self) -> None:
        """Say who has used an invitation. Call it for a box that is not empty."""
        link = self._link
        used = self._membership.used_invitations()
        known = self._told[1] if self._told is not None and self._told[0] is link else None
        if used == known:
            return
        news = Uses(invitations=dict(used.items() - (known or {}).items()))
        with contextlib.suppress(PeerRefused):  # a mailbox with a full disk can still be read
            await self._call("mailbox_uses", {}, news.model_dump_json().encode())
            self._told = link, used

    async def reconnect(self, known_generation: int) -> None:
        """Open the box again if the link has broken."""
        if self._link is None or self._link.closed.is_set() or self._link.is_silent:
            await self.find()
            await self.open(known_generation)

    async def read(self, piece: str) -> bytes:
        await asyncio.sleep(1 / PIECE_CALLS.per_s)
        _, content = await self._call("mailbox_read", {"piece": piece}, max_answer=PIECE_BYTES)
        if piece_id(content) != piece:
            raise BadMessage("the mailbox has sent a damaged piece")
        return content

    async def claim(self, pieces: Sequence[str]) -> set[str]:
        """Add those of these pieces to this peer's upload that the box has, and return them."""
        if not pieces:
            return set()
        _, found = await self._call("mailbox_claim", {}, bytes.fromhex("".join(pieces)), max_answer=len(pieces))
        return set(itertools.compress(pieces, found))

    async def begin(self, num_bytes: int, *, may_evict: bool = True) -> None:
        await self._call("mailbox_begin", {"size": num_bytes, "may_evict": may_evict})

    async def write(self, content: bytes) -> str:
        """Upload a piece, and return its id."""
        await asyncio.sleep(1 / PIECE_CALLS.per_s)
        await self._call("mailbox_write", {}, content)
        return piece_id(content)

    async def commit(self, *, after: int, pieces: Collection[str], index: bytes) -> bool:
        """Replace the box's index. Returns False if another member has changed the box since generation `after`."""
        body = bytes.fromhex("".join(pieces)) + index
        answer, _ = await self._call("mailbox_commit", {"after": after, "pieces": len(pieces)}, body)
        return answer.get("is_stored") is True

    async def _call(self, method: str, header: dict[str, Any], body: bytes = b"", *, max_answer: int = 0) -> Answer:
        if self._link is None:
            raise PeerGone("the mailbox does not answer")
        return await self._link.call(
            method, header, body, deadline_s=MAILBOX_CALL_S, max_answer=max_answer, steady=bool(body)
        )


def _is_peer_id(via: str, peer_id: str) -> bool:
    try:
        return peer_id_of(through(via, peer_id)) == peer_id
    except ConfigError:
        return False
