"""A relay that the iroh library accepts, for the lab only: it checks no signature and discovers no address.

Each websocket message is one frame, whose first byte is its type. A datagram continues with the key of the other end.
"""

import asyncio
import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING

from websockets.asyncio.server import ServerConnection, broadcast, serve
from websockets.exceptions import ConnectionClosed
from websockets.http11 import Request, Response

if TYPE_CHECKING:
    from wanlab.lab import Lab

PORT = 3340
CHALLENGE, CONFIRMED, PING, PONG = b"\x00", b"\x02", b"\x09", b"\x0a"
DELIVERED_AS = {b"\x04": b"\x06", b"\x05": b"\x07"}
"""the types of one datagram and of a batch, as they are sent and as they are delivered"""
KEY = slice(1, 33)
MAX_QUEUED_BYTES = 2**20


@contextlib.contextmanager
def running_relay(lab: Lab, host: str) -> Iterator[str]:
    """Run a relay on this host, and yield its URL."""
    with subprocess.Popen(lab.command(host, [sys.executable, "-I", __file__]), stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None and process.stdout.readline(), "the relay did not start"
            yield f"http://{lab.public_ip(host)}:{PORT}"
        finally:
            process.kill()


async def serve_forever() -> None:
    clients: dict[bytes, ServerConnection] = {}

    async def forward(client: ServerConnection) -> None:
        with contextlib.suppress(ConnectionClosed):
            await client.send(CHALLENGE + os.urandom(16))
            key = (await client.recv())[KEY]
            await client.send(CONFIRMED)
            clients[key] = client
            async for frame in client:
                kind, receiver = frame[:1], clients.get(frame[KEY])
                if kind == PING:
                    await client.send(PONG + frame[1:])
                elif kind in DELIVERED_AS and receiver and not is_full(receiver):
                    broadcast([receiver], DELIVERED_AS[kind] + key + frame[KEY.stop :])  # never waits for the receiver

    def is_full(client: ServerConnection) -> bool:
        return client.transport.get_write_buffer_size() > MAX_QUEUED_BYTES

    def answer_probe(client: ServerConnection, request: Request) -> Response | None:
        return None if request.path.startswith("/relay") else client.respond(200, "")

    options = {"subprotocols": ["iroh-relay-v2"], "compression": None, "ping_interval": None}
    async with serve(forward, "0.0.0.0", PORT, process_request=answer_probe, **options) as server:
        print("ready", flush=True)
        await server.serve_forever()


if __name__ == "__main__":
    asyncio.run(serve_forever())
