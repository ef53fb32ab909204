"""Opens a libp2p stream to another peer, over an existing connection or a new one."""

import asyncio
import contextlib

from hivemind.p2p import P2P, PeerID

from swarm.errors import PeerGone
from swarm.network.transport.hivemind_patches import closed_on_failure
from swarm.network.wire.maddr import is_forwarded, without_peer_id

DIAL_S = 10.0
BLIND_S = 3.0
"""Deadline without an address. Only an open connection can carry the stream then, so it opens at once or never"""
MAX_ADDRESSES_DIALED = 8
WRONG_PROTOCOL = "protocols not supported"
"""Text in libp2p's error if the peer is reachable but does not support the protocol"""


async def open_stream(
    p2p: P2P, peer_id: str, maddrs: list[str], protocol: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter, str]:
    """Open a direct stream to a peer. Returns the stream and the address at the other end of its connection. Raises
    PeerGone with the reason."""
    why = ""
    try:
        target = PeerID.from_base58(peer_id)
        direct = [without_peer_id(maddr, peer_id) for maddr in maddrs if not is_forwarded(maddr)]
        if places := [place for place in direct if place is not None]:
            try:
                with closed_on_failure():
                    await asyncio.wait_for(p2p._client.connect(target, places[:MAX_ADDRESSES_DIALED]), DIAL_S)
            except Exception as error:  # its routing table may still know a better address
                why = failure_reason(error)
        with closed_on_failure():
            opening = p2p.call_binary_stream_handler(target, protocol)
            info, reader, writer = await asyncio.wait_for(opening, DIAL_S if places else BLIND_S)
        return reader, writer, str(info.addr)
    except Exception as error:  # hivemind and its libraries raise many kinds, also for an invalid peer id
        raise PeerGone(f"cannot reach {peer_id[:80]}", why=why or failure_reason(error)) from None


async def disconnect(p2p: P2P, peer_id: str) -> None:
    """Close all connections to a peer, so that the next stream needs a new one."""
    with contextlib.suppress(Exception), closed_on_failure():  # the daemon's end is reported elsewhere
        await asyncio.wait_for(p2p._client.disconnect(PeerID.from_base58(peer_id)), BLIND_S)


def failure_reason(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "no answer in time"
    return str(error)[:2000] or type(error).__name__
