"""A board holds the cards of a group's members, and the owner's newest letter to each of them (letters.py).

    group_wait   a card, with {problem}                 ->  the letter for that member, if there is one
    group_post   {ticket, version} + letters, or none   ->  the roll: version, who is online, cards

Rendezvous peers have a board, and so has the peer of a group's owner. It lives in memory: members repeat their cards
every few seconds, and the owner posts its letters again whenever the board's version changes.
"""

import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Annotated, Any

from pydantic import Field

from swarm.errors import PeerRefused
from swarm.groups.letters import GROUP_ID, MAX_LETTER_BYTES, MAX_MEMBERS, Card
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, decode
from swarm.network.transport.endpoint import Endpoint
from swarm.network.transport.incoming_requests import Answer
from swarm.network.transport.link import Link
from swarm.network.wire.call_rates import CallRate
from swarm.network.wire.frames import parse_json
from swarm.network.wire.records import PeerIdText, Strict, parse
lazy from swarm.network.network import Network

GROUP_PROTOCOL = "/swarm/group/1"
BOARD_CALLS = CallRate(2.0, burst=20)
ONLINE_S = 15.0
MAX_PROBLEM_CHARS = 100
MAX_GROUPS, MAX_CARDS = 100, 2 * MAX_MEMBERS
"""The least recently used ones make room. There are more cards than members, because refused peers have one too"""
MAX_POST_BYTES = MAX_CARDS * (2 * MAX_LETTER_BYTES + 100)

SealedHex = Annotated[str, Field(max_length=2 * MAX_LETTER_BYTES, pattern="^([0-9a-f]{2})*$")]
Problem = Annotated[str, Field(max_length=MAX_PROBLEM_CHARS)]


class _WaitHeader(Strict):
    problem: Problem = ""


class _PostHeader(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    version: Annotated[str, Field(max_length=32)] = ""


class Letters(Strict):
    by_member: Annotated[dict[PeerIdText, SealedHex], Field(max_length=MAX_CARDS)]


class Roll(Strict):
    """A board's answer to the owner."""

    version: Annotated[str, Field(max_length=32)]
    online: Annotated[list[PeerIdText], Field(max_length=MAX_CARDS)]
    cards: Annotated[list[Card], Field(max_length=MAX_CARDS)]
    """The members' cards. The list is empty if the owner has this version already"""
    problems: Annotated[dict[PeerIdText, Problem], Field(max_length=MAX_CARDS)] = {}
    """Why online members do not take part"""


@dataclass
class _PostedGroup:
    version: str = field(default_factory=lambda: secrets.token_hex(8))
    cards: dict[str, tuple[Card, float, str]] = field(default_factory=dict)
    """Each member's card, when it last asked, and its problem, with the most recent member last"""
    letters: dict[str, str] = field(default_factory=dict)


class Board:
    """Holds a group's letters until its members fetch them. It runs on the network's event loop."""

    def __init__(self, *, only_owner: str | None = None, clock: Callable[[], float] = time.monotonic) -> None:
        self._only_owner = only_owner
        self._clock = clock
        self._groups: dict[str, _PostedGroup] = {}

    async def start(self, network: Network) -> Endpoint:
        """Serve this board on an endpoint of its own, and return that. Raises NetworkError."""
        endpoint = network.add_endpoint(GROUP_PROTOCOL)
        self.serve(endpoint)
        await network.start_endpoint(endpoint)
        return endpoint

    def serve(self, endpoint: Endpoint) -> None:
        """Answer the board's requests on `endpoint`, which must speak `GROUP_PROTOCOL`."""
        endpoint.register_handler("group_wait", self._on_wait, rate=BOARD_CALLS)
        endpoint.register_handler("group_post", self._on_post, rate=BOARD_CALLS, max_body=MAX_POST_BYTES)

    def wait(self, card: Card, problem: str = "") -> bytes:
        """Note that a member is online, and return its letter. Raises NetworkError."""
        ticket = card.verified_ticket()
        group = self._group(ticket.owner)
        if group.cards.pop(ticket.holder, (None,))[0] != card:
            group.version = secrets.token_hex(8)
        if len(group.cards) >= MAX_CARDS:
            del group.cards[next(iter(group.cards))]
        group.cards[ticket.holder] = card, self._clock(), problem
        return bytes.fromhex(group.letters.get(ticket.holder, ""))

    def post(self, owner: str, known_version: str, letters: Mapping[str, str] | None) -> Roll:
        """Replace the group's letters, unless `letters` is None."""
        group = self._group(owner)
        since = self._clock() - ONLINE_S
        if letters is not None:
            group.letters = dict(letters)
        online = [member for member, (_, seen_at, _) in group.cards.items() if seen_at >= since]
        cards = [] if known_version == group.version else [card for card, *_ in group.cards.values()]
        problems = {member: problem for member in online if (problem := group.cards[member][2])}
        return Roll(version=group.version, online=online, cards=cards, problems=problems)

    def _group(self, owner: str) -> _PostedGroup:
        if self._only_owner not in (None, owner):
            raise PeerRefused("this peer does not serve that group")
        group = self._groups.pop(owner, None) or _PostedGroup()
        if len(self._groups) >= MAX_GROUPS:
            del self._groups[next(iter(self._groups))]
        self._groups[owner] = group
        return group

    async def _on_wait(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        return {}, self.wait(parse(Card, header), parse(_WaitHeader, header).problem)

    async def _on_post(self, link: Link, header: dict[str, Any], body: bytes) -> Answer:
        asked = parse(_PostHeader, header)
        ticket = decode(asked.ticket)[0]
        ticket.check_dates(time.time())
        if ticket.run_id != GROUP_ID or ticket.chain not in ((), ("guest",)) or ticket.holder != link.peer_id:
            raise PeerRefused("only a group's owner may post")
        letters = parse(Letters, parse_json(body)).by_member if body else None
        return {}, self.post(ticket.owner, asked.version, letters).model_dump_json().encode()
