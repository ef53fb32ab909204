"""A peer's identity is an Ed25519 key. The peer id contains the public key, so it is enough to check a signature.

libp2p peer id spec: https://github.com/libp2p/specs/blob/master/peer-ids/peer-ids.md (identity multihash, key type 1).
"""

import functools
import hashlib

from base58 import b58decode, b58encode
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

_ID_PREFIX = bytes.fromhex("002408011220")
"""An identity multihash of 36 bytes, which holds the protobuf {key_type: Ed25519, data: 32 bytes}"""
MAX_PEER_ID_CHARACTERS = 80
MAX_VERIFIED = 4096


class Keypair:
    """The key of one peer. `seed`: 32 secret bytes."""

    def __init__(self, seed: bytes) -> None:
        self._seed = seed
        self._private = Ed25519PrivateKey.from_private_bytes(seed)
        self._public_bytes = self._private.public_key().public_bytes_raw()
        self.peer_id: str = peer_id_of_key(self._public_bytes)

    @property
    def private_key(self) -> Ed25519PrivateKey:
        return self._private

    def sign(self, message: bytes) -> bytes:
        return self._private.sign(message)

    def libp2p_bytes(self) -> bytes:
        """The key as libp2p's daemon reads it: protobuf {key_type: Ed25519, data: seed + public key}."""
        return bytes.fromhex("08011240") + self._seed + self._public_bytes


def peer_id_of_key(public_bytes: bytes) -> str:
    """The peer id that contains this public key of 32 bytes."""
    return b58encode(_ID_PREFIX + public_bytes).decode()


def key_of_peer_id(peer_id: str) -> bytes:
    """The public key in a peer id, 32 bytes. Raises ValueError if the id is invalid."""
    key = _public_key(peer_id)
    if key is None:
        raise ValueError(f"{peer_id[:MAX_PEER_ID_CHARACTERS]!r} is not a peer id")
    return key.public_bytes_raw()


_verified: set[tuple[str, bytes, bytes]] = set()
"""Cache of valid (peer id, SHA-256 of the message, signature). The same commit comes from several peers, and verifying
a signature takes fifty times as long as a lookup here"""


def verify(peer_id: str, message: bytes, signature: bytes) -> bool:
    """Whether `message` was signed with the key of `peer_id`. Never raises, whatever the input."""
    try:
        key = _public_key(peer_id)
        if key is None:
            return False
        signed = peer_id, hashlib.sha256(message).digest(), signature
        if signed in _verified:
            return True
        key.verify(signature, message)
    except InvalidSignature, ValueError, TypeError:
        return False
    if len(_verified) >= MAX_VERIFIED:
        _verified.clear()
    _verified.add(signed)
    return True


@functools.lru_cache(maxsize=1024)
def _public_key(peer_id: str) -> Ed25519PublicKey | None:
    """The public key in a peer id; None if the id is invalid. It is cached because decoding base58 takes longer
    than verifying a signature."""
    if len(peer_id) > MAX_PEER_ID_CHARACTERS:  # base58 takes quadratic time
        return None
    raw = b58decode(peer_id)
    if len(raw) != 38 or not raw.startswith(_ID_PREFIX) or b58encode(raw).decode() != peer_id:
        return None
    return Ed25519PublicKey.from_public_bytes(raw[len(_ID_PREFIX) :])


_ADJECTIVES = (
    "amber",
    "bold",
    "brisk",
    "calm",
    "clever",
    "coral",
    "dusty",
    "early",
    "fair",
    "gentle",
    "green",
    "hazel",
    "ivory",
    "jolly",
    "keen",
    "lively",
    "mellow",
    "misty",
    "noble",
    "olive",
    "proud",
    "quick",
    "quiet",
    "ruby",
    "sandy",
    "silver",
    "sunny",
    "swift",
    "tidy",
    "vivid",
    "warm",
    "wise",
)
_ANIMALS = (
    "badger",
    "bear",
    "bison",
    "crane",
    "crow",
    "deer",
    "dove",
    "eagle",
    "elk",
    "falcon",
    "ferret",
    "finch",
    "fox",
    "gecko",
    "hare",
    "hawk",
    "heron",
    "ibex",
    "jay",
    "kestrel",
    "lark",
    "lemur",
    "lynx",
    "marten",
    "moose",
    "otter",
    "owl",
    "panda",
    "puffin",
    "raven",
    "robin",
    "wren",
)


def friendly_name(peer_id: str) -> str:
    """Two words that people can remember, derived from the peer id. Unlike the peer id they are not unique."""
    digest = hashlib.sha256(peer_id.encode()).digest()
    return f"{_ADJECTIVES[digest[0] % 32]}-{_ANIMALS[digest[1] % 32]}"
