"""`crossing_peer.py FOLDER IP TIMES` prints its address, reads another peer's as hearsay, and dials it at once. It
prints whether the two have met before hearsay would allow another dial. Their dials cross so many TIMES, 1 or 2."""

import asyncio
import contextlib
import os
import sys
import time
from pathlib import Path

import swarm.network  # noqa: F401  # hivemind can be imported only after this

# isort: split
from hivemind.p2p import PeerID

from swarm.network.discovery.peer_table import HEARSAY_S
from swarm.network.network import Network
from swarm.network.transport.endpoint import DIAL_AGAIN_S
from swarm.network.wire.keys import Keypair
from swarm.network.wire.maddr import without_peer_id
from swarm.network.wire.records import Status

STATUS = Status(run_id="run-0123456789ab", name="n", role="trainer")


async def meet(network, maddr):
    other = maddr.rsplit("/", 1)[1]
    network.start_directory(run_id=STATUS.run_id, my_status=lambda: STATUS)
    if sys.argv[3] == "2":  # as after their DHTs' dials, when one hears of the other a second later
        with contextlib.suppress(Exception):
            await network.endpoint.p2p._client.connect(PeerID.from_base58(other), [without_peer_id(maddr, other)])
        await asyncio.sleep(max(DIAL_AGAIN_S) - DIAL_AGAIN_S[network.peer_id > other])
    network.directory.add_hearsay(other, [maddr], "public", source="friend", seen=sys.argv[2])
    began = time.monotonic()
    await network.directory.exchange_status(other)
    while other not in network.directory.alive() and time.monotonic() - began < HEARSAY_S / 2:
        await asyncio.sleep(0.1)
    return "met" if other in network.directory.alive() else "apart"


if __name__ == "__main__":
    network = Network(Keypair(os.urandom(32)))
    try:
        listen = [f"/ip4/{sys.argv[2]}/tcp/0"]
        network.run(network.start(folder=Path(sys.argv[1]), listen=listen, announce=[], initial_peers=[]))
        print(network.maddrs[0], flush=True)
        print(network.run(meet(network, input())), flush=True)
        sys.stdin.read()
    finally:
        network.stop()
