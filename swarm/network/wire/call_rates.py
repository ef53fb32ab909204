"""Rate limits for each peer and method, so that no peer can take all of this peer's time.

Every method is registered with a rate above what an honest peer needs. A call over the rate is refused at once, and a
notification is dropped. A peer that keeps exceeding the rate loses its link.

These are token buckets (RFC 2697 has the idea): a bucket of `burst` calls refills at `per_s` calls per second. They are
kept by peer id, so that a new link does not reset the limit. The clock is an argument.
"""

from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass

from swarm.errors import BadMessage

PATIENCE = 10
"""A link is closed once refused calls exceed the rate limit by this factor"""
MAX_BUCKETS = 20_000
"""Limit on the stored buckets: about 40 for each of the 512 links that a peer may have"""


@dataclass(frozen=True)
class CallRate:
    """A token bucket: `per_s` calls per second, and at most `burst` in a row."""

    per_s: float
    burst: int


class TokenBucket:
    def __init__(self, rate: CallRate, now: float) -> None:
        self._rate = rate
        self._left = float(rate.burst)
        self._at = now

    def take(self, now: float) -> bool:
        """Take one call out of the bucket. False if it is empty."""
        self._left = min(self._left + (now - self._at) * self._rate.per_s, self._rate.burst)
        self._at = now
        if self._left < 1:
            return False
        self._left -= 1
        return True


class TokenBuckets:
    """A bucket for each key. The least recently used ones are evicted; they would be full again by then."""

    def __init__(self, *, most: int = MAX_BUCKETS) -> None:
        self._most = most
        self._buckets: OrderedDict[Hashable, TokenBucket] = OrderedDict()

    def take(self, key: Hashable, rate: CallRate, *, now: float) -> bool:
        if key not in self._buckets:
            self._buckets[key] = TokenBucket(rate, now)
            if len(self._buckets) > self._most:
                self._buckets.popitem(last=False)
        self._buckets.move_to_end(key)
        return self._buckets[key].take(now)


class CallRates:
    """Counts the calls of all peers."""

    def __init__(self) -> None:
        self._allowed = TokenBuckets()
        self._refused = TokenBuckets()

    def allow(self, peer_id: str, method: str, rate: CallRate, *, now: float) -> bool:
        """Count a call. False if it must be refused. Raises BadMessage if that peer is far over the rate."""
        key = peer_id, method
        if self._allowed.take(key, rate, now=now):
            return True
        if not self._refused.take(key, CallRate(PATIENCE * rate.per_s, PATIENCE * rate.burst), now=now):
            raise BadMessage(f"far too many calls of {method}", why=f"the limit is {rate.per_s:g} a second")
        return False
