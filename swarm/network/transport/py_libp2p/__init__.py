"""A libp2p host without p2pd.

py-libp2p negotiates protocols, runs the Noise handshake, multiplexes streams with yamux, and defines the messages. Its
own host is not used, because that dials the addresses that others name without our dial guard. This package adds
sockets, limits, finding peers by their ids, and hivemind's calls. py-libp2p needs trio, which runs on a thread of its
own; only `trio_thread.py`, `stream_transport.py` and `thread_daemon.py` have code for the asyncio loop.
"""

import logging
import sys
import types
from typing import NoReturn

from hivemind.proto import crypto_pb2

from swarm.network.transport.without_torch import skip_init


class _Secp256k1Key:
    """Replaces py-libp2p's classes for such keys, which need coincurve. Its current releases have no wheels for this
    Python, and peers use only Ed25519 keys."""

    @staticmethod
    def from_bytes(data: bytes) -> NoReturn:
        raise ValueError("secp256k1 keys are not supported")


def _prepare_import() -> None:
    skip_init("libp2p")
    # These import every transport and cipher of py-libp2p, which doubles the time and needs a compiler on Linux.
    for name in ("kad_dht", "network", "security", "transport", "transport.quic"):
        skip_init(f"libp2p.{name}")
    # Both libraries define libp2p's key messages, and protobuf refuses a second definition. py-libp2p gets hivemind's,
    # with the two additional names that it reads at its import.
    keys = types.ModuleType("libp2p.crypto.pb.crypto_pb2")
    key_type = types.SimpleNamespace(**dict(crypto_pb2.KeyType.items()), ECC_P256=4, ValueType=int)
    vars(keys).update(PublicKey=crypto_pb2.PublicKey, PrivateKey=crypto_pb2.PrivateKey, KeyType=key_type)
    sys.modules[keys.__name__] = keys
    secp256k1 = types.ModuleType("libp2p.crypto.secp256k1")
    vars(secp256k1).update(Secp256k1PublicKey=_Secp256k1Key, Secp256k1PrivateKey=_Secp256k1Key)
    sys.modules[secp256k1.__name__] = secp256k1
    logging.getLogger("libp2p").setLevel(logging.CRITICAL)  # it logs an error for each malformed message of a stranger


_prepare_import()
