"""A stand-in for the endpoint, on the simulated network. As in the product, each request is served by its own task."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from simulators.faults.loop import Process, StepLoop
from simulators.faults.network import Link, Network
from simulators.faults.uplink import METADATA_METHODS, Body
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.network.transport.call_backoff import CallBackoff
from swarm.network.transport.incoming_requests import Handler
from swarm.network.wire.call_rates import CallRate

Answer = tuple[dict[str, Any], bytes]


class Endpoint:
    """The endpoint of one process."""

    bytes_sent = bytes_received = 0

    def __init__(self, loop: StepLoop, network: Network, peer_id: str, process: Process) -> None:
        self.id, self.process, self.network = peer_id, process, network
        self._loop = loop
        self.methods: dict[str, Handler] = {}
        self._max_body: dict[str, int] = {}
        self._asking: dict[asyncio.Future[Answer], Link] = {}
        self._serving: dict[object, list[asyncio.Task[None]]] = {}
        self._backoffs = defaultdict[str, CallBackoff](CallBackoff)
        self._num_calls = 0

    def lost(self, peer_id: str) -> None:
        """The link to a peer has ended."""

    def register_handler(
        self, method: str, handler: Handler, *, rate: CallRate | None = None, max_body: int = 0
    ) -> None:
        """Rate limits are not simulated."""
        self.methods[method], self._max_body[method] = handler, max_body

    def is_linked(self, peer_id: str) -> bool:
        return self.network.is_linked(self, peer_id)

    def mark_silent(self, peer_id: str) -> None:
        for waiting, through in list(self._asking.items()):
            if through.other(self).id == peer_id and not waiting.done():
                waiting.set_exception(PeerGone("it has fallen silent"))

    def on_link_closed(self, link: Link) -> None:
        peer_id = link.other(self).id
        self.lost(peer_id)
        for waiting, through in list(self._asking.items()):
            if through is link and not waiting.done():
                waiting.set_exception(PeerGone("the link ended"))

    async def call(
        self,
        peer_id: str,
        method: str,
        header: Mapping[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
    ) -> Answer:
        network = self.network
        link = await network.dial(self, peer_id)
        other = link.other(self)
        assert isinstance(other, Endpoint)
        waiting: asyncio.Future[Answer] = self._loop.create_future()
        self._num_calls += 1
        call = self._num_calls
        backoff = self._backoffs[peer_id]
        factor = backoff.factor(method)
        began = self._loop.time()

        def answered(answer: Answer | NetworkError) -> None:
            if waiting.done():
                backoff.on_late_answer(call)
                return
            if self._loop.time() - began <= deadline_s:
                backoff.on_timely_answer(method)
            if isinstance(answer, NetworkError):
                waiting.set_exception(answer)
            elif len(answer[1]) > max_answer:
                waiting.set_exception(BadMessage("an answer that is too long"))
            else:
                if method not in METADATA_METHODS:  # these are not scaled, and would outweigh the tensors
                    self.bytes_received += len(answer[1])
                waiting.set_result(answer)

        uplink = network.uplinks.get(peer_id)
        queued: list[Body] = []

        def answer(content: Answer | NetworkError) -> None:
            send = partial(network.send, link, other, lambda: self.process.post(answered, content))
            if uplink is None or isinstance(content, NetworkError) or not content[1]:
                send()
            else:
                queued.append(uplink.put(self.id, method, len(content[1]), send))

        self._asking[waiting] = link
        network.send(
            link,
            self,
            partial(other.process.post, other.serve, self.id, waiting, method, dict(header or {}), body, answer),
        )
        try:
            return await asyncio.wait_for(waiting, factor * deadline_s)
        except TimeoutError:
            backoff.on_timeout(call, method, factor)
            raise PeerGone(f"{method}: no answer within {deadline_s:.1f} s") from None
        finally:
            del self._asking[waiting]
            for unsent in queued:
                if uplink is not None and uplink.drop(unsent):
                    unsent.on_sent()  # late bytes lengthen the next deadline
            if waiting.cancelled():
                network.send(link, self, partial(other.process.post, other.cancel, waiting))

    async def notify(
        self,
        peer_id: str,
        method: str,
        header: Mapping[str, Any] | None = None,
        body: bytes = b"",
        *,
        deadline_s: float,
    ) -> None:
        link = await self.network.dial(self, peer_id)
        other = link.other(self)
        assert isinstance(other, Endpoint)
        if body and self.id in self.network.uplinks:
            await self._upload(peer_id, method, body, deadline_s)
        self.network.send(
            link,
            self,
            partial(
                other.process.post, other.serve, self.id, None, method, dict(header or {}), body, lambda content: None
            ),
        )

    async def _upload(self, peer_id: str, method: str, body: bytes, deadline_s: float) -> None:
        uplink = self.network.uplinks[self.id]
        is_sent = asyncio.Event()
        queued = uplink.put(peer_id, method, len(body), is_sent.set)
        try:
            await asyncio.wait_for(is_sent.wait(), deadline_s)
        except TimeoutError:
            raise PeerGone(f"{method}: it did not take it within {deadline_s:.1f} s") from None
        finally:
            uplink.drop(queued)

    def serve(
        self,
        asker: str,
        call: object,
        method: str,
        header: dict[str, Any],
        body: bytes,
        answer: Callable[[Answer | NetworkError], None],
    ) -> None:
        """Handle an incoming request."""
        task = asyncio.get_running_loop().create_task(self._serve(asker, method, header, body, answer))
        if call is not None:
            self._serving.setdefault(call, []).append(task)
            task.add_done_callback(lambda done: self._serving.pop(call, None))

    def cancel(self, call: object) -> None:
        """The caller has stopped waiting for the answer."""
        for task in self._serving.get(call, ()):
            task.cancel()

    async def _serve(
        self,
        asker: str,
        method: str,
        header: dict[str, Any],
        body: bytes,
        answer: Callable[[Answer | NetworkError], None],
    ) -> None:
        handler, max_body = self.methods.get(method), self._max_body.get(method, 0)
        try:
            if handler is None or len(body) > max_body:
                raise PeerRefused("no such method, or a body that is too long")
            answer(await handler(Caller(asker), header, body))  # type: ignore[arg-type]
        except NetworkError as error:
            answer(PeerRefused(str(error)))


@dataclass(frozen=True)
class Caller:
    """What a handler sees of a link."""

    peer_id: str
