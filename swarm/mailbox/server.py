"""Answers the members of private runs from a rendezvous peer's mailbox (store.py).

    mailbox_open     {ticket, generation} + notice     ->  {generation, members, awaits_owner, notice_bytes} + notice
                                                           + index
    mailbox_uses     JSON: the invitation of each peer that the caller has admitted
    mailbox_read     {piece}                           ->  the piece
    mailbox_claim    the ids of pieces                 ->  a byte for each: whether it is there
    mailbox_begin    {size, may_evict}
    mailbox_write    a piece
    mailbox_commit   {after, pieces} + their ids + index  ->  {is_stored}

The ticket selects the box, so that only members reach it, and the owner's removal notice shuts removed members out.
An invitation admits as many people as it was made for (invitation_uses.py).
"""

import asyncio
import logging
import time
from collections.abc import Callable, Collection
from typing import Annotated, Any

from pydantic import Field

from swarm.errors import BadMessage, HomeError, PeerRefused
from swarm.mailbox.invitation_uses import InvitationUses
from swarm.mailbox.store import MAX_INDEX_BYTES, MAX_PIECES, PIECE_BYTES, PIECE_ID_BYTES, MailboxStore, split_piece_ids
from swarm.network.access.membership import MAX_MET, MAX_NOTICE_BYTES, Membership
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, PEERS, Ticket, decode
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.background_tasks import BackgroundTasks, shield
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import PeerIdText, Strict, parse

MAILBOX_HINT = "mailbox"
"""This hint is in the greeting of a peer that has a mailbox. Other rendezvous peers are sent no tickets"""
BOX_CALLS, PIECE_CALLS = CallRate(2.0, burst=30), CallRate(200.0, burst=200)
MAX_LISTED_MEMBERS = 16
MAX_USES_BYTES = 120 * MAX_MET
EXPIRE_EVERY_S = 3600.0

PieceId = Annotated[str, Field(pattern=rf"^[0-9a-f]{{{2 * PIECE_ID_BYTES}}}$")]
BoxGeneration = Annotated[int, Field(ge=0, lt=2**53)]

log = logging.getLogger(__name__)


class _OpenRequest(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    generation: BoxGeneration
    """The generation whose index the caller has"""


class Uses(Strict):
    invitations: Annotated[dict[PeerIdText, PeerIdText], Field(max_length=MAX_MET)]
    """The invitations, by the peers that have used them"""


class _Read(Strict):
    piece: PieceId


class _Begin(Strict):
    size: Annotated[int, Field(ge=0, lt=2**53)]
    may_evict: bool = True


class _Commit(Strict):
    after: BoxGeneration
    pieces: Annotated[int, Field(ge=0, le=MAX_PIECES)]


class MailboxServer:
    """Answers the requests to a mailbox. It runs on the network's event loop.

    `owners`: the ids of the peers whose runs are kept; empty: anybody's."""

    def __init__(self, endpoint: Endpoint, store: MailboxStore, *, owners: Collection[str] = ()) -> None:
        self._endpoint = endpoint
        self._store = store
        self._owners = owners
        self._opened: dict[str, Ticket] = {}
        """The ticket with which each linked peer was admitted to a box"""
        self._disk = asyncio.Lock()
        self._admission = asyncio.Lock()
        self._background = BackgroundTasks()
        commit_bytes = MAX_PIECES * PIECE_ID_BYTES + MAX_INDEX_BYTES
        endpoint.hints[MAILBOX_HINT] = 1
        endpoint.register_handler("mailbox_open", self._on_open, rate=BOX_CALLS, max_body=MAX_NOTICE_BYTES)
        endpoint.register_handler("mailbox_uses", self._on_uses, rate=BOX_CALLS, max_body=MAX_USES_BYTES)
        endpoint.register_handler("mailbox_read", self._on_read, rate=PIECE_CALLS, steady=True)
        endpoint.register_handler("mailbox_claim", self._on_claim, rate=BOX_CALLS, max_body=MAX_PIECES * PIECE_ID_BYTES)
        endpoint.register_handler("mailbox_begin", self._on_begin, rate=BOX_CALLS)
        endpoint.register_handler("mailbox_write", self._on_write, rate=PIECE_CALLS, max_body=PIECE_BYTES)
        endpoint.register_handler("mailbox_commit", self._on_commit, rate=BOX_CALLS, max_body=commit_bytes)
        endpoint.subscribe(on_link_closed=self._close)
        self._background.spawn(self._expire_forever())

    async def _on_open(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(_OpenRequest, header)
        store = self._store
        ticket = decode(asked.ticket)[0]
        if ticket.chain not in PEERS or ticket.holder != link.peer_id:
            raise PeerRefused("that is not the ticket of this peer")
        if self._owners and ticket.owner not in self._owners:
            raise PeerRefused(f"the mailbox keeps no runs of {ticket.owner}; its operator can add that id")
        name = _box_name(ticket)
        members = Membership()
        members.expect(ticket)
        async with self._admission:  # or an older notice could overwrite a newer one
            if stored := await self._on_disk(store.notice, name):
                members.take(stored)
            if body and members.take(body):
                await self._on_disk(store.save_notice, name, body)
                for peer_id in self._others_in(name, link):
                    self._close(peer_id)  # they show their tickets again
            notice = members.signed_notice
            refusal = members.admit(link.peer_id, asked.ticket)
            refusal = refusal or await self._change_uses(name, lambda uses: uses.admit(ticket, time.time()))
            if refusal or self._opened.get(link.peer_id) != ticket:
                self._close(link.peer_id)
            if refusal:
                return {"refusal": refusal, "notice_bytes": len(notice)}, notice
            self._opened[link.peer_id] = ticket
            awaits_owner = await self._change_uses(name, lambda uses: uses.awaits_owner)
        await self._on_disk(store.mark_used, name)
        head = await self._on_disk(store.head, name)
        self._check_backlog(link)
        others = self._others_in(name, link)
        answer = {"generation": head.generation, "members": others[:MAX_LISTED_MEMBERS], "notice_bytes": len(notice)}
        answer["awaits_owner"] = awaits_owner
        return answer, notice + (b"" if head.generation == asked.generation else head.index)

    async def _on_uses(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        name = self._box_of(link)
        teller = self._opened[link.peer_id]
        used = parse(Uses, parse_json(body)).invitations
        async with self._admission:
            await self._change_uses(name, lambda uses: uses.add(used, teller, time.time()))
        return {}, b""

    async def _change_uses[T](self, name: str, change: Callable[[InvitationUses], T]) -> T:
        """Store the change before it takes effect, and shut out those who have lost their place by it."""
        stored = await self._on_disk(self._store.uses, name)
        uses = InvitationUses.load(stored, await self._on_disk(self._store.last_use, name))
        result = change(uses)
        if (record := uses.model_dump_json().encode()) != stored:
            await self._on_disk(self._store.save_uses, name, record)
            for peer_id, ticket in list(self._opened.items()):
                if _box_name(ticket) == name and uses.admit(ticket, time.time()):
                    self._close(peer_id)
        return result

    def _others_in(self, name: str, link: Link) -> list[str]:
        return [one for one, ticket in self._opened.items() if _box_name(ticket) == name and one != link.peer_id]

    async def _on_read(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        content = await self._on_disk(self._store.read, self._box_of(link), parse(_Read, header).piece)
        self._check_backlog(link)
        return {}, content

    async def _on_claim(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        found = await self._on_disk(self._store.claim, self._box_of(link), link.peer_id, split_piece_ids(body))
        return {}, bytes(found)

    async def _on_begin(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(_Begin, header)
        name = self._box_of(link)
        ticket = self._opened[link.peer_id]
        await self._on_disk(self._store.begin, name, link.peer_id, asked.size, asked.may_evict)
        async with self._admission:  # a new box has its record before its content
            await self._change_uses(name, lambda uses: uses.admit(ticket, time.time()))
        return {}, b""

    async def _on_write(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        await self._on_disk(self._store.write, self._box_of(link), link.peer_id, body)
        return {}, b""

    async def _on_commit(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(_Commit, header)
        end = asked.pieces * PIECE_ID_BYTES
        if not 0 < len(body) - end <= MAX_INDEX_BYTES:
            raise BadMessage("a head whose index is missing or too long")
        is_stored = await self._on_disk(
            self._store.commit,
            self._box_of(link),
            link.peer_id,
            after=asked.after,
            pieces=split_piece_ids(body[:end]),
            index=body[end:],
        )
        return {"is_stored": is_stored}, b""

    def _box_of(self, link: Link) -> str:
        if link.peer_id not in self._opened:
            raise PeerRefused("no box is open")
        return _box_name(self._opened[link.peer_id])

    def _check_backlog(self, link: Link) -> None:
        if self._endpoint.waiting_bytes(link.peer_id) > PIECE_BYTES:
            raise PeerRefused("earlier responses have not been read")

    def _close(self, peer_id: str) -> None:
        if (ticket := self._opened.pop(peer_id, None)) is not None:
            self._background.spawn(self._on_disk(self._store.end_upload, _box_name(ticket), peer_id))

    async def _expire_forever(self) -> None:
        while True:
            await asyncio.sleep(EXPIRE_EVERY_S)
            await self._on_disk(self._store.expire)

    async def _on_disk[**P, T](self, function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
        """Call the store in a thread, one call at a time, even if the caller is cancelled meanwhile."""
        await self._disk.acquire()
        work = asyncio.ensure_future(asyncio.to_thread(function, *args, **kwargs))
        work.add_done_callback(lambda _: self._disk.release())
        try:
            return await shield(work)
        except (HomeError, OSError) as error:  # its text has paths of this machine
            log.warning("the mailbox cannot use its disk: %s", error)
            raise PeerRefused("the disk of the mailbox is full or has failed") from None


def _box_name(ticket: Ticket) -> str:
    return f"{ticket.owner}.{ticket.run_id}"
