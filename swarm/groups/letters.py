"""The two messages of a group: a member's card, and the owner's letter to that member.

A group's tickets are ordinary ones (access/tickets.py) for the reserved run id `GROUP_ID`. A card shows such a ticket
and a public encryption key. A letter holds the member's own invitation to the current run. It is signed by the owner
and encrypted for one member, so the board that passes it on can neither read nor forge it.
"""

import hashlib
from typing import Annotated

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from pydantic import Field

from swarm.errors import BadMessage
from swarm.network.access.invitation_word import MAX_WORD_LENGTH
from swarm.network.access.tickets import MAX_WORD_CHARACTERS, Ticket, decode
from swarm.network.wire.frames import parse_json
from swarm.network.wire.keys import Keypair, verify
from swarm.network.wire.records import Maddr, RunId, Strict, parse

GROUP_ID = "group-000000000000"
MAX_MEMBERS = 100
MAX_LETTER_BYTES = 4096
_KEY_BYTES, _SIGNATURE_BYTES = 32, 64
_NONCE = bytes(12)
"""Each letter has a key of its own"""

Serial = Annotated[int, Field(ge=0, lt=2**53)]


class Card(Strict):
    ticket: Annotated[str, Field(max_length=MAX_WORD_CHARACTERS)]
    name: Annotated[str, Field(min_length=1, max_length=40)]
    key: Annotated[str, Field(pattern="^[0-9a-f]{64}$")]
    """X25519"""
    signature: Annotated[str, Field(pattern="^[0-9a-f]{128}$")]

    def verified_ticket(self) -> Ticket:
        """The card's ticket. Raises BadMessage unless the card is signed by the holder of a group's ticket. Dates are
        not checked."""
        ticket = decode(self.ticket)[0]
        if ticket.run_id != GROUP_ID or ticket.chain != ("member", "peer"):
            raise BadMessage("that is not a ticket for a group")
        if not verify(ticket.holder, _card_bytes(self.ticket, self.name, self.key), bytes.fromhex(self.signature)):
            raise BadMessage("a card that its member has not signed")
        return ticket


class Letter(Strict):
    number: Serial
    """The number is higher in each later letter, so that a board cannot replay an old one"""
    start: Serial = 0
    """A number that is different for each start of the owner's peer"""
    run_id: RunId = GROUP_ID
    invitation: Annotated[str, Field(max_length=MAX_WORD_LENGTH)] = ""
    """The invitation to that run as one word, or an empty string if there is no current run"""
    boards: Annotated[list[Maddr], Field(max_length=8)] = []
    """Where to ask from now on"""
    refusal: Annotated[str, Field(max_length=300)] = ""
    """Why the recipient is not a member"""
    ticket_digest: str = ""
    """The ticket's digest of the card that was refused, since its sender may have a better ticket by now"""


def ticket_digest(ticket: str) -> str:
    return hashlib.sha256(ticket.encode()).hexdigest()[:16]


def write_card(keypair: Keypair, ticket: str, name: str) -> Card:
    key = _private_key(keypair).public_key().public_bytes_raw().hex()
    return Card(ticket=ticket, name=name, key=key, signature=keypair.sign(_card_bytes(ticket, name, key)).hex())


def seal_letter(letter: Letter, owner: Keypair, card: Card) -> bytes:
    """Sign a letter, and encrypt it for the member of this card. Raises BadMessage if the card's key is invalid."""
    text = letter.model_dump_json().encode()
    ephemeral = X25519PrivateKey.generate()
    signature = owner.sign(_letter_bytes(card.verified_ticket().holder, text))
    try:
        cipher = _cipher(ephemeral, bytes.fromhex(card.key))
    except ValueError:
        raise BadMessage("a card with an invalid key") from None
    return ephemeral.public_key().public_bytes_raw() + cipher.encrypt(_NONCE, signature + text, None)


def open_letter(sealed: bytes, member: Keypair, *, owner: str) -> Letter:
    """Decrypt and verify a letter. Raises BadMessage unless `owner` has written it to this member."""
    try:
        signed = _cipher(_private_key(member), sealed[:_KEY_BYTES]).decrypt(_NONCE, sealed[_KEY_BYTES:], None)
    except ValueError, InvalidTag:
        raise BadMessage("a letter that is damaged, or for another member") from None
    signature = signed[:_SIGNATURE_BYTES]
    text = signed[_SIGNATURE_BYTES:]
    if not verify(owner, _letter_bytes(member.peer_id, text), signature):
        raise BadMessage("a letter that the group's owner has not signed")
    return parse(Letter, parse_json(text))


def _private_key(keypair: Keypair) -> X25519PrivateKey:
    """Ed25519 signatures are deterministic, and this one is never sent."""
    return X25519PrivateKey.from_private_bytes(hashlib.sha256(keypair.sign(b"swarm group key\0")).digest())


def _cipher(private: X25519PrivateKey, public: bytes) -> ChaCha20Poly1305:
    shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    return ChaCha20Poly1305(hashlib.sha256(b"swarm group letter key\0" + shared).digest())


def _card_bytes(ticket: str, name: str, key: str) -> bytes:
    return f"swarm group card\0{ticket}\0{key}\0{name}".encode(errors="replace")


def _letter_bytes(member: str, text: bytes) -> bytes:
    return b"swarm group letter\0" + member.encode() + b"\0" + text
