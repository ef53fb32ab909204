"""Two ends of a link over a socket pair, for tests: both ours, or one that speaks raw bytes."""

import asyncio
import contextlib
import selectors
import socket

from swarm.errors import PeerRefused
from swarm.network.transport.incoming_requests import RemoteMethod
from swarm.network.transport.link import Link
from swarm.network.wire import frames
from swarm.network.wire.call_rates import CallRate

PATIENCE_S = 20.0
MB = 1024 * 1024
OFTEN = CallRate(1e6, burst=10**6)


async def soon(condition):
    async def poll():
        while not condition():
            await asyncio.sleep(0.001)

    await asyncio.wait_for(poll(), PATIENCE_S)


async def echo(link, header, body):
    return header, body


async def refuse(link, header, body):
    raise PeerRefused("not today")


async def stumble(link, header, body):
    raise KeyError("a bug")


METHODS = {
    "echo": RemoteMethod(echo, OFTEN, 64 * MB), "small": RemoteMethod(echo, OFTEN, 10),
    "refuse": RemoteMethod(refuse, OFTEN, 64 * MB), "stumble": RemoteMethod(stumble, OFTEN),
}  # fmt: skip


async def streams():
    ours, theirs = socket.socketpair()
    return await asyncio.open_connection(sock=ours), await asyncio.open_connection(sock=theirs)


@contextlib.asynccontextmanager
async def two_links(methods=METHODS, budget=None, lines=None):
    """(asker, answerer): both greeted. `lines`: the asker's, up and down."""
    (reader, writer), (reader2, writer2) = await streams()
    asker = Link("A" * 20, reader, writer, dict(METHODS), lines=lines)
    answerer = Link("B" * 20, reader2, writer2, dict(methods), budget=budget)
    asker.greeted = answerer.greeted = True
    try:
        yield asker, answerer
    finally:
        asker.close()
        answerer.close()
        await asyncio.sleep(0)


@contextlib.asynccontextmanager
async def one_link(methods=METHODS, *, greeted=True, peer_id="B" * 20, **more):
    """(link, reader and writer of its other end, which speaks raw bytes)."""
    (reader, writer), (reader2, writer2) = await streams()
    answerer = Link(peer_id, reader, writer, dict(methods), **more)
    answerer.greeted = greeted
    try:
        yield answerer, reader2, writer2
    finally:
        answerer.close()
        writer2.close()
        await asyncio.sleep(0)


def request(call, method, length=0, header=None):
    return frames.pack(frames.REQUEST, call, frames.pack_json({"m": method, "h": header or {}, "n": length}))


async def closed_with(answerer, *data, writer):
    for part in data:
        writer.write(part)
    await asyncio.wait_for(answerer.closed.wait(), PATIENCE_S)


async def read_frame(reader):
    return await asyncio.wait_for(frames.read(reader), PATIENCE_S)


class SkippingSelector(selectors.DefaultSelector):
    """Time passes only while nothing is to be done, and then at once. So a busy machine changes no rate or deadline.
    That is exact for socket pairs in one thread, whose bytes can be read as soon as they are written."""

    now = 1000.0

    def select(self, timeout=None):
        ready = super().select(0)
        if not ready:
            self.now += timeout or 0
        return ready


def run(test):
    selector = SkippingSelector()
    loop = asyncio.SelectorEventLoop(selector)
    loop.time = lambda: selector.now
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(asyncio.wait_for(test(), 60))
