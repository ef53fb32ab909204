"""A peer that violates the protocol or its limits cannot exhaust a link: its input is bounded, or closes the link."""

import asyncio

import pytest

from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.network.transport import incoming_requests, send_queue
from swarm.network.transport.body_budget import BodyBudget
from swarm.network.transport.incoming_requests import RemoteMethod
from swarm.network.wire import frames
from tests.unit.network.link_support import (
    MB,
    OFTEN,
    PATIENCE_S,
    closed_with,
    echo,
    one_link,
    read_frame,
    request,
    run,
    soon,
    two_links,
)  # fmt: skip


@pytest.mark.parametrize(
    "data",
    [
        [frames.pack(frames.REQUEST_BODY, 1, b"x")],
        [request(1, "echo", 3), frames.pack(frames.REQUEST_BODY, 1, b"four")],
        [request(1, "echo", 3), request(1, "echo", 3)],
        [request(1, "small", 11)],
        [request(1, "echo", -1)],
        [request(1, "echo", 1.5)],
        [request(1, "nonsense", 2**60)],
        [request(1, "echo", 2**60)],
        [frames.pack(frames.REQUEST, 1, b"[]")],
        [frames.pack(frames.REQUEST, 1, b'{"m":1,"h":{},"n":0}')],
        [frames.pack(frames.REQUEST, 1, b'{"m":"echo","h":[],"n":0}')],
        [frames.pack(frames.REQUEST, 1, b'{"m":"echo","n":0}')],
        [frames.pack(frames.REQUEST, 1, b'{"m":"echo","h":{"a":1e999},"n":0}')],
        [b"\xff" * 9],
        [b"GET / HTTP/1.1\r\n\r\n"],
    ],
    ids=[
        "unannounced body", "body too long", "number twice", "over the method's limit", "negative", "fraction",
        "swallow too much", "echo too much", "list", "no name", "no header", "half", "infinite", "kind", "http",
    ],
)  # fmt: skip
def test_breaking_the_protocol_closes_the_link(data):
    async def test():
        async with one_link() as (ours, _reader, writer):
            await closed_with(ours, *data, writer=writer)
            assert not ours._inbox._requests and ours._inbox._budget.used == 0

    run(test)


def test_too_many_calls_close_the_link():
    async def test():
        async def forever(link, header, body):
            await asyncio.Event().wait()

        async with one_link({"forever": RemoteMethod(forever, OFTEN)}) as (ours, _reader, writer):
            writer.write(b"".join(request(n, "forever") for n in range(incoming_requests.MAX_CALLS)))
            await soon(lambda: len(ours._inbox._answering) == incoming_requests.MAX_CALLS)
            assert not ours.closed.is_set()
            await closed_with(ours, request(9999, "forever"), writer=writer)

    run(test)


def test_many_unfinished_bodies_close_the_link():
    async def test():
        budget = BodyBudget(limit=4 * MB)
        async with one_link({"push": RemoteMethod(echo, OFTEN, MB)}, budget=budget) as (ours, _reader, writer):
            half = bytes(MB // 2)
            for call in (1, 2):
                writer.write(request(call, "push", MB) + frames.pack(frames.REQUEST_BODY, call, half))
            await soon(lambda: sum(len(r.body) for r in ours._inbox._requests.values()) == MB)
            assert not ours.closed.is_set()
            await closed_with(ours, request(3, "push", 1) + frames.pack(frames.REQUEST_BODY, 3, b"x"), writer=writer)

    run(test)


def test_bodies_that_come_one_after_another_may_be_many_and_long():
    """A member sends all parts of a large fragment to their reducer, which closed the link at the second one."""

    async def test():
        budget = BodyBudget(limit=4 * MB)
        async with two_links({"push": RemoteMethod(echo, OFTEN, 3 * MB)}, budget=budget) as (member, reducer):
            answers = await asyncio.gather(
                *(member.call("push", {}, bytes([n]) * 2 * MB, deadline_s=20, max_answer=3 * MB) for n in range(4))
            )
            assert [body == bytes([n]) * 2 * MB for n, (_, body) in enumerate(answers)] == [True] * 4
            assert not reducer.closed.is_set()

    run(test)


def test_all_links_together_hold_no_more_than_the_budget():
    async def test():
        budget = BodyBudget(limit=3 * MB // 2)

        async def forever(link, header, body):
            await asyncio.Event().wait()

        methods = {"forever": RemoteMethod(forever, OFTEN, MB)}
        half = bytes(MB // 2)
        links = one_link(methods, budget=budget), one_link(methods, budget=budget)
        async with links[0] as (one, _, writer), links[1] as (two, _, writer2):
            writer.write(request(1, "forever", MB) + 2 * frames.pack(frames.REQUEST_BODY, 1, half))
            await soon(lambda: one._inbox._answering)
            writer2.write(request(1, "forever", MB) + frames.pack(frames.REQUEST_BODY, 1, half))
            await soon(lambda: budget.used == 3 * MB // 2)
            await closed_with(two, frames.pack(frames.REQUEST_BODY, 1, half), writer=writer2)
            assert budget.used == MB
            assert not one.closed.is_set()

    run(test)


def test_peer_that_reads_no_answers_is_disconnected(monkeypatch):
    monkeypatch.setattr(incoming_requests, "MAX_QUEUED_FRAMES", 20)

    async def test():
        async with one_link() as (ours, reader, writer):
            reader._transport.pause_reading()
            question = b"".join(request(n, "nonsense", header={"pad": "x" * 1000}) for n in range(500))
            try:
                for _ in range(200):
                    writer.write(question)
                    await asyncio.wait_for(writer.drain(), PATIENCE_S)
            except OSError:
                pass
            await asyncio.wait_for(ours.closed.wait(), PATIENCE_S)
            assert not len(ours._outbox)

    run(test)


def test_headers_of_steady_answers_do_not_wait_for_a_slow_line(monkeypatch):
    monkeypatch.setattr(send_queue, "MAX_QUEUED_BYTES", MB // 2)

    async def test():
        async def large(link, header, body):
            return {}, bytes(MB)

        async with one_link({"large": RemoteMethod(large, OFTEN, steady=True)}) as (ours, reader, writer):
            writer.write(b"".join(request(n, "large") for n in range(40)))
            headers = 0
            while headers < 32:
                headers += (await read_frame(reader))[0] == frames.ANSWER
            assert ours.waiting_bytes <= 33 * MB

    run(test)


def test_answers_that_are_not_taken_wait_with_their_handlers(monkeypatch):
    """Else small questions for large answers would fill our memory."""
    monkeypatch.setattr(send_queue, "MAX_QUEUED_BYTES", 2 * MB)

    async def test():
        async def large(link, header, body):
            return {}, bytes(MB)

        async with one_link({"large": RemoteMethod(large, OFTEN)}) as (ours, reader, writer):
            reader._transport.pause_reading()
            writer.write(b"".join(request(n, "large") for n in range(20)))
            await soon(lambda: ours.waiting_bytes >= 2 * MB)
            for _ in range(50):
                await asyncio.sleep(0)
            assert ours.waiting_bytes <= 3 * MB and ours._inbox._answering
            reader._transport.resume_reading()
            received = 0
            while received < 20 * MB:
                kind, _, payload = await read_frame(reader)
                if kind == frames.ANSWER_BODY:
                    received += len(payload)
                    writer.write(frames.pack_ack(received, at=0.0, share=0.0))
            await soon(lambda: not ours._inbox._answering)
            assert ours.waiting_bytes == 0

    run(test)


@pytest.mark.parametrize(
    "answer",
    [
        [frames.pack(frames.ANSWER, 0, b'{"h":{},"n":11}')],
        [frames.pack(frames.ANSWER, 0, b'{"h":{},"n":-1}')],
        [frames.pack(frames.ANSWER, 0, b'{"n":0}')],
        [frames.pack(frames.ANSWER, 0, b"[]")],
        [frames.pack(frames.ANSWER_BODY, 0, b"x")],
        [frames.pack(frames.ANSWER, 0, b'{"h":{},"n":3}'), frames.pack(frames.ANSWER_BODY, 0, b"four")],
        [frames.pack(frames.ANSWER, 0, b'{"h":{},"n":3}'), frames.pack(frames.ANSWER, 0, b'{"h":{},"n":3}')],
        [frames.pack(frames.REFUSED, 0, b"\xff")],
    ],
    ids=["too long", "negative", "no header", "list", "no head", "more than announced", "twice", "no reason"],
)
def test_a_bad_answer_ends_the_link_and_the_call(answer):
    async def test():
        async with one_link() as (ours, reader, writer):
            call = asyncio.create_task(ours.call("x", deadline_s=PATIENCE_S, max_answer=10))
            await read_frame(reader)
            await closed_with(ours, *answer, writer=writer)
            with pytest.raises(PeerGone):
                await call

    run(test)


def test_an_answer_as_long_as_allowed_passes_and_late_ones_are_dropped():
    async def test():
        async with one_link() as (ours, reader, writer):
            call = asyncio.create_task(ours.call("x", deadline_s=PATIENCE_S, max_answer=10))
            await read_frame(reader)
            writer.write(frames.pack(frames.ANSWER, 77, b'{"h":{},"n":5}') + frames.pack(frames.REFUSED, 78, b"{}"))
            writer.write(frames.pack(frames.ANSWER, 0, b'{"h":{},"n":10}'))
            writer.write(frames.pack(frames.ANSWER_BODY, 0, b"5" * 10))
            assert await call == ({}, b"5" * 10)
            assert not ours.closed.is_set()

    run(test)


def test_a_long_reason_is_cut():
    async def test():
        async with one_link() as (ours, reader, writer):
            call = asyncio.create_task(ours.call("x", deadline_s=PATIENCE_S))
            await read_frame(reader)
            writer.write(frames.pack(frames.REFUSED, 0, frames.pack_json({"why": "x" * 60_000})))
            with pytest.raises(PeerRefused) as caught:
                await call
            assert len(str(caught.value)) <= 500

    run(test)


def test_errors_of_calls_are_one_family():
    assert issubclass(PeerGone, NetworkError) and issubclass(BadMessage, NetworkError)
