"""Tickets, with which peers prove that they may take part in a run for invited people.

A ticket is a chain of grants. The run's owner signs the first one, and the key in each grant signs the next one:

    owner -> member -> peer                         a friend of the owner
    owner -> delegate -> peer -> member -> peer     a friend of someone who may invite others
    ... -> peer -> guest                            a command of that peer, such as `swarm monitor`

"member" and "delegate" are invitations: fresh keys, whose secrets are in the lines that friends get. A friend's peer
signs its own id with that key. So every peer can check a ticket by itself, even while its signers are offline. A ticket
does not show how many others have used the same invitation; membership.py counts them.

A ticket is written as one word of lowercase letters and digits, because chat programs and shells change other
characters.
"""

import base64
import binascii
import functools
import re
import struct
import time
from collections.abc import Iterator
from typing import Annotated, Literal

from pydantic import Field

from swarm.errors import BadMessage
from swarm.network.wire.keys import Keypair, key_of_peer_id, peer_id_of_key, verify
from swarm.network.wire.records import PeerIdText, RunId, Strict, parse

MAX_WORD_CHARACTERS = 1000
MAX_USES = 50_000
"""The limit on the uses of one invitation"""
GUEST_S = 24 * 3600
"""How long a guest's key is valid"""
AHEAD_S = 60
"""How far a date may be in the future, because clocks differ"""

GrantKind = Literal["member", "delegate", "peer", "guest"]
GRANT_KINDS: tuple[GrantKind, ...] = ("member", "delegate", "peer", "guest")
INVITATIONS = ("member",), ("delegate",), ("delegate", "peer", "member")
"""Chains that end with an invitation: delegates invite members only, so no ticket has more than two invitations"""
PEERS = (), *((*chain, "peer") for chain in INVITATIONS)
"""The chains that end with a peer. The empty one is the owner's"""
GUESTS = tuple((*chain, "guest") for chain in PEERS)

_VERSION = 1
_GRANT = struct.Struct("!B32sIH")
_KEY_BYTES = _SECRET_BYTES = 32
_SIGNATURE_BYTES = 64


class Grant(Strict):
    """A permission for `key`, signed by the previous key in the chain."""

    kind: GrantKind
    key: PeerIdText
    date: Annotated[int, Field(ge=0, lt=2**32)]
    """Unix time in seconds. For a peer: when it used the invitation; otherwise when the grant expires"""
    uses: Annotated[int, Field(ge=0, le=MAX_USES)] = 0
    """The number of peers that an invitation admits"""
    signature: Annotated[bytes, Field(min_length=_SIGNATURE_BYTES, max_length=_SIGNATURE_BYTES)]


class Ticket(Strict):
    run_id: RunId
    owner: PeerIdText
    grants: tuple[Grant, ...] = ()

    @property
    def chain(self) -> tuple[str, ...]:
        return tuple(grant.kind for grant in self.grants)

    @property
    def holder(self) -> str:
        """The peer id that the ticket is for."""
        return self.grants[-1].key if self.grants else self.owner

    @property
    def person(self) -> str:
        """The peer that the ticket belongs to; for a guest, the peer that signed its key."""
        return next((grant.key for grant in reversed(self.grants) if grant.kind == "peer"), self.owner)

    def entries(self) -> Iterator[tuple[str, Grant, list[str]]]:
        """Yield, for each peer in the chain, its id, the invitation that it used, and the keys that it depends on.
        These are all earlier keys except the owner's, and the last of them is the invitation's."""
        keys = [grant.key for grant in self.grants]
        for index, grant in enumerate(self.grants):
            if grant.kind == "peer":
                yield grant.key, self.grants[index - 1], keys[:index]

    def grant(self, keypair: Keypair, kind: GrantKind, key: str, *, date: float, uses: int = 0) -> Ticket:
        """This ticket with one more grant, signed by its holder's `keypair`. Raises BadMessage if its holder may not
        grant that."""
        assert keypair.peer_id == self.holder
        signature = keypair.sign(_signed(self.run_id, kind, key, int(date), uses))
        grant = {"kind": kind, "key": key, "date": int(date), "uses": uses, "signature": signature}
        return _checked(parse(Ticket, {**dict(self), "grants": (*self.grants, parse(Grant, grant))}))

    def check_dates(self, now: float) -> None:
        """Raise BadMessage if an invitation was used after it expired, or if a date is in the future."""
        used_at = now
        for grant in reversed(self.grants):
            if grant.kind == "peer":
                used_at = grant.date
                if used_at > now + AHEAD_S:
                    raise BadMessage("the ticket is dated in the future", why="a clock is wrong")
            elif used_at > grant.date:
                what = "ticket" if grant.kind == "guest" else "invitation"
                end = time.strftime("%Y-%m-%d %H:%M", time.gmtime(grant.date))
                raise BadMessage(f"the {what} has expired", why=f"it was valid until {end} UTC", do="ask for a new one")


def encode(ticket: Ticket, secret: bytes = b"") -> str:
    """The ticket as a word. `secret`: for an unused invitation, its 32-byte private key."""
    run_id = ticket.run_id.encode()
    data = (
        bytes([_VERSION, len(run_id)])
        + run_id
        + key_of_peer_id(ticket.owner)
        + b"".join(_packed(grant.kind, grant.key, grant.date, grant.uses) + grant.signature for grant in ticket.grants)
        + secret
    )
    return base64.b32encode(data).decode().rstrip("=").lower()


@functools.lru_cache(maxsize=2048)
def decode(word: str) -> tuple[Ticket, bytes]:
    """The ticket in a word, and the secret of its invitation; the secret is empty if the ticket is a peer's.

    Raises BadMessage if anything in it is damaged or forged. Dates and the presenter are not checked."""
    if not re.fullmatch(f"[a-z2-7]{{1,{MAX_WORD_CHARACTERS}}}", word):
        raise _damaged("it is too long, or has characters other than a-z and 2-7")
    try:
        data = base64.b32decode(word.upper() + "=" * (-len(word) % 8))
    except binascii.Error:
        raise _damaged("a part is missing") from None
    start = 2 + (data[1] if len(data) > 1 else 0)
    if data[0] != _VERSION or len(data) < start + _KEY_BYTES:
        raise _damaged("it is of another version, or a part is missing")
    owner = data[start : start + _KEY_BYTES]
    rest = data[start + _KEY_BYTES :]
    size = _GRANT.size + _SIGNATURE_BYTES
    num_grants, rest_bytes = divmod(len(rest), size)
    if rest_bytes not in (0, _SECRET_BYTES):
        raise _damaged("a part is missing")
    try:
        ticket = parse(
            Ticket,
            {
                "run_id": data[2:start].decode(errors="replace"),
                "owner": peer_id_of_key(owner),
                "grants": tuple(_unpacked(rest[size * index : size * (index + 1)]) for index in range(num_grants)),
            },
        )
    except IndexError, ValueError:
        raise _damaged("a grant has an unknown kind or an invalid key") from None
    secret = rest[size * num_grants :]
    if encode(ticket, secret) != word:
        raise _damaged("its last letter is wrong")
    if bool(secret) != (ticket.chain in INVITATIONS) or (secret and Keypair(secret).peer_id != ticket.holder):
        raise _damaged("its secret is missing or of another invitation")
    return _checked(ticket), secret


def _checked(ticket: Ticket) -> Ticket:
    """Return the ticket if it is valid. Raises BadMessage if a grant is not signed by the key before it, or allows what
    that key may not allow."""
    if ticket.chain not in (*INVITATIONS, *PEERS, *GUESTS):
        raise BadMessage("the ticket grants what its signer may not grant", why=" -> ".join(("owner", *ticket.chain)))
    signer = ticket.owner
    for grant in ticket.grants:
        if (grant.uses > 0) != (grant.kind in ("member", "delegate")):
            raise _damaged("only an invitation can be used, and at least once")
        if not verify(signer, _signed(ticket.run_id, grant.kind, grant.key, grant.date, grant.uses), grant.signature):
            raise _damaged("a signature is wrong")
        signer = grant.key
    return ticket


def _signed(run_id: str, kind: GrantKind, key: str, date: int, uses: int) -> bytes:
    return b"swarm ticket\0" + run_id.encode() + b"\0" + _packed(kind, key, date, uses)


def _packed(kind: GrantKind, key: str, date: int, uses: int) -> bytes:
    return _GRANT.pack(GRANT_KINDS.index(kind), key_of_peer_id(key), date, uses)


def _unpacked(data: bytes) -> Grant:
    kind, key, date, uses = _GRANT.unpack_from(data)
    return parse(
        Grant,
        {
            "kind": GRANT_KINDS[kind],
            "key": peer_id_of_key(key),
            "date": date,
            "uses": uses,
            "signature": data[_GRANT.size :],
        },
    )


def _damaged(why: str) -> BadMessage:
    return BadMessage("the ticket is damaged", why=why, do="copy the whole line again")
