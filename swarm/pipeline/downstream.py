"""Sends a microbatch to the peers of the remaining stages, and replaces those that fail.

The next peer is the router's choice, or the one that is already working on the microbatch, if the request names it.
A peer that refuses, dies, or is silent for `SILENT_S` is replaced: another one is asked, with the values that are still
in memory here. The request names the peers that are working on the later fragments, so that nothing further down is
computed twice. The replaced peer is notified that its answer is not needed. If no other peer can continue and this
peer holds the fragment as well, it continues itself: it had handed over early only to share the work.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

from swarm.config import RunConfig
from swarm.errors import BadMessage, NetworkError, PeerGone, PeerRefused
from swarm.network.transport.incoming_requests import Answer
from swarm.network.wire import records
from swarm.network.wire.background_tasks import BackgroundTasks
from swarm.pipeline import microbatch_codec
from swarm.pipeline.messages import (
    BUSY,
    FULL,
    Hop,
    MicrobatchAnswer,
    MicrobatchNotice,
    MicrobatchRequest,
    path_from,
)
from swarm.pipeline.routing import Router, StagePeer
from swarm.pipeline.stage_directory import StageHolders

WORKING_S = 0.5
"""The interval between the progress notices that a peer sends to those waiting for it."""
SILENT_S = 2.5
"""After this long without such a notice, another peer is asked. The death of a process is noticed at once, because its
link closes; this limit is for machines that freeze."""
MAX_SILENT_S = 40.0
"""The limit doubles up to this for a peer that is still heard, since its notices may be queued on a busy line.
A peer that no other can replace gets it at once, because sending again would only fill that line further."""
SLOWEST_BYTES_PER_S = 64e3
"""The first notice may take as long as sending the microbatch takes at this rate."""
MICROBATCH_TIMEOUT_S = 600.0
TIMEOUT_VALUES_PER_S = 16e3
"""Timeouts grow by a second for this many values in a microbatch's hidden states, which cross several slow lines."""
HOLDER_WAIT_S = 60.0
"""How long a training microbatch waits for a peer that holds the next fragment."""
INFERENCE_HOLDER_WAIT_S = 5.0
"""The same for inference, which occupies one of few slots meanwhile; the client retries."""
DOWNSTREAM_RETRY_S = 0.2

log = logging.getLogger(__name__)


OnAnswer = Callable[[str, MicrobatchRequest, bytes, MicrobatchAnswer, bytes], None]
"""It gets the id of the peer that has answered, the request and its body, and the answer and its body."""


class PeerTransport(Protocol):
    """What the pipeline needs of the network. `LinkTransport` implements it, and tests have a simulated one."""

    async def call(
        self,
        peer_id: str,
        method: str,
        header: dict[str, Any],
        body: bytes = b"",
        *,
        deadline_s: float,
        max_answer: int = 0,
        on_header: Callable[[dict[str, Any]], None] = lambda header: None,
    ) -> Answer:
        """Call a method of a peer. `on_header(header)` is called when the answer's header arrives; its body may still
        wait behind others."""
        ...

    async def notify(self, peer_id: str, method: str, header: dict[str, Any], *, deadline_s: float) -> None: ...

    def waiting_bytes(self, peer_id: str) -> int:
        """Bytes of message bodies that are queued here for that peer."""
        ...

    def round_trip_s(self, peer_id: str) -> float:
        """Return the shortest round trip to that peer; infinite if it is unknown."""
        ...

    def last_heard(self, peer_id: str) -> float:
        """Return when anything last arrived from that peer, by the event loop's clock."""
        ...


class OwnStage(Protocol):
    """This peer's own fragments, which can take a microbatch back if the next peers are gone."""

    def is_held(self, fragment: int) -> bool: ...
    async def continue_here(self, request: MicrobatchRequest, body: bytes) -> Answer: ...


@dataclass(frozen=True)
class ModelShape:
    """The sizes of the run and its model that determine how large a microbatch may be, and its messages."""

    num_fragments: int
    hidden: int
    vocabulary: int
    max_tokens: int
    """Tokens in the largest microbatch that memory is planned for."""
    sequence_length: int
    """The tokens of each row that is trained on."""
    max_length: int
    """The tokens that a row for inference may have."""

    @classmethod
    def of(cls, run: RunConfig, *, hidden: int, vocabulary: int, positions: int | None) -> ModelShape:
        """Return the sizes of a run's microbatches. `positions`: how long a row the model can compute; None: as long as
        memory allows."""
        length = run.train.sequence_length
        max_tokens = run.train.batch_sequences * run.train.sequence_length
        return cls(run.fragments, hidden, vocabulary, max_tokens, length, max(length, positions or max_tokens))

    def transfer_allowance_s(self, request: MicrobatchRequest) -> float:
        return request.tokens * self.hidden / TIMEOUT_VALUES_PER_S


@dataclass
class _PendingCall:
    """A request that is not answered yet."""

    heard_at: float
    """The time of the peer's last progress notice."""
    later_hops: list[Hop] = field(default_factory=list)
    """The peers after it, as it reports them."""
    has_arrived: bool = False
    """Whether a notice has confirmed that the peer has the whole request."""
    has_answer_begun: bool = False
    """From then on no notices come, and the body may wait for seconds behind others."""

    def on_header(self, header: dict[str, Any]) -> None:
        self.has_answer_begun = True


class DownstreamClient:
    """Sends microbatches to the next stage, and to another holder after a failure. It runs on the network's event loop.

    An inference client holds no fragments, and so has no `own_stage`."""

    def __init__(
        self,
        me: str,
        transport: PeerTransport,
        router: Router,
        *,
        shape: ModelShape,
        peers: StageHolders,
        own_stage: OwnStage | None = None,
    ) -> None:
        self._me = me
        self._transport = transport
        self._router = router
        self._peers = peers
        self._shape = shape
        self._own_stage = own_stage
        self._pending: dict[tuple[str, tuple[str, int, int]], _PendingCall] = {}
        self._silent_s: dict[str, float] = {}
        """The limits of the peers that need more than `SILENT_S`."""
        self._background = BackgroundTasks()
        self._on_answer: list[OnAnswer] = []

    def subscribe(self, on_answer: OnAnswer) -> None:
        """Register a callback. `on_answer` is called with each answer of a peer that has the right form, before it is
        used."""
        self._on_answer.append(on_answer)

    def on_working(self, sender: str, notice: MicrobatchNotice) -> None:
        """Handle a progress notice from a peer that was sent the microbatch."""
        pending = self._pending.get((sender, (notice.origin, notice.number, notice.start)))
        if pending is not None:
            pending.has_arrived = True
            pending.heard_at = asyncio.get_running_loop().time()
            pending.later_hops = path_from(notice.path, notice.path[0].end) if notice.path else []

    async def call_with_failover(
        self, request: MicrobatchRequest, body: bytes, *, start: int, path: list[Hop]
    ) -> tuple[MicrobatchAnswer, bytes]:
        """Let other peers compute the fragments from `start` on. Returns the answer and its body.

        `request`: as it came to this peer, but with the encoding of `body`, which has token ids and activations.
        `path` is kept up to date meanwhile: which peers do the rest, as far as that is known. Raises PeerRefused if no
        peer can continue for `HOLDER_WAIT_S`."""
        clock = asyncio.get_running_loop().time
        known = path_from([hop for hop in request.known if hop.start >= start], start)
        failed: set[str] = set()
        given_up: set[str] = set()
        began = failing_since = clock()
        last_error = ""
        again = request.again
        was_full = False
        while True:
            others = [one for one in self._peers.holders() if one.peer_id != self._me]
            holders = [one for one in others if request.may_reach(one.peer_id)]
            peer = next((h for h in holders if known and h.peer_id == known[0].peer_id), None)
            if peer is None or peer.peer_id in failed or known[0].start != start:
                known = [hop for hop in known if hop.start > start]
                peer = self._router.choose(holders, start, excluded=sorted(failed))
            own_stage = self._own_stage_with(start)
            if peer is not None and own_stage is not None and self._router.is_banned(peer.peer_id):
                peer = None
            if peer is None and own_stage is None:
                limit = failing_since + HOLDER_WAIT_S if request.train else began + INFERENCE_HOLDER_WAIT_S
                if clock() > limit:
                    held = any(holder.first <= start < holder.end for holder in holders)
                    what = "can continue at" if held else "holds"
                    raise PeerRefused(f"no peer {what} fragment {start}", why=last_error)
                was_full |= BUSY in last_error
                failed.clear()
                await asyncio.sleep(DOWNSTREAM_RETRY_S)
                continue
            onward = request.model_copy(update={"start": start, "known": known, "again": again})
            if peer is None:
                assert own_stage is not None
                header, data = await own_stage.continue_here(onward, body)
                answer = records.parse(MicrobatchAnswer, header)
                path[:] = answer.path
                self._withdraw(onward, given_up)
                return answer, data
            try:
                answer, data = await self.call_peer(peer, onward, body, path)
            except NetworkError as error:
                failing_since = clock() if failed else failing_since
                failed.add(peer.peer_id)
                last_error = str(error)
                log.info("fragment %d of a microbatch: %s: %s", start, peer.peer_id[-6:], error)
                if not isinstance(error, PeerRefused):
                    given_up.add(peer.peer_id)
                    again = True
                known = [hop for hop in path if hop.peer_id not in failed]
            else:
                self._withdraw(onward, given_up - {peer.peer_id})  # it may have answered when it was asked again
                return answer.model_copy(update={"crowded": FULL}) if was_full else answer, data

    def _withdraw(self, request: MicrobatchRequest, peer_ids: set[str]) -> None:
        """Notify these peers that their answers are not needed."""
        notice = MicrobatchNotice(origin=request.origin, number=request.number, start=request.start).model_dump()
        for peer_id in peer_ids:
            self._background.spawn(self._transport.notify(peer_id, "withdrawn", notice, deadline_s=WORKING_S))

    def is_transferring(self) -> bool:
        """Return whether a request or its answer is on the line."""
        return any(call.has_answer_begun or not call.has_arrived for call in self._pending.values())

    def queue_length(self, peer_id: str, body_bytes: int) -> float:
        """How many microbatches of that size are queued here for a peer."""
        return self._transport.waiting_bytes(peer_id) / max(1, body_bytes)

    async def call_peer(
        self, peer: StagePeer, request: MicrobatchRequest, body: bytes, path: list[Hop]
    ) -> tuple[MicrobatchAnswer, bytes]:
        """Ask one peer, once. Returns the answer and its body, and keeps `path` up to date. Raises NetworkError."""
        clock = asyncio.get_running_loop().time
        peer_id = peer.peer_id
        if not request.may_reach(peer_id):
            raise PeerRefused("that peer may not see this text")
        path[:] = request.known or [Hop(peer_id=peer_id, start=request.start, end=peer.end)]
        sending_s = (self._transport.waiting_bytes(peer_id) + len(body)) / SLOWEST_BYTES_PER_S
        pending = self._pending[peer_id, request.key] = _PendingCall(clock() + sending_s)
        self._router.asked(peer_id)
        queue_length = self.queue_length(peer_id, len(body))
        began = clock()
        size = microbatch_codec.answer_bytes(request, vocabulary=self._shape.vocabulary, hidden=self._shape.hidden)
        call = asyncio.ensure_future(
            self._transport.call(
                peer_id,
                "microbatch",
                request.model_dump(exclude_defaults=True),
                body,
                deadline_s=MICROBATCH_TIMEOUT_S + self._shape.transfer_allowance_s(request),
                max_answer=size,
                on_header=pending.on_header,
            )
        )
        limit_s = self._silent_s.get(peer_id, SILENT_S)
        longest_s = 0.0
        try:
            while not call.done():
                heard_at = self._transport.last_heard(peer_id) if pending.has_answer_begun else pending.heard_at
                longest_s = max(longest_s, clock() - heard_at)
                left_s = heard_at + limit_s - clock()
                if left_s <= 0 and self._is_only_holder(peer_id, request):
                    left_s = heard_at + MAX_SILENT_S - clock()
                if left_s <= 0:
                    if clock() - self._transport.last_heard(peer_id) < SILENT_S:
                        self._silent_s[peer_id] = min(2 * limit_s, MAX_SILENT_S)
                    raise PeerGone(f"{peer_id[-6:]} is silent")
                await asyncio.wait([call], timeout=min(left_s, WORKING_S))
                if pending.later_hops:
                    end = pending.later_hops[0].start
                    path[:] = [Hop(peer_id=peer_id, start=request.start, end=end), *pending.later_hops]
            header, data = call.result()
            if 2 * longest_s < SILENT_S:
                self._silent_s.pop(peer_id, None)
            answer = records.parse(MicrobatchAnswer, header)
            answer.check(request, peer_id, self._shape.num_fragments)
            if len(data) != (size if answer.finite else 0):
                raise BadMessage("the response has the wrong size")
        except PeerRefused:
            self._router.refused(peer_id)
            raise
        except NetworkError:
            self._router.failed(peer_id)
            raise
        except asyncio.CancelledError:
            self._router.withdrawn(peer_id)
            raise
        finally:
            call.cancel()
            del self._pending[peer_id, request.key]
        for on_answer in self._on_answer:
            on_answer(peer_id, request, body, answer, data)
        if not request.train:
            self._router.answered_inference(peer_id)
        elif answer.finite:
            self._router.answered(
                peer_id,
                fragments=answer.path[0].end - request.start,
                total_s=clock() - began,
                inside_s=answer.inside_s,
                service_s=answer.service_s,
                queue=answer.queue,
            )
        else:  # it may have stopped halfway, so its time is not a measurement
            self._router.gave_up(peer_id)
        path[:] = answer.path
        transfer_s = max(0.0, clock() - began - answer.inside_s - self._transport.round_trip_s(peer_id))
        return answer.model_copy(update={"crowded": max(answer.crowded, queue_length), "transfer_s": transfer_s}), data

    def _is_only_holder(self, peer_id: str, request: MicrobatchRequest) -> bool:
        holders = [holder.peer_id for holder in self._peers.holders() if holder.first <= request.start < holder.end]
        return list(filter(request.may_reach, holders)) == [peer_id] and self._own_stage_with(request.start) is None

    def _own_stage_with(self, fragment: int) -> OwnStage | None:
        if self._own_stage is not None and self._own_stage.is_held(fragment):
            return self._own_stage
        return None

    async def stop(self) -> None:
        await self._background.stop()
