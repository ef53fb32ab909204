"""Keeps an open run closed to everybody who was not given its address (home/address_key.py).

A caller never sends a key, but the HMAC of its own peer id under that key. The connection authenticates that id, so
its receiver cannot reuse the proof, which says nothing about the run. Both ends of a link show one.

A run begins with one random key. Its contributors also admit each other by identity, so a run that is stored without
a key needs neither its owner nor a new line. There, each peer that resumes alone makes a key, and all of them become
valid when these peers meet (discovery/key_exchange.py). A stage may have stored nothing about the others but their
addresses. So such a run also admits the peers in the address book, if they prove that they have its config.
"""

import hmac
import re
import secrets
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated

from pydantic import Field

from swarm.home.address_key import KEY_BYTES, KEY_PATTERN

MAX_KEYS = 16
MAX_CREDENTIAL_CHARACTERS = 2000

KeyList = Annotated[list[Annotated[str, Field(pattern=f"^{KEY_PATTERN}$")]], Field(max_length=MAX_KEYS)]


@dataclass
class AddressKeys:
    """One peer's keys of one run. The default checks nobody, as in a private run, where tickets do that."""

    run_id: str = ""
    known: list[str] = field(default_factory=list)
    """The first one is printed"""
    is_required: bool = False
    is_keyless: bool = False
    """Whether the run was opened with `--no-key`"""
    contributors: frozenset[str] = frozenset()
    """The ids of the peers that need no key"""
    acquaintances: frozenset[str] = frozenset()
    """The ids of the peers that this home had met before the run had a key, in this run or in another"""
    config_key: str = ""
    """What these peers prove instead of a key. It is empty if there are no such peers"""
    has_news: bool = False
    """Whether there are unsaved changes; the caller that saves them resets this"""

    @property
    def printed(self) -> str:
        """The key for this peer's addresses; empty if they need none."""
        return self.known[0] if self.known and self.is_required else ""

    def proofs(self, peer_id: str) -> list[str]:
        """What that peer presents if it has these keys."""
        return [_proof(key, peer_id) for key in (*self.known, self.config_key) if key]

    def is_proven(self, peer_id: str, proofs: Iterable[str]) -> bool:
        """Whether a peer that presents these proofs has a key, or needs none."""
        if not self.is_required or peer_id in self.contributors:
            return True
        keys = [*self.known, self.config_key] if peer_id in self.acquaintances else self.known
        expected = [_proof(key, peer_id) for key in keys]
        return any(hmac.compare_digest(proof, right) for proof in proofs for right in expected)

    def add(self, keys: Iterable[str]) -> bool:
        """Accept further keys. Returns whether one of them is new. Beside the printed key the lowest ones are kept, so
        that all peers of a large run end up with the same."""
        merged = list(dict.fromkeys([*self.known, *keys]))
        kept = merged[:1] + sorted(merged[1:])[: MAX_KEYS - 1]
        if kept == self.known:
            return False
        self.known = kept
        self.has_news = True
        return True

    def ensure_key(self) -> bool:
        """Make a key if one is needed and none is known. Returns whether it has done so."""
        return self.is_required and not self.known and self.add([secrets.token_hex(KEY_BYTES)])


def _proof(key: str, peer_id: str) -> str:
    return hmac.digest(bytes.fromhex(key), b"swarm address key\0" + peer_id.encode(), "sha256")[:KEY_BYTES].hex()


def split_credential(credential: object) -> tuple[set[str], str]:
    """The proofs and the ticket that another peer has presented (`Membership.credential`)."""
    words = credential[:MAX_CREDENTIAL_CHARACTERS].split(".") if isinstance(credential, str) else []
    proofs = {word for word in words if re.fullmatch(KEY_PATTERN, word)}
    return proofs, "".join(word for word in words if word not in proofs)
