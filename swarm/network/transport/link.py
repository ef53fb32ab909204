"""A link: one stream that stays open between two peers, on which both send requests and answers.

The side behind a router dials. After that the direction makes no difference, so peers without incoming connections take
part in full. A peer that accepts no bytes for `STALL_S` is gone. When a link closes, all calls that wait on it fail
with PeerGone at once: the death of a process is noticed in milliseconds, that of a frozen machine at the deadline of
the call. This file has the calls that this peer makes; incoming_requests.py handles those of the other side, and
send_queue.py what waits to be sent.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.network.access.membership import Membership
from swarm.network.transport.bandwidth import BandwidthEstimator
from swarm.network.transport.body_budget import BodyBudget
from swarm.network.transport.call_backoff import CallBackoff
from swarm.network.transport.incoming_requests import Answer, IncomingRequests, RemoteMethod
from swarm.network.transport.pacing import ACK_BYTES
from swarm.network.transport.send_queue import STALL_S, SendQueue
from swarm.network.transport.throttle import Throttle
from swarm.network.wire import frames
from swarm.network.wire.call_rates import CallRates
from swarm.network.wire.maddr import is_forwarded

DELIVERY_S = 5.0
"""The longest wait for a sent body to arrive. The windows of seven links drain in 3 seconds at 5 Mbit/s"""
MIN_AWAITED_BYTES = 8 * 1024
"""The time until a smaller body arrives is mostly latency"""

log = logging.getLogger(__name__)


class ByteWriter(Protocol):
    @property
    def transport(self) -> asyncio.WriteTransport: ...
    def write(self, data: bytes) -> None: ...
    async def drain(self) -> None: ...


@dataclass
class _OutgoingCall:
    future: asyncio.Future[Answer]
    max_answer: int
    on_header: Callable[[dict[str, Any]], None]
    header: dict[str, Any] | None = None
    expected: int = 0
    body: bytearray = field(default_factory=bytearray)
    answered: bool = False


class Link:
    """One stream to one peer, with the tasks that read and write it.

    `lines`: this machine's upload and download. They are shared by all links, as are `membership`, `budget`, `rates`
    and `throttle`."""

    def __init__(
        self,
        peer_id: str,
        reader: frames.ByteReader,
        writer: ByteWriter,
        methods: dict[str, RemoteMethod],
        observed_maddr: str = "",
        *,
        membership: Membership | None = None,
        budget: BodyBudget | None = None,
        rates: CallRates | None = None,
        lines: tuple[BandwidthEstimator, BandwidthEstimator] | None = None,
        throttle: Throttle | None = None,
    ) -> None:
        self.peer_id = peer_id
        self.observed_maddr = observed_maddr
        self.is_forwarded = is_forwarded(observed_maddr)
        self.hints: dict[str, int] = {}
        """The hints in the other side's hello (endpoint.py)"""
        self.bytes_sent = self.bytes_received = 0
        self.greeted = False
        """Whether both sides have sent hello; until then no other request is accepted"""
        self.ticket: object = ""
        """The ticket or the proofs of keys that the other side has presented"""
        self.session = ""
        self.last_heard = self.last_body_at = asyncio.get_running_loop().time()
        self.is_silent = False
        """Whether no data has arrived for too long, so that calls fail immediately. The peer may recover, as after a
        freeze"""
        self._reader = reader
        self._writer = writer
        up, self._down = lines or (BandwidthEstimator(), BandwidthEstimator())
        self._outbox = SendQueue(up, throttle or Throttle())
        self._inbox = IncomingRequests(
            self, self._outbox, methods, membership or Membership(), budget or BodyBudget(), rates or CallRates()
        )
        self._bodies_received = self._acknowledged = 0
        self._calls: dict[int, _OutgoingCall] = {}
        self._leaving: set[asyncio.Future[None]] = set()
        """One for each notification with a body: done when the body is sent"""
        self._next_call = 0
        self._fastest_call_s = float("inf")
        self._backoff = CallBackoff()
        self.closed = asyncio.Event()
        self._tasks = [asyncio.create_task(self._read_loop()), asyncio.create_task(self._write_loop())]

    async def call(
        self,
        method: str,
        header: dict[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
        steady: bool = False,
        on_header: Callable[[dict[str, Any]], None] = lambda header: None,
    ) -> Answer:
        """Call a method of the other side. Returns the answer's header and its body of at most `max_answer` bytes.
        `steady`: such bodies follow each other for hours, and are sent more carefully (pacing.py). `on_header` is
        called when the answer's header arrives; its body may still wait behind others.

        Raises PeerGone when the link closes or the deadline passes, PeerRefused with the other side's reason. The
        deadline grows while answers to this method arrive late (call_backoff.py).
        """
        if self.closed.is_set():
            raise PeerGone(f"{method}: the link to {self.peer_id[-6:]} is closed")
        call = self._new_call()
        waiting = _OutgoingCall(asyncio.get_running_loop().create_future(), max_answer, on_header)
        self._calls[call] = waiting
        clock = asyncio.get_running_loop().time
        began = clock()
        factor = self._backoff.factor(method)
        timeout_s = factor * deadline_s
        try:
            envelope = frames.pack_json({"m": method, "h": header or {}, "n": len(body)})
            self._outbox.send(frames.REQUEST, call, envelope, body, steady=steady)
            # After a stall of this process, `wait_for` would give up before an answer that has arrived is read.
            await asyncio.wait([waiting.future], timeout=timeout_s)
            if not waiting.future.done():
                self._backoff.on_timeout(call, method, factor)
                raise PeerGone(f"{method}: no answer from {self.peer_id[-6:]} within {timeout_s:.1f} s")
            answer = waiting.future.result()
            self._fastest_call_s = min(self._fastest_call_s, clock() - began)
            if clock() - began <= deadline_s:
                self._backoff.on_timely_answer(method)
            return answer
        finally:
            waiting.future.cancel()  # an error that came with this call's cancellation is then not logged
            del self._calls[call]
            if not waiting.answered and not self.closed.is_set():
                self._cancel(call)

    async def notify(
        self, method: str, header: dict[str, Any] | None = None, body: bytes = b"", *, deadline_s: float
    ) -> None:
        """Send a message that gets no answer, which halves the number of messages. Raises PeerGone if the link closes
        or the deadline passes before the body is sent.

        It returns once most of the body has arrived, so that callers can measure the uplink even with bodies that fit
        into the window. They do not learn whether the message was handled."""
        if self.closed.is_set():
            raise PeerGone(f"{method}: the link to {self.peer_id[-6:]} is closed")
        call = self._new_call()
        envelope = frames.pack_json({"m": method, "h": header or {}, "n": len(body), "q": True})
        leaving: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._outbox.send(frames.REQUEST, call, envelope, body, left=leaving)
        if not body:
            return
        self._leaving.add(leaving)
        try:
            await asyncio.wait_for(leaving, deadline_s)
        except TimeoutError:
            raise PeerGone(f"{method}: {self.peer_id[-6:]} did not take it within {deadline_s:.1f} s") from None
        finally:
            self._leaving.remove(leaving)
            if (leaving.cancelled() or not leaving.done()) and not self.closed.is_set():
                self._cancel(call)
        if len(body) >= MIN_AWAITED_BYTES:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._outbox.wait_for_delivery(), min(deadline_s, DELIVERY_S))

    def mark_silent(self) -> None:
        """End all calls that wait for this peer. Whatever it sends later is still read."""
        self.is_silent = True
        for waiting in self._calls.values():
            if not waiting.future.done():
                waiting.future.set_exception(PeerGone(f"{self.peer_id[-6:]} has stopped responding"))

    @property
    def waiting_bytes(self) -> int:
        """Bytes of bodies that are not yet sent."""
        return self._outbox.waiting_bytes

    @property
    def round_trip_s(self) -> float:
        """The shortest time until an answer or an acknowledgment arrived; infinite before the first."""
        return min(self._fastest_call_s, self._outbox.pacing.round_trip_s)

    @property
    def has_calls(self) -> bool:
        """Whether a call in either direction is unfinished."""
        return bool(self._calls or len(self._inbox) or self.waiting_bytes)

    def close(self, reason: str = "closed") -> None:
        if self.closed.is_set():
            return
        self.closed.set()
        futures: list[asyncio.Future[Any]] = [waiting.future for waiting in self._calls.values()]
        for future in [*futures, *self._leaving]:
            if not future.done():
                future.set_exception(PeerGone(f"the link to {self.peer_id[-6:]} ended", why=reason))
        self._inbox.close()
        self._outbox.close()
        for task in self._tasks:
            if task is not asyncio.current_task():
                task.cancel()
        with contextlib.suppress(Exception):
            self._writer.transport.abort()  # close() would wait until the peer has taken the rest, perhaps forever

    def _new_call(self) -> int:
        call = self._next_call
        self._next_call = (self._next_call + 1) % 2**32
        return call

    def _cancel(self, call: int) -> None:
        self._outbox.drop(frames.REQUEST_BODY, call)
        self._outbox.send_control(frames.pack(frames.CANCEL, call, b""))

    async def _write_loop(self) -> None:
        try:
            while not self.closed.is_set():
                data = await self._outbox.next()
                self._writer.write(data)
                self.bytes_sent += len(data)
                if self._writer.transport.get_write_buffer_size():  # otherwise it went straight into the socket
                    await asyncio.wait_for(self._writer.drain(), STALL_S)
        except TimeoutError:
            self.close(f"it took no bytes for {STALL_S:.0f} s")
        except OSError:
            self.close("the connection ended")

    async def _read_loop(self) -> None:
        try:
            while True:
                kind, call, payload = await frames.read(self._reader)
                self.bytes_received += len(payload) + frames.HEADER_BYTES
                self.last_heard = asyncio.get_running_loop().time()
                self.is_silent = False
                if kind in (frames.REQUEST_BODY, frames.ANSWER_BODY):
                    self._count_body(len(payload))
                if kind == frames.REQUEST:
                    self._inbox.on_request(call, payload)
                elif kind == frames.REQUEST_BODY:
                    self._inbox.on_body(call, payload)
                elif kind == frames.CANCEL:
                    self._inbox.on_cancel(call)
                elif kind == frames.ACK:
                    self._outbox.on_ack(*frames.parse_ack(payload), now=self.last_heard)
                else:
                    self._on_answer(kind, call, payload)
        except OSError, asyncio.IncompleteReadError:
            self.close("the connection ended")
        except NetworkError as error:
            log.warning("closing the link to %s: %s", self.peer_id, error)
            self.close(str(error))
        except Exception:
            log.exception("closing the link to %s", self.peer_id)
            self.close("internal error")

    def _count_body(self, size: int) -> None:
        """Acknowledge bytes of bodies from time to time: the sender paces itself by that (pacing.py)."""
        self._bodies_received += size
        self.last_body_at = self.last_heard
        self._down.on_bytes(self, size, now=self.last_heard)
        if self._bodies_received - self._acknowledged >= ACK_BYTES:
            self._acknowledged = self._bodies_received
            share = self._down.share_bytes_per_s(self, now=self.last_heard)
            self._outbox.send_control(frames.pack_ack(self._bodies_received, at=self.last_heard, share=share))

    def _on_answer(self, kind: int, call: int, payload: bytes) -> None:
        waiting = self._calls.get(call)
        if waiting is None or waiting.future.done():
            self._backoff.on_late_answer(call)
            return  # the call has ended: late bytes are read and dropped
        if kind == frames.REFUSED:
            why = frames.parse_json(payload).get("why")
            waiting.answered = True
            waiting.future.set_exception(PeerRefused(str(why)[:500]))
            return
        if kind == frames.ANSWER:
            envelope = frames.parse_json(payload)
            header = envelope.get("h")
            length = envelope.get("n")
            if waiting.header is not None:
                raise BadMessage("a call is answered twice")
            if not (isinstance(header, dict) and isinstance(length, int) and 0 <= length <= waiting.max_answer):
                why = f"the limit is {waiting.max_answer} bytes"
                raise BadMessage("an answer that is too long or has no header", why=why)
            waiting.header = header
            waiting.expected = length
            try:
                waiting.on_header(header)
            except NetworkError as error:
                waiting.answered = True
                waiting.future.set_exception(error)
                return
        else:
            if waiting.header is None or len(waiting.body) + len(payload) > waiting.expected:
                raise BadMessage("a body that was not announced")
            waiting.body += payload
        if waiting.header is not None and len(waiting.body) == waiting.expected:
            waiting.answered = True
            waiting.future.set_result((waiting.header, bytes(waiting.body)))
