"""`python -m benches.systems.relay_peer FOLDER RELAY [PEER_ID MEGABYTES]`: one end of a relayed link, in the lab.

Without a peer id it prints its own and serves random bytes. With one it downloads from that peer, and prints the rate
and each end's CPU time as JSON. Several URLs in RELAY, separated by commas, stand in for the public relays.
"""

import asyncio
import json
import os
import random
import sys
import time
from pathlib import Path
from typing import Any

PIECE_MB = 2


async def main(folder: str, relays: str, other: str = "", megabytes: str = "0") -> None:
    from swarm.network.access.membership import Membership
    from swarm.network.nat.dial_chain import install_dial_chain
    from swarm.network.nat.relayed_links import RelayedLinks
    from swarm.network.transport import iroh_tunnel
    from swarm.network.transport.body_budget import BodyBudget
    from swarm.network.transport.daemon import start_daemon
    from swarm.network.transport.endpoint import Endpoint
    from swarm.network.transport.tls import TlsIdentity
    from swarm.network.wire.call_rates import CallRate
    from swarm.network.wire.keys import Keypair
    from swarm.network.wire.relay_address import PUBLIC_RELAYS, through_relay

    async def on_piece(*_: Any) -> tuple[dict[str, Any], bytes]:
        return {"cpu_s": time.process_time()}, piece

    async def download() -> tuple[float, float, float]:
        before = time.monotonic(), time.process_time()
        maddrs = [through_relay(other)]
        header, body = await endpoint.call(other, "piece", deadline_s=60, max_answer=len(piece), maddrs=maddrs)
        assert body == piece
        return *before, header["cpu_s"]

    iroh_tunnel.public_urls = lambda: relays.split(",")
    keypair, piece = Keypair(os.urandom(32)), random.Random(0).randbytes(PIECE_MB * 10**6)
    daemon = await start_daemon(keypair, folder=Path(folder), listen=[], announce=[], accept_incoming=False)
    endpoint = Endpoint(
        daemon,
        keypair.peer_id,
        clock=time.time,
        budget=BodyBudget(),
        membership=Membership(),
    )
    endpoint.register_handler("piece", on_piece, rate=CallRate(1000.0, burst=1000))
    links = RelayedLinks(keypair, TlsIdentity(keypair, daemon.folder))
    install_dial_chain(endpoint, links)
    await links.use(PUBLIC_RELAYS)
    assert await links.go_online()
    if not other:
        print(keypair.peer_id, flush=True)
        await asyncio.Future()
    pieces = int(megabytes) // PIECE_MB
    _, first, *_, last = [await download() for _ in range(pieces + 2)]  # the first one includes the dial
    wall, receiver, sender = ((end - start) / (pieces * PIECE_MB) for start, end in zip(first, last, strict=True))
    print(json.dumps({"mbit_per_s": 8 / wall, "sender_s_per_mb": sender, "receiver_s_per_mb": receiver}))
    for part in (endpoint, links, daemon):
        await part.stop()


if __name__ == "__main__":
    assert "WANLAB" in os.environ, "iroh may change a router, so this runs only in the lab"
    asyncio.run(main(*sys.argv[1:]))
