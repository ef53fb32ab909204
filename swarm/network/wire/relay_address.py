"""The address of a peer behind an iroh relay. A relay is named by its URL, or by `public` for those of iroh's makers.

/dns/HOST/tcp/PORT/https/p2p-circuit/p2p/PEER_ID    in an invitation
/p2p-circuit/p2p/PEER_ID                            in a status, which must not make others contact a relay
"""

import re
from collections.abc import Iterable
from urllib.parse import urlsplit

from swarm.home.address_key import without_key

PUBLIC_RELAYS, PUBLIC_DOMAIN = "public", "relay.n0.iroh.link"
_RELAYED = re.compile(r"(?:/dns/([\w.-]+)/tcp/(\d+)/(https?))?/p2p-circuit/p2p/\w+", re.ASCII)


def through_relay(peer_id: str, relay: str = "") -> str:
    url = urlsplit(f"https://{PUBLIC_DOMAIN}" if relay == PUBLIC_RELAYS else relay)
    port = url.port or (80 if url.scheme == "http" else 443)
    location = f"/dns/{url.hostname}/tcp/{port}/{url.scheme}" if relay else ""
    return f"{location}/p2p-circuit/p2p/{peer_id}"


def is_relayed(maddr: str) -> bool:
    return _RELAYED.fullmatch(without_key(maddr)) is not None


def relay_in(maddrs: Iterable[str]) -> str:
    """The first relay that these addresses name; empty if there is none."""
    for match in filter(None, map(_RELAYED.fullmatch, map(without_key, maddrs))):
        host, port, scheme = match.groups()
        if host:
            return PUBLIC_RELAYS if host == PUBLIC_DOMAIN else f"{scheme}://{host}:{port}"
    return ""
