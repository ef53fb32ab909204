"""The secret key in the printed addresses of an open run. network/access/address_keys.py checks it.

    /ip4/203.0.113.7/tcp/31337/key/32_HEX_DIGITS/p2p/12D3KooW...

It stands before the peer id, so that an address still ends with that. It is removed before an address is dialed,
stored in the address book or sent to a peer.
"""

import re
from collections.abc import Iterable

KEY_BYTES = 16
KEY_PATTERN = f"[0-9a-f]{{{2 * KEY_BYTES}}}"
_KEY_PART = re.compile(f"/key/({KEY_PATTERN})(?=/)")


def with_key(maddr: str, key: str) -> str:
    """Insert a key into an address. `maddr` ends with a peer id. An empty `key` leaves it as it is."""
    place, _, peer_id = maddr.rpartition("/p2p/")
    return f"{place}/key/{key}/p2p/{peer_id}" if key else maddr


def without_key(text: str) -> str:
    """An address, or any text that contains addresses, without their keys."""
    return _KEY_PART.sub("", text)


def key_in(maddrs: Iterable[str]) -> str:
    """The first key in these addresses; empty if they have none."""
    return next((found[1] for found in map(_KEY_PART.search, maddrs) if found), "")
