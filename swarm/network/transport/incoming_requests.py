"""Receives the requests of the peer at the other end of a link, hands them to their handlers, and sends the answers.

It limits how much that peer can make this one do and store: how often it calls (call_rates.py), the number of requests,
the size and duration of their bodies (body_budget.py), and the answers that it does not read. Exceeding a limit raises
BadMessage, which closes the link.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from swarm.errors import BadMessage, NetworkError
from swarm.network.access.membership import Membership
from swarm.network.transport.body_budget import BodyBudget, BodySender
from swarm.network.transport.send_queue import SendQueue
from swarm.network.wire import frames
from swarm.network.wire.call_rates import CallRate, CallRates

MAX_CALLS = 64
"""The most unanswered requests that one peer may have open"""
MAX_DROPPED_BYTES = 512 * 1024 * 1024
"""The longest body of a refused request, which is read and dropped"""
MAX_BODY_S, BODY_PAUSE_S = 900.0, 120.0
"""Deadlines for a request's whole body, and for a pause in which no part of any body arrives on its link. A peer that
sends 50 kB/s to 64 others at once needs 80 s for each part of 64 KiB"""
NO_METHOD = CallRate(10.0, burst=100)
"""The rate limit for calls of methods that this peer does not serve"""
MAX_STEADY_ANSWERS = 32
"""Answers of a steady stream that are queued at once, however large. Until it has an answer's header, the sender of a
microbatch cannot tell a busy line from a frozen peer"""
MAX_QUEUED_FRAMES = 2000
"""The limit on the frames that wait to be sent. It is reached by a peer that sends requests and reads no answers"""

log = logging.getLogger(__name__)

Answer = tuple[dict[str, Any], bytes]
Handler = Callable[[Any, dict[str, Any], bytes], Awaitable[Answer]]
"""Called with the link, the request's header and its body"""


class RequestSender(BodySender, Protocol):
    """The link on which requests arrive."""

    greeted: bool
    last_heard: float
    last_body_at: float


@dataclass
class RemoteMethod:
    """A method that other peers may call. `rate`: the limit per peer; `max_body`: the limit on a request's bytes,
    checked before anything is allocated; `steady`: its answers follow each other for hours (send_queue.py)."""

    handler: Handler
    rate: CallRate
    max_body: int = 0
    steady: bool = False


@dataclass
class _IncomingRequest:
    method: RemoteMethod | None
    """The method that is called, or None if the request was refused, and its body is read and dropped"""
    header: dict[str, Any]
    expected: int
    began_at: float
    is_notification: bool
    timer: asyncio.TimerHandle | None = None
    body: bytearray = field(default_factory=bytearray)


class IncomingRequests:
    """The requests of one link. `methods`: by name."""

    def __init__(
        self,
        link: RequestSender,
        outbox: SendQueue,
        methods: dict[str, RemoteMethod],
        membership: Membership,
        budget: BodyBudget,
        rates: CallRates,
    ) -> None:
        self._link = link
        self._outbox = outbox
        self._methods = methods
        self._membership = membership
        self._budget = budget
        self._rates = rates
        self._requests: dict[int, _IncomingRequest] = {}
        self._answering: dict[int, asyncio.Task[None]] = {}

    def __len__(self) -> int:
        """The number of requests that are not answered yet."""
        return len(self._requests) + len(self._answering)

    def on_request(self, call: int, payload: bytes) -> None:
        envelope = frames.parse_json(payload)
        name = envelope.get("m")
        header = envelope.get("h")
        length = envelope.get("n")
        quiet = envelope.get("q") is True
        if not (isinstance(name, str) and isinstance(header, dict) and isinstance(length, int) and length >= 0):
            raise BadMessage("a request without method, header and length")
        if call in self._requests or call in self._answering:
            raise BadMessage("a call number is used twice")
        if len(self) >= MAX_CALLS:
            raise BadMessage(f"more than {MAX_CALLS} requests at once")
        method = self._methods.get(name)
        reason = self._reason_to_refuse(name, method)
        if reason:
            if len(self._outbox) > MAX_QUEUED_FRAMES:
                raise BadMessage("it sends requests but reads no answers")
            self._refuse(call, reason, quiet=quiet)
            if not length:
                return
            method = None
        limit = MAX_DROPPED_BYTES if method is None else method.max_body
        if length > limit:
            raise BadMessage(f"{name[:40]!r}: a body of {length} bytes", why=f"the limit is {limit}")
        self._requests[call] = _IncomingRequest(method, header, length, asyncio.get_running_loop().time(), quiet)
        if length:
            self._watch(call)
        self._maybe_answer(call)

    def _reason_to_refuse(self, name: str, method: RemoteMethod | None) -> str:
        """Why a request is refused before its handler sees it; empty if it is not."""
        known, rate = (name, method.rate) if method is not None else ("methods that do not exist", NO_METHOD)
        if not self._rates.allow(self._link.peer_id, known, rate, now=self._link.last_heard):
            return f"too many calls of {known}"
        reason = self._membership.reason_to_refuse(self._link.peer_id, name, greeted=self._link.greeted)
        return reason or ("no such method" if method is None else "")  # a peer's methods tell what it trains

    def on_body(self, call: int, payload: bytes) -> None:
        request = self._requests.get(call)
        if request is None or len(request.body) + len(payload) > request.expected:
            raise BadMessage("a body that was not announced")
        if request.method is not None:
            self._budget.add(self._link, len(payload), body_bytes=request.expected)
            request.body += payload
        else:
            request.expected -= len(payload)
        self._maybe_answer(call)

    def on_cancel(self, call: int) -> None:
        request = self._requests.pop(call, None)
        if request is not None:
            self._forget(request)
        self._outbox.drop(frames.ANSWER_BODY, call)
        if call in self._answering:
            self._answering.pop(call).cancel()

    def close(self) -> None:
        for request in self._requests.values():
            self._forget(request)
        self._requests.clear()
        for task in self._answering.values():
            if task is not asyncio.current_task():
                task.cancel()

    def _watch(self, call: int) -> None:
        """Close the link if the body of this request has stopped arriving, or look again later."""
        request = self._requests[call]
        loop = asyncio.get_running_loop()
        pause_ends = max(request.began_at, self._link.last_body_at) + BODY_PAUSE_S
        ends = min(pause_ends, request.began_at + MAX_BODY_S)
        if loop.time() >= ends:
            self._link.close("a body stopped arriving" if ends == pause_ends else "a body took too long")
        else:
            request.timer = loop.call_at(ends, self._watch, call)

    def _end_body(self, request: _IncomingRequest) -> None:
        """Called when a body is complete or was abandoned."""
        if request.timer is not None:
            request.timer.cancel()
        self._budget.finish(self._link, len(request.body))

    def _forget(self, request: _IncomingRequest) -> None:
        self._end_body(request)
        self._budget.free(self._link, len(request.body))

    def _maybe_answer(self, call: int) -> None:
        request = self._requests[call]
        if len(request.body) < request.expected:
            return
        del self._requests[call]
        self._end_body(request)
        if request.method is not None:
            task = asyncio.create_task(self._answer(call, request, request.method))
            self._answering[call] = task

            def done(task: asyncio.Task[None], size: int = len(request.body)) -> None:
                if self._answering.get(call) is task:  # not in the task itself: one that is cancelled early never runs
                    del self._answering[call]
                self._budget.free(self._link, size)

            task.add_done_callback(done)

    async def _answer(self, call: int, request: _IncomingRequest, method: RemoteMethod) -> None:
        data, request.body = bytes(request.body), bytearray()  # one copy is enough
        try:
            header, body = await method.handler(self._link, request.header, data)
            if request.is_notification:
                return
            envelope = frames.pack_json({"h": header, "n": len(body)})
            may_queue = method.steady and self._outbox.waiting_bytes < MAX_STEADY_ANSWERS * len(body)
            if body and not may_queue:
                await self._outbox.wait_for_room()
            self._outbox.send(frames.ANSWER, call, envelope, body, steady=method.steady)
        except NetworkError as error:
            self._refuse(call, str(error), quiet=request.is_notification)
        except Exception:
            log.exception("a handler failed")
            self._refuse(call, "internal error", quiet=request.is_notification)
        if len(self._outbox) > MAX_QUEUED_FRAMES:
            self._link.close("it sends requests but reads no answers")

    def _refuse(self, call: int, why: str, *, quiet: bool = False) -> None:
        if quiet:
            log.info("a message from %s: %s", self._link.peer_id[-6:], why)
            return
        self._outbox.send_control(frames.pack(frames.REFUSED, call, frames.pack_json({"why": why[:500]})))
