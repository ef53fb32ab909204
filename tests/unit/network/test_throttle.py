"""What a machine's user allows: bodies of all links share it, envelopes never wait, and a pause is not saved up."""

import asyncio

import pytest

from simulators.simulated_swarm import play
from swarm.network.transport.bandwidth import BandwidthEstimator
from swarm.network.transport.send_queue import SendQueue
from swarm.network.transport.throttle import ON_TOP, UPLOAD_BURST_S, Throttle
from swarm.network.wire import frames

RATE = 100_000.0
BODY = 1_000_000


def test_unlimited_throttle_never_waits() -> None:
    throttle = Throttle()
    throttle.sent(10**12, 5.0)
    assert throttle.reserve(10**12, 5.0) <= 5.0


@pytest.mark.parametrize("idle_s", [0.0, 1.0, 3600.0])
def test_a_pause_saves_up_no_more_than_a_burst(idle_s: float) -> None:
    throttle = Throttle(RATE)
    assert throttle.reserve(50_000, 0.0) <= 0
    now = throttle.reserve(0, 0.0) + idle_s
    assert throttle.reserve(100_000, now) == pytest.approx(now - min(idle_s, UPLOAD_BURST_S))
    assert throttle.reserve(1, now) == pytest.approx(now + ON_TOP - min(idle_s, UPLOAD_BURST_S))


async def drained(outbox: SendQueue, size: int) -> float:
    """When a body of so many bytes has left, each part of which arrives at once."""
    loop, arrived = asyncio.get_running_loop(), 0
    while arrived < size:
        data = await outbox.next()
        now = loop.time()
        while data:
            kind, length = data[0], int.from_bytes(data[5:9], "big")
            arrived += length if kind == frames.REQUEST_BODY else 0
            data = data[frames.HEADER_BYTES + length :]
        outbox.on_ack(arrived, there_at=now, share=0.0, now=now)
    return loop.time()


@pytest.mark.parametrize("num_links", [1, 2, 5])
def test_all_links_together_keep_to_it_and_none_starves(num_links: int) -> None:
    async def scenario() -> None:
        throttle, began = Throttle(RATE), asyncio.get_running_loop().time()
        outboxes = [SendQueue(BandwidthEstimator(), throttle) for _ in range(num_links)]
        for outbox in outboxes:
            outbox.send(frames.REQUEST, 1, b"{}", bytes(BODY))
        ended = await asyncio.gather(*(drained(outbox, BODY) for outbox in outboxes))
        due_s = num_links * BODY * ON_TOP / RATE
        assert due_s - 2 <= max(ended) - began <= due_s + 2
        assert min(ended) - began >= 0.8 * due_s, "they alternate"

    play(scenario())


def test_a_heartbeat_goes_at_once() -> None:
    async def scenario() -> None:
        throttle, clock = Throttle(RATE), asyncio.get_running_loop().time
        outbox = SendQueue(BandwidthEstimator(), throttle)
        throttle.sent(BODY, clock())  # another link has used up ten seconds
        outbox.send(frames.REQUEST, 1, b"{}", bytes(BODY))
        began = clock()
        assert frames.REQUEST == (await outbox.next())[0]
        waiting = asyncio.ensure_future(outbox.next())
        await asyncio.sleep(1)
        assert not waiting.done(), "the body waits"
        outbox.send_control(frames.pack(frames.REQUEST, 2, b"{}"))
        assert (await waiting)[0] == frames.REQUEST and clock() - began == pytest.approx(1)

    play(scenario())
