"""Several relays, of which one fails."""

import sys
from contextlib import ExitStack
from dataclasses import replace
from subprocess import PIPE

from benches.labpeer import popen
from benches.systems.relay_cost import homes
from wanlab.relay import running_relay

from tests.lab import lab_support
from tests.lab.lab_support import Lab

pytestmark = lab_support.needs_a_lab
START = """
import asyncio, sys
from swarm.network.transport import iroh_tunnel
from swarm.network.wire.keys import Keypair
iroh_tunnel.public_urls = lambda: sys.argv[1:]
keys = [Keypair(bytes([number]) * 32) for number in range(100)]
async def echo(peer_id, protocol, stream):
    stream[1].write(await stream[0].readline())
    await stream[0].read()
async def start(key):
    tunnel = await iroh_tunnel.IrohTunnel.start(key, "public", echo)
    tunnel.serve(["echo"])
    await tunnel.wait_until_online()
    return tunnel
"""
LISTENER = """
async def main():
    tunnel = await start(keys[0])
    await asyncio.Future()
asyncio.run(main())
"""
DIALER = """
async def main():
    tunnel = await start(keys[1])
    while line := await asyncio.to_thread(sys.stdin.readline):
        absent = [asyncio.wait_for(tunnel.open_stream(key.peer_id, "echo"), 4) for key in keys[2:]]
        await asyncio.gather(*absent, return_exceptions=True)  # fills the queue of a relay that is down
        async with asyncio.timeout(60):
            reader, writer = await tunnel.open_stream(keys[0].peer_id, "echo")
            writer.write(line.encode())
            print((await reader.readline()).decode(), end="", flush=True)
asyncio.run(main())
"""


def test_a_peer_is_reached_through_whichever_relay_works():
    topology = homes("a", "b", up="100mbit", down="100mbit")
    topology = replace(topology, hosts=(*topology.hosts, replace(topology.hosts[-1], name="far", latency_s=0.2)))
    with Lab(lab_support.NAME, topology) as lab, running_relay(lab, "far") as far, ExitStack() as peers:

        def start(host, script):
            command = [sys.executable, "-c", START + script, near, far]
            process = peers.enter_context(popen(lab, host, command, stdin=PIPE, stdout=PIPE, text=True))
            peers.callback(process.kill)
            return process

        def echo(text):
            print(text, file=dialer.stdin, flush=True)
            return dialer.stdout.readline().strip()

        with running_relay(lab, "relay") as near:
            start("a", LISTENER)
            dialer = start("b", DIALER)
            assert echo("both relays") == "both relays"
        assert echo("only the far one") == "only the far one"
