"""How often a peer may call a method: what is refused, what is dropped, and when the link ends."""

import pytest

from swarm.errors import BadMessage, PeerRefused
from swarm.network.transport.incoming_requests import RemoteMethod
from swarm.network.wire import frames
from swarm.network.wire.call_rates import PATIENCE, CallRate, CallRates, TokenBucket, TokenBuckets
from tests.unit.network.link_support import (
    METHODS,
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

TWO = CallRate(1.0, burst=2)


def test_a_bucket_gives_its_burst_at_once_and_then_its_rate():
    bucket = TokenBucket(CallRate(4.0, burst=3), 100.0)
    assert [bucket.take(100.0) for _ in range(4)] == [True, True, True, False]
    assert [bucket.take(100.0 + seconds) for seconds in (0.2, 0.25, 0.3, 0.5)] == [False, True, False, True]
    assert [bucket.take(9999.0) for _ in range(4)] == [True, True, True, False], "a long pause gives no more than that"


def test_each_peer_has_its_own_rate_for_each_method():
    rates = CallRates()
    asked = [("a", "x"), ("a", "x"), ("a", "x"), ("b", "x"), ("a", "y")]
    assert [rates.allow(peer, method, TWO, now=0.0) for peer, method in asked] == [True, True, False, True, True]


def test_a_peer_that_does_not_slow_down_is_too_much():
    rates = CallRates()
    allowed = [rates.allow("a", "x", TWO, now=0.0) for _ in range(2 + 2 * PATIENCE)]
    assert sum(allowed) == 2
    with pytest.raises(BadMessage, match="far too many calls of x"):
        rates.allow("a", "x", TWO, now=0.0)
    assert rates.allow("a", "x", TWO, now=60.0)


def test_the_number_of_buckets_is_bounded_and_the_oldest_go_first():
    buckets = TokenBuckets(most=2)
    for peer in ("a", "a", "b", "a", "c"):
        buckets.take(peer, TWO, now=0.0)
    assert len(buckets._buckets) == 2
    assert not buckets.take("a", TWO, now=0.0), "it was there more recently than b, whose bucket is gone"


def test_over_the_rate_a_call_is_refused_a_message_is_dropped_and_the_rest_goes_on():
    heard = []

    async def hear(link, header, body):
        heard.append(body)
        return {}, b""

    async def test():
        async with two_links({**METHODS, "few": RemoteMethod(hear, TWO, 10**6)}) as (asker, answerer):
            for _ in range(2):
                await asker.call("few", deadline_s=PATIENCE_S)
            with pytest.raises(PeerRefused, match="too many calls of few"):
                await asker.call("few", {}, b"x" * 10**6, deadline_s=PATIENCE_S)
            await asker.notify("few", {}, b"quiet", deadline_s=PATIENCE_S)
            assert await asker.call("echo", {"a": 1}, deadline_s=PATIENCE_S) == ({"a": 1}, b"")
            assert heard == [b"", b""] and not answerer.closed.is_set()
            await soon(lambda: not answerer._inbox._requests)
            assert answerer._inbox._budget.used == 0

    run(test)


def test_a_new_link_brings_no_new_calls_and_a_flood_ends_it():
    async def test():
        rates = CallRates()
        for kinds in ([frames.ANSWER] * 2 + [frames.REFUSED], [frames.REFUSED] * 3):
            async with one_link({"few": RemoteMethod(echo, TWO)}, rates=rates) as (ours, reader, writer):
                writer.write(b"".join(request(number, "few") for number in range(3)))
                assert sorted([(await read_frame(reader))[0] for _ in range(3)]) == kinds
                assert not ours.closed.is_set()
        async with one_link({"few": RemoteMethod(echo, TWO)}, rates=rates) as (ours, _, writer):
            await closed_with(ours, *(request(number, "few") for number in range(2 * PATIENCE)), writer=writer)

    run(test)


def test_calls_of_methods_that_do_not_exist_have_a_rate_together():
    async def test():
        async with one_link({}) as (ours, reader, writer):
            writer.write(b"".join(request(number, f"new {number}") for number in range(101)))
            reasons = [frames.parse_json((await read_frame(reader))[2])["why"] for _ in range(101)]
            assert set(reasons[:100]) == {"no such method"} and "too many calls" in reasons[100]
            assert not ours.closed.is_set()

    run(test)
