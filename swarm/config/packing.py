"""A run config in a DHT record. It is compressed, since the digests of 80 fragments and their bases would not fit."""

import base64
import zlib

from swarm.errors import ConfigError

MAX_RUN_CONFIG_BYTES = 16_000
MAX_PACKED_BYTES = 9_300
"""Records over 10 kB break the DHT"""


def pack_config(text: bytes) -> str:
    return base64.b85encode(zlib.compress(text)).decode()


def unpack_config(packed: str) -> bytes:
    """Decompress a config, up to one byte more than a config may have. Raises ConfigError."""
    try:
        return zlib.decompressobj().decompress(base64.b85decode(packed), MAX_RUN_CONFIG_BYTES + 1)
    except ValueError, zlib.error:
        raise ConfigError("a run config from the swarm is damaged", do="join through another peer") from None
