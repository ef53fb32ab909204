"""Shortcuts that change no scenario, only the time that it takes.

- A message that many peers receive is parsed once, and a result is decoded once.
- A signature is a hash of the signer and the message. It is checked wherever a real one is, and no simulated liar
  attacks Ed25519 itself.
- The garbage collector waits until the schedule is over.
"""

import contextlib
import functools
import gc
import hashlib
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any
from unittest import mock

import torch
from cryptography.exceptions import InvalidSignature

from swarm.codec import compress
from swarm.network.wire import keys, records

CACHED_RESULTS, CACHED_MESSAGES = 256, 4096


@dataclass(frozen=True)
class _HashKey:
    """Stands in for both keys of a peer."""

    peer_id: str

    def sign(self, message: bytes) -> bytes:
        return hashlib.blake2b(self.peer_id.encode() + message).digest()

    def verify(self, signature: bytes, message: bytes) -> None:
        if signature != self.sign(message):
            raise InvalidSignature


@contextlib.contextmanager
def shortcuts(*, cached_results: int = CACHED_RESULTS) -> Iterator[None]:
    decode, parse = functools.lru_cache(cached_results)(compress.decompress_values), records.parse
    key_of = functools.cache(_HashKey)
    parsed: dict[tuple[object, ...], tuple[dict[str, Any], records.Strict]] = {}

    def decode_once(data: bytes, num_blocks: int, num_fine: int, bits: int) -> torch.Tensor:
        return decode(bytes(data), num_blocks, num_fine, bits).clone()

    def parse_once(model: type[records.Strict], document: Any) -> records.Strict:
        if not isinstance(document, dict):
            return parse(model, document)
        key = model, *document, *map(id, document.values())  # the entry keeps these values alive
        if key not in parsed:
            if len(parsed) >= CACHED_MESSAGES:
                parsed.clear()
            parsed[key] = dict(document), parse(model, document)
        return parsed[key][1]

    was_enabled = gc.isenabled()
    gc.disable()
    try:
        with (
            mock.patch.object(compress, "decompress_values", decode_once),
            mock.patch.object(records, "parse", parse_once),
            mock.patch.object(keys.Keypair, "sign", lambda pair, message: key_of(pair.peer_id).sign(message)),
            mock.patch.object(keys, "_public_key", key_of),
            mock.patch.object(keys, "_verified", set()),
        ):
            yield
    finally:
        if was_enabled:
            gc.enable()
