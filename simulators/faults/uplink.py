"""A simulated uplink, on which bytes take time.

It behaves like network/transport/send_queue.py on a perfect line: the bodies of one link leave in order, and busy links
share the rate equally. Messages without a body do not wait, and a limited downlink is shared equally by its senders.
"""

import math
from collections import defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from simulators.faults.loop import OUTSIDE, Step, StepLoop

BYTES_PER_MBIT = 125_000
METADATA_METHODS = ("manifest", "commits", "credit")
"""Their bodies have the same size in a scale model as in a real run"""


@dataclass(eq=False)
class Body:
    receiver: str
    method: str
    bytes_left: float
    on_sent: Callable[[], None]


@dataclass
class Downlink:
    mbit: float
    senders: list[Uplink] = field(default_factory=list)


class Uplink:
    def __init__(self, loop: StepLoop, mbit: float, *, scale: float = 1.0) -> None:
        """Each byte of a tensor stands for `scale` bytes. The rate `mbit` may be changed at any time."""
        self.mbit = mbit
        self.sent = defaultdict[str, float](float)
        """Bytes by the method of their request"""
        self._loop = loop
        self._scale = scale
        self._updated_at = loop.time()
        self._timer: Step | None = None
        self._queues: dict[str, deque[Body]] = {}
        self._rates: dict[str, float] = {}
        self.downlinks: dict[str, Downlink] = {}
        """Those with a limit, by their receivers. All uplinks of a swarm share it"""

    def put(self, receiver: str, method: str, num_bytes: int, on_sent: Callable[[], None]) -> Body:
        self._advance()
        scale = 1.0 if method in METADATA_METHODS else self._scale
        body = Body(receiver, method, scale * num_bytes, on_sent)
        self._queues.setdefault(receiver, deque()).append(body)
        self._set_timer()
        return body

    def drop(self, body: Body) -> bool:
        """Remove a body whose call has ended. Returns whether it was being sent."""
        queue = self._queues.get(body.receiver)
        if queue is None or body not in queue:
            return False
        self._advance()
        had_begun = queue[0] is body
        queue.remove(body)
        self._set_timer()
        return had_begun

    def _advance(self) -> None:
        elapsed_s = self._loop.time() - self._updated_at
        self._updated_at = self._loop.time()
        for receiver, queue in self._queues.items():
            num_bytes = elapsed_s * self._rates[receiver]
            queue[0].bytes_left -= num_bytes
            self.sent[queue[0].method] += num_bytes

    def _set_timer(self) -> None:
        self._queues = {receiver: queue for receiver, queue in self._queues.items() if queue}
        for receiver, downlink in self.downlinks.items():
            if (receiver in self._queues) != (self in downlink.senders):
                others = [one for one in downlink.senders if one is not self]
                downlink.senders = [*others, self] if receiver in self._queues else others
                for other in others:
                    other._advance()
                    other._share_rate()
        self._share_rate()

    def _share_rate(self) -> None:
        """What a slow downlink cannot take goes to the other links."""
        limits = dict.fromkeys(self._queues, math.inf)
        for receiver in self.downlinks.keys() & limits:
            limits[receiver] = self.downlinks[receiver].mbit / max(1, len(self.downlinks[receiver].senders))
        left = self.mbit
        for number, receiver in enumerate(sorted(limits, key=limits.__getitem__)):
            mbit = min(limits[receiver], left / (len(limits) - number))
            left -= mbit
            self._rates[receiver] = mbit * BYTES_PER_MBIT
        if self._timer is not None:
            self._timer.cancel()
        if self._queues:
            wait_s = min(queue[0].bytes_left / self._rates[receiver] for receiver, queue in self._queues.items())
            self._timer = self._loop.call_later(max(0.0, wait_s), self._finish, context=OUTSIDE.copy())

    def _finish(self) -> None:
        self._advance()
        finished = [queue.popleft() for queue in self._queues.values() if queue[0].bytes_left < 1]
        self._set_timer()
        for body in finished:
            body.on_sent()
