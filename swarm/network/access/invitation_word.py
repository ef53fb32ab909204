"""An invitation as one word of letters and digits, which chat programs and shells leave unchanged.

The word is a digit, its version, followed by base58 of tagged records and a checksum. It holds all that a join command
does, so it needs no lookup and works while its sender is offline. Each key is written once, and the public key of the
invitation is derived from its secret.
"""

import contextlib
import enum
import hashlib
import io
import ipaddress
import re
import shlex
import struct
from dataclasses import dataclass

from base58 import b58decode, b58encode

from swarm.errors import BadMessage, ConfigError
from swarm.home.address_key import KEY_BYTES, key_in, with_key, without_key
from swarm.network.access.tickets import GRANT_KINDS, Grant, Ticket, decode, encode
from swarm.network.wire.keys import Keypair, key_of_peer_id, peer_id_of_key

WORD_VERSION, KEYED_VERSION = "1", "2"
"""The second one has the record `ADDRESS_KEY`"""
MIN_WORD_LENGTH, MAX_WORD_LENGTH = 20, 4000
_CHECKSUM_BYTES, _KEY_BYTES, _HASH_BYTES = 3, 32, 6
_GRANT = struct.Struct("!BIH64s")
_ADDRESS_PART = re.compile(r"/ip[46]/([^/%]+)/tcp/(\d+)|/p2p/(12D3KooW\w{44})|/p2p-circuit|/[^/]*")


class _Tag(enum.IntEnum):
    ADDRESS_KEY = 0
    IP4 = 1
    IP6 = 2
    CIRCUIT = 3
    TEXT = 4
    NAME = 5
    TICKET = 6
    NEW_KEY = 7
    KNOWN_KEY = 8
    """The key's position among the earlier ones is added to this tag"""


@dataclass(frozen=True)
class Invitation:
    maddrs: list[str]
    ticket: str = ""
    """An unused invitation as in tickets.py, or an empty string for an open run"""
    name: str = ""
    """The name for the friend's peer"""
    sender: str = ""
    """The name of the inviting peer"""

    def arguments(self) -> list[str]:
        """The equivalent options of `swarm peer`."""
        ticket = ["--ticket", self.ticket] if self.ticket else []
        name = [f"--name={self.name}"] if self.name else []
        return ["--initial-peers", *self.maddrs, *ticket, *name]


def invitation_in(command: str) -> Invitation:
    """The invitation in a join command that this program has written."""
    options: dict[str, list[str]] = {"": []}
    for word in shlex.split(command):
        if word.startswith("--"):
            flag, equals, value = word.partition("=")
            options[flag] = [value] if equals else []
        else:
            options[next(reversed(options))].append(word)
    ticket, name = ("".join(options.get(flag, ())) for flag in ("--ticket", "--name"))
    return Invitation(options["--initial-peers"], ticket, name)


def shortened(command: str) -> str:
    """A join command in the form `swarm join WORD`."""
    return f"swarm join {encode_invitation(invitation_in(command))}"


def is_invitation_word(text: str) -> bool:
    """Whether the text is meant as one; it may be damaged."""
    return len(text) >= MIN_WORD_LENGTH and re.fullmatch("[0-9][0-9A-Za-z]+", text) is not None


def sender_in(line: str) -> str:
    """The name of whoever has written the invitation in a pasted line; empty if it has none."""
    for word in filter(is_invitation_word, re.findall(r"\w+", line)):
        with contextlib.suppress(ConfigError):
            return decode_invitation(word).sender
    return ""


def encode_invitation(invitation: Invitation) -> str:
    writer = _Writer()
    for maddr in invitation.maddrs:
        writer.address(without_key(maddr))
    if key := key_in(invitation.maddrs):
        writer.data += bytes([_Tag.ADDRESS_KEY]) + bytes.fromhex(key)
    if invitation.ticket:
        writer.ticket(*decode(invitation.ticket))
    if invitation.sender:  # of two names, the first is the sender's
        writer.text(_Tag.NAME, invitation.sender)
    if invitation.sender or invitation.name:
        writer.text(_Tag.NAME, invitation.name)
    return (KEYED_VERSION if key else WORD_VERSION) + b58encode(writer.data + _checksum(writer.data)).decode()


def decode_invitation(word: str) -> Invitation:
    """Read an invitation from its word. Raises ConfigError."""
    if not word.startswith((WORD_VERSION, KEYED_VERSION)):
        raise ConfigError(
            "this invitation cannot be read",
            why="its beginning is missing, or it is from a newer version of swarm",
            do="copy the whole word again, or update swarm",
        )
    try:
        if len(word) > MAX_WORD_LENGTH:  # base58 takes quadratic time
            raise ValueError("too long")
        data = b58decode(word[1:])
        if data[-_CHECKSUM_BYTES:] != _checksum(data[:-_CHECKSUM_BYTES]):
            raise ValueError("wrong checksum")
        return _Reader(data[:-_CHECKSUM_BYTES]).invitation()
    except ValueError, IndexError, BadMessage:
        raise ConfigError(
            "the invitation is damaged",
            why="a part of the word is missing or has changed",
            do="copy the whole word again; if it has line breaks, put it in quotes",
        ) from None


def _checksum(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_CHECKSUM_BYTES]


class _Writer:
    def __init__(self) -> None:
        self.data = b""
        self._keys: list[str] = []

    def address(self, maddr: str) -> None:
        for part in _ADDRESS_PART.finditer(maddr):
            if part[1]:
                host = ipaddress.ip_address(part[1])
                tag = _Tag.IP4 if host.version == 4 else _Tag.IP6
                self.data += bytes([tag]) + host.packed + int(part[2]).to_bytes(2, "big")
            elif part[3]:
                self._key(part[3])
            elif part[0] == "/p2p-circuit":
                self.data += bytes([_Tag.CIRCUIT])
            else:
                self.text(_Tag.TEXT, part[0][1:])

    def ticket(self, ticket: Ticket, secret: bytes) -> None:
        name, _, digest = ticket.run_id.rpartition("-")
        self.text(_Tag.TICKET, name)
        self.data += bytes.fromhex(digest) + secret + bytes([len(ticket.grants)])
        for signer, grant in zip([ticket.owner, *(grant.key for grant in ticket.grants)], ticket.grants, strict=False):
            self._key(signer)
            self.data += _GRANT.pack(GRANT_KINDS.index(grant.kind), grant.date, grant.uses, grant.signature)

    def text(self, tag: _Tag, text: str) -> None:
        self.data += bytes([tag, len(text.encode())]) + text.encode()

    def _key(self, peer_id: str) -> None:
        if peer_id in self._keys:
            self.data += bytes([_Tag.KNOWN_KEY + self._keys.index(peer_id)])
        else:
            self._keys.append(peer_id)
            self.data += bytes([_Tag.NEW_KEY]) + key_of_peer_id(peer_id)


class _Reader:
    """Its methods raise ValueError, IndexError or BadMessage for malformed data."""

    def __init__(self, data: bytes) -> None:
        self._stream = io.BytesIO(data)
        self._keys: list[str] = []

    def invitation(self) -> Invitation:
        addresses = ticket = name = sender = key = ""
        while tag := self._stream.read(1):
            if tag[0] == _Tag.TICKET:
                ticket = self._ticket()
            elif tag[0] == _Tag.ADDRESS_KEY:
                key = self._take(KEY_BYTES).hex()
            elif tag[0] == _Tag.NAME:
                sender = name
                name = self._text()
            else:
                addresses += self._address_part(tag[0])
        maddrs = re.findall(r"/.+?/p2p/\w+\b(?!/p2p-circuit)", addresses)
        if not maddrs or "".join(maddrs) != addresses:
            raise ValueError("an incomplete address")
        return Invitation([with_key(maddr, key) for maddr in maddrs], ticket, name, sender)

    def _address_part(self, tag: int) -> str:
        if tag in (_Tag.IP4, _Tag.IP6):
            host = ipaddress.ip_address(self._take(4 if tag == _Tag.IP4 else 16))
            return f"/ip{host.version}/{host}/tcp/{int.from_bytes(self._take(2), 'big')}"
        if tag == _Tag.TEXT:
            return f"/{self._text()}"
        return "/p2p-circuit" if tag == _Tag.CIRCUIT else f"/p2p/{self._key(tag)}"

    def _ticket(self) -> str:
        run_id = f"{self._text()}-{self._take(_HASH_BYTES).hex()}"
        secret = self._take(_KEY_BYTES)
        signed = [
            (self._key(self._take(1)[0]), _GRANT.unpack(self._take(_GRANT.size))) for _ in range(self._take(1)[0])
        ]
        owner, *keys = [*(signer for signer, _ in signed), Keypair(secret).peer_id]
        grants = tuple(
            Grant(kind=GRANT_KINDS[kind], key=key, date=date, uses=uses, signature=signature)
            for key, (_, (kind, date, uses, signature)) in zip(keys, signed, strict=True)
        )
        return encode(Ticket(run_id=run_id, owner=owner, grants=grants), secret)

    def _key(self, tag: int) -> str:
        if tag < _Tag.NEW_KEY:
            raise ValueError("not a key")
        if tag == _Tag.NEW_KEY:
            self._keys.append(peer_id_of_key(self._take(_KEY_BYTES)))
        return self._keys[-1 if tag == _Tag.NEW_KEY else tag - _Tag.KNOWN_KEY]

    def _text(self) -> str:
        return self._take(self._take(1)[0]).decode()

    def _take(self, count: int) -> bytes:
        if len(data := self._stream.read(count)) < count:
            raise ValueError("a part is missing")
        return data
